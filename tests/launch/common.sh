# What the tests of launchers share: a folder with a small job, and how one is judged.
#
# RLHF        the command [default: the `rlhf` of this checkout]
# RLHF_RANK   the ranks' executable; `tests/launch/rank` computes nothing and needs no libtorch

root="$(cd "${BASH_SOURCE[0]%/*}/../.." && pwd -P)"
rlhf="${RLHF:-$root/rlhf}"
export HF_HUB_OFFLINE=1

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

# Waits until a command succeeds, for a minute at most.
await() {
    local tries=600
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
}

# All ranks have worked together if the run is complete and each of them has a log.
judge() { # name, run directory, ranks
    local rank
    grep -q '"completed": true' "$2/manifest.json" || { echo "$1: the run is not complete"; return 1; }
    for ((rank = 1; rank < $3; rank++)); do
        [ -f "$2/ranks/$rank.log" ] || { echo "$1: rank $rank has no log in $2"; return 1; }
    done
    echo "$1: $3 ranks, in order"
}
