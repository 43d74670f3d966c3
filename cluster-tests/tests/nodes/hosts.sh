# Runs a script on three machines, 10.0.0.1 to 10.0.0.3, which are network namespaces: `bash hosts.sh FILE`.
#
# The caller provides network, mount and process namespaces, so nothing leaves them and all processes end with this
# script. No machine has a route to the outside. The default route of the first leads to a network that the others
# cannot reach.
set -Eeuo pipefail
trap 'echo "failed with $?: $BASH_COMMAND" >&2' ERR
trap '[ $? = 0 ] || tail -n 15 "$top"/*/*.log >&2' EXIT
trap 'exit 1' TERM
export top=$PWD
unset REDISCLI_AUTH "${!LARDER_@}"

# Runs standard input in the shell of a machine, which keeps its exported variables.
on() {
    (cd "$top/$1" && nsenter --net="$top/$1/net" bash -Eeuo pipefail -c "
        trap 'echo \"failed on $1: \$BASH_COMMAND\" >&2' ERR
        source variables
        $(cat)
        export -p >variables" </dev/null)
}

scp() {
    local target=${*: -1}
    cp "${@:1:$#-1}" "$top/${target%:}"
}

# Fails unless a command prints exactly this text.
prints() {
    local printed
    printed=$("${@:2}")
    [ "$printed" = "$1" ] || { echo "${*:2}: printed $printed, not $1" >&2 && false; }
}

# Fails unless a command fails with this text.
refused() {
    local printed
    ! printed=$("${@:2}" 2>&1) && [[ $printed == *"$1"* ]] || { echo "${*:2}: $printed" >&2 && false; }
}

# Waits until the cluster is healthy, and the nodes advertise exactly these client addresses.
members() {
    local wanted=$1
    shift
    until larder status "$@" --json >status.log 2>&1 &&
        [ "$(grep -o '"client": "[^"]*' status.log | cut -d'"' -f4 | sort | xargs)" = "$wanted" ]; do sleep 0.2; done
}

# Waits until the status of the machine's node has this text.
waits() {
    until [[ $(larder status 2>&1 || true) == *"$1"* ]]; do sleep 0.05; done
}

# Gives the name $1 exactly the following addresses, on all machines.
name() {
    { echo 127.0.0.1 localhost && printf "%s $1\n" "${@:2}"; } >"$top/hosts"
}
export -f scp prints refused members waits name

export RESOLV_MULTI=on
echo 127.0.0.1 localhost >hosts
mount --bind hosts /etc/hosts

ip link add hub type bridge
ip link set hub up
for n in 1 2 3; do
    mkdir "10.0.0.$n"
    touch "10.0.0.$n/variables"
    unshare --net sleep infinity &
    until [ "$(readlink "/proc/$!/ns/net")" != "$(readlink /proc/self/ns/net)" ]; do sleep 0.02; done
    ln -s "/proc/$!/ns/net" "10.0.0.$n/net"
    ip link add "to-$n" type veth peer name eth0 netns $!
    ip link set "to-$n" master hub up
    on "10.0.0.$n" <<<"ip link set lo up; ip addr add 10.0.0.$n/24 dev eth0; ip link set eth0 up"
done
on 10.0.0.1 <<'END'
ip link add eth1 type veth peer name nowhere
ip addr add 172.16.0.1/24 dev eth1
ip link set nowhere up
ip link set eth1 up
ip route add default via 172.16.0.254
END
source "$1"
