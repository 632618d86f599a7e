# A temporary folder and two network namespaces for `kubernetes`. RLHF is the command [default: that of this checkout].

root="$(cd "${BASH_SOURCE[0]%/*}/../.." && pwd -P)"
rlhf="${RLHF:-$root/rlhf}"
export HF_HUB_OFFLINE=1 RLHF_DEVICE=cpu

folder="$(mktemp -d)"
ends=() # commands that tidy up, the last first
tidy() {
    local i
    for ((i = ${#ends[@]} - 1; i >= 0; i--)); do eval "${ends[i]}" || true; done
    rm -rf "$folder"
}
trap tidy EXIT
trap 'exit 130' INT TERM

skip() {
    echo "skipped: $*"
    exit 0
}

need() { # command, package
    command -v "$1" >/dev/null || skip "no $1; $2 has it"
}

# Waits until a command succeeds, for five minutes at most.
await() {
    local tries=3000
    until "$@" >/dev/null 2>&1; do
        [ $((tries -= 1)) -gt 0 ] || { echo "this does not happen: $*"; return 1; }
        sleep 0.1
    done
}

# Two machines with addresses of their own, 10.111.0.1 and .2, as far as ranks can tell: network namespaces and a cable.
two_machines() {
    local i
    PATH="$PATH:/usr/sbin:/sbin"
    need ip iproute2
    ip netns add "rlhf$$-1" 2>/dev/null || skip "network namespaces are for root alone"
    ip netns add "rlhf$$-2"
    ip link add cable netns "rlhf$$-1" type veth peer name cable netns "rlhf$$-2"
    for i in 1 2; do
        # What a cluster has left there ends with it.
        ends+=("ip netns pids rlhf$$-$i | xargs -r kill -KILL; ip netns delete rlhf$$-$i")
        on $i ip address add "10.111.0.$i/24" dev cable
        on $i ip address add "fd00:111::$i/64" dev cable nodad
        on $i ip link set cable up
        on $i ip link set lo up
    done
}

on() { nsenter --net="/run/netns/rlhf$$-$1" "${@:2}"; } # machine, command…
