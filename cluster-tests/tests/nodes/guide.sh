# Runs the commands of a section of the operator's guide as they stand there: `bash guide.sh SECTION FILE`.
#
# The caller gives it a network and process ids of its own, so the guide's ports and addresses are free, and everything ends with
# it. `larder serve` runs in the background here, and returns when the node is ready. What a section takes for granted is made in
# `prepare`, and what a command needs just before it in `larder`.
set -Eeuo pipefail
trap 'echo "failed with $?: $BASH_COMMAND" >&2; tail -n 15 ./*.log >&2 || true' ERR

declare -A pids=()

# The value of an option, or what is given for a missing one.
option() {
    local name=$1 value=$2
    shift 2
    while (($# > 1)); do
        [ "$1" != "$name" ] || value=$2
        shift
    done
    echo "$value"
}

stop() {
    local pid=${pids[$1]:-}
    [ -z "$pid" ] || ! kill "-${2:-TERM}" "$pid" 2>/dev/null || wait "$pid" || true
    unset "pids[$1]"
}

# Starts a node in place of the one that has its address.
serve() {
    local address
    address=$(option --advertise-client "127.0.0.1:$(option --port 6379 "$@")" "$@")
    stop "$address"
    command larder serve "$@" >>"node-$address.log" 2>&1 &
    pids[$address]=$!
    until command larder status --node "$address" >/dev/null 2>&1; do
        kill -0 "${pids[$address]}" || return 1
        sleep 0.1
    done
}

larder() {
    case "$*" in
    serve*)
        shift
        serve "$@"
        return
        ;;
    "remove 127.0.0.1:6380")
        # The guide has just drained that node. Others join, and it comes back and dies.
        stop 127.0.0.1:6380
        rm -r larder-data-6380
        for port in 6381 6380; do serve --port "$port" --join 127.0.0.1:16379; done
        stop 127.0.0.1:6380 KILL
        ;;
    *--follow*)
        command redis-cli FLUSHALL >/dev/null
        command larder "$@" >follow.log 2>&1 &
        until grep -q 'in step' follow.log; do
            kill -0 $! || return 1
            sleep 0.1
        done
        kill -INT $!
        wait $!
        return
        ;;
    import* | restore*)
        command redis-cli FLUSHALL >/dev/null
        ;;
    esac
    command larder "$@"
}

# A node on a machine of its own, like the one that the guide starts.
machine() {
    unshare --net bash -c "
        until ip addr add $1/24 dev eth0; do sleep 0.1; done
        ip link set lo up
        ip link set eth0 up
        exec larder serve --bind 0.0.0.0 --advertise-client $1:6379 --advertise-cluster $1:7379 --advertise-peer $1:16379 \
            --join 10.0.0.1:16379 --join 10.0.0.2:16379 --join 10.0.0.3:16379 --requirepass '$PASSWORD' \
            --cluster-secret-file secret --data-dir data-$1" >"$1.log" 2>&1 &
    until [ "$(readlink "/proc/$!/ns/net")" != "$(readlink /proc/self/ns/net)" ]; do sleep 0.1; done
    ip link add "to-${1##*.}" type veth peer name eth0 netns $!
    ip link set "to-${1##*.}" master hub up
}

prepare() {
    case "$1" in
    "Commands")
        serve
        redis-cli SET greeting hello
        command larder export dump.rdb
        stop 127.0.0.1:6379
        rm -r larder-data-6379
        ;;
    "Several machines")
        head -c 16 /dev/urandom | od -An -tx1 | tr -d ' \n' >secret
        PASSWORD=of-the-guide
        export LARDER_PASSWORD=$PASSWORD
        ip link add hub type bridge
        ip addr add 10.0.0.2/24 dev hub
        ip link set hub up
        machine 10.0.0.1
        machine 10.0.0.3
        ;;
    "When nobody can log in any more")
        mount -t tmpfs none /var/lib
        serve --data-dir /var/lib/larder
        redis-cli ACL SETUSER default off
        sudo() {
            "$@" | tee unlocked
        }
        # Nobody is here to be asked.
        redis-cli() {
            REDISCLI_AUTH=$(tail -n 1 unlocked) command redis-cli "${@/--askpass/--no-auth-warning}" | grep OK
        }
        ;;
    "Migrating from Redis")
        ip addr add 10.0.0.7/24 dev lo
        # What that Redis leaves in its directory is no business of this machine.
        mount -t tmpfs none /var/lib/redis
        redis-server --bind 10.0.0.7 --requirepass password --appendonly yes --dir "$PWD" >redis.log 2>&1 &
        until command redis-cli -h 10.0.0.7 -a password SET greeting hello 2>/dev/null | grep -q OK; do sleep 0.1; done
        command redis-cli -h 10.0.0.7 -a password SAVE 2>/dev/null
        serve
        ;;
    "Backup and restore")
        serve
        serve --port 6380
        ;;
    "Moving data")
        serve
        serve --port 6380 --join 127.0.0.1:16379
        ;;
    "Losing a majority for good")
        serve
        serve --port 6380 --join 127.0.0.1:16379
        stop 127.0.0.1:6380 KILL
        ;;
    *) serve ;;
    esac
}

ip link set lo up
prepare "$1"
echo "--- the guide's commands"
source "$2"
