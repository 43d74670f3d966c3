# Runs the commands of one section of the manual as they are written: `bash guide.sh HEADING FILE`.
#
# The caller provides network and process namespaces, so the manual's ports and addresses are free, and all processes
# end with this script. `prepare` sets up what a section assumes, by its heading. The function `larder` runs
# `larder serve` in the background until the node is ready, and sets up what single commands need.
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
    address=127.0.0.1:$(option --port 6379 "$@")
    stop "$address"
    command larder serve "$@" >>"node-$address.log" 2>&1 &
    pids[$address]=$!
    until command larder status --node "$address" >/dev/null 2>&1; do
        kill -0 "${pids[$address]}" || return 1
        sleep 0.1
    done
}

# Starts an import or a mirror, and waits until it is in step.
follow() {
    : >follow.log
    command larder "$@" >follow.log 2>&1 &
    until grep -q 'in step' follow.log; do
        kill -0 $! || return 1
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
    *--follow*)
        [ "$1" != import ] || command redis-cli FLUSHALL >/dev/null
        followed=("$@")
        follow "$@"
        kill -INT $!
        wait $!
        return
        ;;
    promote*)
        # It takes the target from a mirror that still runs, which then fails.
        follow "${followed[@]}"
        command larder "$@" || return
        ! wait $!
        return
        ;;
    compare*--reads*)
        # One second instead of a minute.
        set -- "${@/#60/1}"
        ;;
    import* | restore*)
        command redis-cli FLUSHALL >/dev/null
        ;;
    esac
    command larder "$@"
}

# Without -e, redis-cli exits with 0 after an error reply.
redis-cli() {
    command redis-cli -e "$@"
}

# Starts a node in its own network namespace, which stands for another machine.
machine() {
    unshare --net bash -c "
        until ip addr add $1/24 dev eth0; do sleep 0.1; done
        ip link set lo up
        ip link set eth0 up
        exec larder serve --bind 0.0.0.0 --join 10.0.0.1 10.0.0.2 10.0.0.3 --requirepass '$PASSWORD' \
            --cluster-secret-file secret --data-dir data-$1" >"$1.log" 2>&1 &
    until [ "$(readlink "/proc/$!/ns/net")" != "$(readlink /proc/self/ns/net)" ]; do sleep 0.1; done
    ip link add "to-${1##*.}" type veth peer name eth0 netns $!
    ip link set "to-${1##*.}" master hub up
}

prepare() {
    case "$1" in
    "Tutorial")
        # It must work as one script, without any help.
        unset -f larder redis-cli
        ;;
    "Starting a cluster on several machines")
        head -c 16 /dev/urandom | od -An -tx1 | tr -d ' \n' >secret
        PASSWORD=of-the-guide
        export LARDER_PASSWORD=$PASSWORD
        ip link add hub type bridge
        ip addr add 10.0.0.2/24 dev hub
        ip link set hub up
        machine 10.0.0.1
        machine 10.0.0.3
        ;;
    "Rotating the password")
        serve
        redis-cli CONFIG SET requirepass old
        ;;
    "Recovering from a lockout")
        mount -t tmpfs none /var/lib
        serve --data-dir /var/lib/larder
        redis-cli ACL SETUSER default off
        sudo() {
            "$@" | tee unlocked
        }
        # There is no terminal for --askpass.
        redis-cli() {
            REDISCLI_AUTH=$(tail -n 1 unlocked) command redis-cli "${@/--askpass/--no-auth-warning}" | grep OK
        }
        ;;
    "Migrating from Redis" | "Importing and exporting")
        ip addr add 10.0.0.7/24 dev lo
        # Keeps the node that uses redis.conf out of the machine's real directory.
        mount -t tmpfs none /var/lib/redis
        redis-server --bind 10.0.0.7 --requirepass password --appendonly yes --repl-diskless-sync-delay 0 \
            --dir "$PWD" >redis.log 2>&1 &
        until command redis-cli -h 10.0.0.7 -a password SET greeting hello 2>/dev/null | grep -q OK; do sleep 0.1; done
        command redis-cli -h 10.0.0.7 -a password SAVE 2>/dev/null
        serve
        ;;
    "Starting in Redis's directory")
        mount -t tmpfs none /var/lib/redis
        redis-server --dir /var/lib/redis >redis.log 2>&1 &
        until command redis-cli SET greeting hello 2>/dev/null | grep -q OK; do sleep 0.1; done
        trap '[ "$(command redis-cli GET greeting)" = hello ] || exit 1' EXIT
        ;;
    "Mirrors" | "Comparing with another server")
        printf '127.0.0.1 localhost larder\n127.0.0.2 old\n' >hosts
        mount --bind hosts /etc/hosts
        redis-server --bind 127.0.0.2 --protected-mode no --dir "$PWD" >redis.log 2>&1 &
        until command redis-cli -h old PING >/dev/null 2>&1; do sleep 0.1; done
        serve
        redis-cli SET session:1 alice
        [ "$1" = Mirrors ] || redis-cli -h old SET session:1 alice
        ;;
    "Backup and restore")
        serve
        serve --port 6380
        ;;
    "Draining a node")
        serve
        serve --port 6380 --join 127.0.0.1:16379
        ;;
    "Cordoning a node")
        serve
        for port in 6380 6381; do serve --port "$port" --join 127.0.0.1:16379; done
        ;;
    "Replacing a dead node")
        serve
        for port in 6380 6381; do serve --port "$port" --join 127.0.0.1:16379; done
        stop 127.0.0.1:6381 KILL
        ;;
    "Recovering from a lost majority")
        serve
        serve --port 6380 --join 127.0.0.1:16379
        stop 127.0.0.1:6380 KILL
        ;;
    "A cache with one replica") ;;
    *) serve ;;
    esac
}

ip link set lo up
prepare "$1"
echo "--- the guide's commands"
source "$2"
