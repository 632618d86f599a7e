# shellcheck shell=bash disable=SC2034  # `./test` reads the variable
# nextest's filter for the tests of `./test --rest`. `./test` runs all others but the slow ones, so none is left out.

# An end-to-end test takes seconds. The quick command keeps those of a training step, of stored runs and of the code's rules.
quick_end_to_end='test(/^(gpu_bundle|grpo_step|micro_batches|scalar_step|tidy|upgrades|whole_steps)::/)'

# In the other crates, most of the time goes to modules that start ranks, simulate a GPU, or try many cases.
rest_tests="(
    (package(rlhf-tests) and not $quick_end_to_end)
    or package(rlhf-comm)
    or (package(rlhf-runtime) and test(/^(generate|gpu|orphans|ranks|sharding)::/))
    or (package(rlhf-kernels) and test(/^(cuda::gpu_tests|stand_in)::/))
    or (package(rlhf) and test(/^(ranks|verdict)::/))
    or (package(rlhf-plan) and test(/^(scale|search_properties)::/))
    or (package(rlhf-workers) and test(/^(installation|isolation|outages)::/))
    or (package(rlhf-text) and test(/^template_cases::/))
    or (package(rlhf-lang) and test(/^mutations::/))
)"
