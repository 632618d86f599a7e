# shellcheck shell=bash disable=SC2034  # `./test` and `.ci/run` read the variables
# The stages of tests/stages.sh in shares, of which CI runs one for each commit.

# At most about a quarter of an hour each, on two slow cores.
short_shares=(
    "slow-1"
    "slow-2"
    "slow-3"
    "slow-4"
    "slow-5"
    "combinations"
    "agents trl site"
    "journeys"
    "dry-large one-rank"
    "adapters budgets"
)

shares=(
    "${short_shares[@]}"
    "vllm sglang gguf"
    "served soak readers"
    "granite agent-soak sandbox"
    "launchers"
    "dry"
    "fresh-seeds pythons"
    "templates bench audit targets workflows"
    "wheel"
    "aarch64"
    "bundle"
    "oldest-libtorch"
    "libtorch-2-13"
    "other-libtorch"
)
