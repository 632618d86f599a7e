#!/usr/bin/env bash
# On a machine with an NVIDIA GPU: `rlhf doctor`, a model against the CPU, how fast that model
# is beside a plain copy and a large matrix product, and the same work in transformers and TRL where Python has them.
#
#   bench/gpu.sh [--quick]     ends within 8 minutes, building not counted; `--quick` tries the script with tiny sizes
#   bench/gpu.sh --pack FILE   writes a tar.gz for a machine with neither Rust nor this checkout. Unpacked there, its
#                              bench/gpu.sh needs a Python with torch 2.11: `python3`, or that of RLHF_PYTHON
#
# RLHF_SMOLLM2 names the folder of the model. Without it and without a hub, weights are drawn and no GRPO step is timed.
set -euo pipefail
. "$(dirname "$0")/launcher.sh"
shape=interpreter/cli/src/command/profile/smollm2.json
if [ -f "$root/Cargo.toml" ] && command -v cargo >/dev/null; then
    ensure_python
    ensure_built rlhf-rank
    build_example gpu_model
fi
if [ "${1:-}" = --pack ]; then
    exec tar --create --gzip --file "${2:?names the archive}" --transform 's,^quick/,target/quick/,' \
        --directory "$root" bench setup algorithms/data "$shape" \
        --directory "$target" quick/rlhf quick/rlhf-rank quick/examples/gpu_model
fi

end=$((SECONDS + 470))
python="${RLHF_PYTHON:-python3}"
if [ -z "$user_python" ] && [ -x "$root/.venv-bench/bin/python" ]; then python="$root/.venv-bench/bin/python"; fi
folder_of() { "$python" -c 'import importlib.util as u, sys; print(u.find_spec(sys.argv[1]).submodule_search_locations[0])' "$1" 2>/dev/null; }
LIBTORCH="${LIBTORCH:-$(folder_of torch)}" || { say "$python has no torch; set RLHF_PYTHON to use another Python"; exit 1; }
scratch="$(mktemp -d)"
trap 'rm -r "$scratch"' EXIT
export LIBTORCH RLHF_KERNELS="${RLHF_KERNELS:-$scratch/kernels}"
model="${RLHF_SMOLLM2:-$(timeout 60 "$python" "$root/setup/model.py" 2>/dev/null || true)}"
if [ ! -f "$model/config.json" ]; then
    model="$scratch"
    cp "$root/$shape" "$model/config.json"
fi

failed=0
part() { # command…
    local status=124
    echo
    if [ $SECONDS -lt $end ]; then timeout --foreground --kill-after 5 $((end - SECONDS)) "$@" && status=0 || status=$?; fi
    if [ "$status" = 124 ]; then say "no time is left for: $*"; fi
    return "$status"
}

if command -v nvidia-smi >/dev/null; then
    nvidia-smi --query-gpu=name,driver_version,memory.total --format=csv,noheader
fi
# The shapes of real models take long on the stand-in GPU.
if [ "${1:-}" != --quick ]; then part "$target/quick/rlhf" doctor --device cuda || failed=1; fi
(use_libtorch && part "$target/quick/examples/gpu_model" "$model" "$@") || failed=1
if folder_of transformers >/dev/null; then
    part "$python" "$root/bench/gpu/transformers_model.py" "$model" "$@" || failed=1
else
    say "$python has no transformers to compare with"
fi
if [ -f "$model/tokenizer.json" ] && [ "${1:-}" != --quick ]; then
    sides=()
    folder_of trl >/dev/null || { say "$python has no TRL to compare with"; sides=(--only rlhf); }
    RLHF="$target/quick/rlhf" RLHF_SMOLLM2="$model" PYTHONSAFEPATH=1 PYTHONPATH="$root${PYTHONPATH:+:$PYTHONPATH}" \
        part "$python" -m bench.step.text --device cuda --steps 3 "${sides[@]}" || failed=1
fi
exit $failed
