# shellcheck shell=bash disable=SC2034,SC2154  # `./test` sets and reads the variables
# The stages of `./test --long`: a function `long_NAME` each, and a place in tests/shares.sh.

# nextest's filter for the tests that only `--long` runs.
slow='test(/(^|::)slow_/)'
templates='(package(rlhf-tests) and test(/^templates::/))'
rlhf="$target/quick/rlhf"
fixtures=interpreter/runtime/tests/fixtures

# A number that follows from the commit, so that a failure can be repeated.
seed() {
    local commit
    commit="$(git rev-parse HEAD 2>/dev/null)" || commit=0
    echo $((16#${commit:0:5}))
}

slow_tests() { # part, as in 1/5
    ensure_long
    nextest --workspace --filterset "$slow and not $templates" --partition "count:$1"
}

combinations() { # seeds…
    tests/gpu/build "$target/tmp/gpu"
    RLHF_CUDA="$target/tmp/gpu" tests/combinations/run "$rlhf" --jobs 2 "$@"
}

long_combinations() { combinations --fixed; }
long_slow_1() { slow_tests 1/5; }
long_slow_2() { slow_tests 2/5; }
long_slow_3() { slow_tests 3/5; }
long_slow_4() { slow_tests 4/5; }
long_slow_5() { slow_tests 5/5; }
long_vllm() { tests/engines/run "$rlhf" vllm; }
long_sglang() { tests/engines/run "$rlhf" sglang; }
long_served() { tests/engines/run "$rlhf" families; }
long_agents() { tests/agents/run "$rlhf"; }
long_sandbox() { tests/sandbox/run "$rlhf"; }
long_trl() {
    ensure_long
    "$root/.venv-long/bin/python" tests/agents/trl_runs.py "$rlhf"
    "$root/.venv-long/bin/python" tests/reference/trl_forms.py "$rlhf"
    "$root/.venv-long/bin/python" tests/reference/score_parts.py "$rlhf"
    tests/verl/run "$rlhf"
}
long_readers() { tests/peers/run "$rlhf"; }
long_journeys() { tests/journeys/run "$rlhf" --encodings 0..12 --cells 0..24 --trainers 0..12; }
long_adapters() {
    "$RLHF_PYTHON" tests/reference/adapter_runs.py "$rlhf" "$fixtures" --all
    "$RLHF_PYTHON" tests/reference/table_adapters.py "$rlhf" "$fixtures" --all
    ensure_long
    "$RLHF_LONG_PYTHON" tests/reference/foreign_adapters.py "$rlhf" "$fixtures"
}
long_launchers() { tests/launch/run "$rlhf"; }
long_gguf() { tests/gguf/run "$rlhf"; }
long_granite() { "$RLHF_PYTHON" tests/reference/granite_from_hub.py "$rlhf"; }
long_dry() {
    tests/dry/build "$target/dry"
    tests/gpu/build "$target/tmp/gpu"
    "$RLHF_PYTHON" tests/dry/versions.py "$LIBTORCH" "$target/dry" "$target/tmp/gpu"
    bench/dry --one-machine --check
}
long_dry_large() { bench/dry --large --check; }
long_budgets() { bench/dry --budgets; }
long_agent_soak() { python3 tests/combinations/soak.py "$rlhf" --seed "$(seed)" --player agent; }
long_soak() { python3 tests/combinations/soak.py "$rlhf" --seed "$(seed)"; }
long_targets() { if_reachable "NOT COMPILED: Rust's targets" tests/targets; }
long_aarch64() { if_reachable "NOT COMPILED: Rust's targets" tests/aarch64/run "$rlhf"; }
long_oldest_libtorch() { tests/older_libtorch 2.11; }
long_libtorch_2_13() { tests/older_libtorch 2.13; }
long_other_libtorch() { tests/older_libtorch --compile 2.12 2.14 2.15; }
long_workflows() { tests/workflows; }
long_audit() { if_reachable "NOT AUDITED: the advisories" tests/audit; }

# A command exits with 75 if it cannot reach a server. That is a failure only on GitHub, which can reach them all.
if_reachable() { # note for the summary, command…
    local status=0
    "${@:2}" || status=$?
    if [ $status != 75 ] || [ -n "${GITHUB_ACTIONS:-}" ]; then return $status; fi
    echo "$1 cannot be reached from this machine" >>"$summary"
}

long_one_rank() {
    bench/dry --job dapo-32b batch=32 limit=64 --model Qwen2.5-0.5B-Instruct --layers 2 --mean-length 32 \
        --nodes 2 --gpus 4 --rank -1 -- --layout d2t2p2z3
}

long_fresh_seeds() {
    local first=$((10000 + 100 * $(seed)))
    # These crates have the property tests that are quick.
    PROPTEST_RNG_SEED="$(seed)" nextest --workspace --filterset "package(/^rlhf-(lang|plan|data|check|kernels)$/) and not $slow"
    PROPTEST_RNG_SEED="$(seed)" nextest --workspace --filterset 'test(rows_of_every_format)'
    combinations "$first..$((first + 100))"
}

# The workers' tests on the oldest and the newest Python that rewards may run in.
long_pythons() {
    local version tests='package(rlhf-workers) or (package(rlhf-tests) and test(/^agents::(troubles|cleanup)::/))'
    for version in 3.10 3.14; do
        ensure_conda "python-$version" "python=$version"
        RLHF_PYTHON="$root/.cache/python-$version/bin/python3" nextest --workspace --filterset "($tests) and not $slow"
    done
}

long_templates() {
    ensure_long
    nextest --workspace --filterset "$slow and $templates"
}

long_bench() {
    ensure_long
    bench/run --smoke
    bench/ranks --smoke
    bench/reallocation --smoke
    bench/check --smoke
    bench/agents --smoke
    bench/mixtures --smoke
}

long_site() {
    ensure_long
    # Playwright's own browser is for systems without one.
    if ! command -v chromium && ! command -v google-chrome; then
        { apt-get update -qq && apt-get install -qq --yes chromium; } >/dev/null 2>&1 || "$RLHF_LONG_PYTHON" -m playwright install chromium
    fi
    setup/site
    "$RLHF_LONG_PYTHON" tests/site_search.py "$target/site"
    "$RLHF_LONG_PYTHON" tests/site_blocks.py "$target/site"
    RLHF_EXECUTABLE="$rlhf" PYTHONPATH=tests/combinations:setup/python "$RLHF_LONG_PYTHON" tests/report_pages.py "$target/screenshots"
}

long_bundle() {
    tests/gpu/build "$target/tmp/gpu"
    rm -rf "$target/bundle-parts"
    tests/real_gpu/pack "$target/bundle-parts" core trl --built "$target/quick"
    RLHF_CUDA="$target/tmp/gpu" tests/real_gpu/rehearse "$target/bundle-parts"
}

long_wheel() {
    tests/wheel
    tests/image
}
