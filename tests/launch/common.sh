# What the tests of launchers share: a folder with a small job, and how one is judged.
#
# RLHF        the command [default: the `rlhf` of this checkout]
# GPUS        stand-in GPUs per machine: the job is then `grpo` on all of them, held against one rank [default: none]
# RLHF_RANK   the ranks' executable; `tests/launch/rank` computes nothing and needs no libtorch

root="$(cd "${BASH_SOURCE[0]%/*}/../.." && pwd -P)"
rlhf="${RLHF:-$root/rlhf}"
export HF_HUB_OFFLINE=1 RLHF_DEVICE=cpu
each="${GPUS:-2}" # ranks per machine
ranks=$((2 * each))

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

# The words of the same small run for every launcher; it happens in $folder. MODEL is its checkpoint [default: the
# tiny one of the tests, which is built].
job() {
    cd "$folder"
    if [ -z "${MODEL:-}" ]; then
        (. "$root/setup/common.sh" && ensure_libtorch && build_example checkpoint &&
            "$target/release/examples/checkpoint" "$folder")
        MODEL="$folder/model"
    fi
    words=("$root/tests/launch/sums.rlhf" "base=$MODEL")
    if [ -n "${GPUS:-}" ]; then
        export RLHF_CUDA="$root/target/tmp/gpu" RLHF_GPU_COUNT="$GPUS"
        (. "$root/setup/common.sh" && ensure_python && "$root/tests/gpu/build" "$RLHF_CUDA")
        # A random model gets no sum right, and equal rewards would leave no gradient to compare.
        sed -e 's/last_number(roll.answer) == number(answer)/matches(roll.text, "^[a-z]")/' -e 's/T: \.\.16/T: ..4/' \
            -e 's/over held/over held[H: 4]/' "$root/tests/stored/programs/grpo.rlhf" >sums.rlhf
        ln -s "$root/algorithms/data" data
        words=(sums.rlhf "base=$MODEL" "batch=$ranks" group=2 --iterations 2 --device cuda --threads 1)
        "$rlhf" run "${words[@]}" --out alone --quiet
    fi
}

# All ranks have worked together if the run is complete and each of them has a log.
judge() { # name, run directory, ranks
    local rank
    grep -q '"completed": true' "$2/manifest.json" || { echo "$1: the run is not complete"; return 1; }
    for ((rank = 1; rank < $3; rank++)); do
        [ -f "$2/ranks/$rank.log" ] || { echo "$1: rank $rank has no log in $2"; return 1; }
    done
    if [ -n "${GPUS:-}" ]; then python3 "$root/tests/launch/agree.py" "$2" alone || return 1; fi
    echo "$1: $3 ranks, in order"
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

# The rest is for runs that are stopped and started again; they need real ranks.
steps() { grep -sc '"kind":"step"' "$1/metrics.jsonl" || [ -e "$1/metrics.jsonl" ] || echo 0; } # run directory

beyond() { [ "$(steps "$1")" -gt "$2" ]; } # run directory, iterations

# Fails unless a run has logged every iteration once, and saved the last.
unbroken() { # name, run directory
    python3 - "$2" <<'PYTHON' || return 1
import json, sys
lines = map(json.loads, open(f"{sys.argv[1]}/metrics.jsonl"))
logged = [line["iteration"] for line in lines if line["kind"] == "step"]
saved = json.load(open(f"{sys.argv[1]}/resume-state/state.json"))["iteration"]
assert logged == list(range(1, saved + 1)), f"saved {saved}, logged {len(logged)} up to {logged[-1:]}"
PYTHON
    echo "$1: $(steps "$2") iterations, each once, and saved"
}
