//! The order of forecasts against published times of other systems, all synchronous and in bf16.
//!
//! Those times include the overheads of their systems, so only their order is compared.

use crate::jobs::{Job, PPO, grpo, in_layout, planned};

/// The factor by which two published times must differ for their order to count.
const DISTINCT: f64 = 1.25;

/// Asserts that forecasts are ordered like the published times beside them.
fn assert_same_order(times: &[(f64, f64)]) {
    let pairs = times.iter().flat_map(|a| times.iter().map(move |b| (a, b)));
    let distinct = Vec::from_iter(pairs.filter(|((_, faster), (_, slower))| DISTINCT * faster < *slower));
    assert!(!distinct.is_empty(), "{times:?}");
    for ((faster, _), (slower, _)) in distinct {
        assert!(faster < slower, "forecast and published: {times:?}");
    }
}

/// The published times are relative to ReaL's searched plan, for its heuristic plan and for DeepSpeed-Chat. They are read from
/// `docs/source/images/vws.svg` in openpsi-project/ReaLHF.
#[test]
fn plans_for_ppo_are_ordered_like_the_times_of_realhf() {
    for (batch, tokens, [heuristic, zero_3]) in [([512, 1, 128], 128, [1.64, 2.59]), ([128, 1, 32], 896, [1.70, 2.17])]
    {
        let job = Job { program: PPO, ..grpo("Llama-2-7B", "2x8:a100-80g@200gbps", batch, [128, tokens, tokens]) };
        assert_same_order(&[
            (planned(job).seconds, 1.0),
            (in_layout(job, "t8p2sprc").seconds, heuristic),
            (in_layout(job, "d16z3rc").seconds, zero_3),
        ]);
    }
}

/// The seconds are from `docs/about/performance-summary.md` of NVIDIA-NeMo/RL, in release 0.4 for the H100 and 0.5 for the GB200.
/// Its limit includes the prompt, whose length is derived from its token counts.
#[test]
fn plans_for_grpo_are_ordered_like_the_times_of_nemo_rl() {
    let h100 = [
        (grpo("Llama-3.1-8B", "2x8:h100-80g", [64, 32, 16], [128, 1060, 3968]), 97.7),
        (grpo("Qwen3-30B-A3B", "4x8:h100-80g", [64, 32, 16], [105, 3154, 3991]), 225.0),
        (grpo("Qwen3-32B", "4x8:h100-80g", [64, 32, 16], [105, 3206, 3991]), 393.0),
        (grpo("Qwen3-235B-A22B", "16x8:h100-80g", [16, 32, 16], [105, 5671, 8087]), 506.0),
    ];
    let gb200 = [
        (grpo("Llama-3.1-8B", "2x4:gb200", [64, 32, 16], [128, 1066, 3968]), 91.0),
        (grpo("Qwen3-30B-A3B", "4x4:gb200", [64, 32, 16], [105, 3198, 3991]), 232.0),
        (grpo("Qwen3-32B", "4x4:gb200", [64, 32, 16], [105, 3253, 3991]), 381.0),
        (grpo("Qwen3-235B-A22B", "16x4:gb200", [16, 32, 16], [105, 5711, 8087]), 332.0),
    ];

    for steps in [h100, gb200] {
        assert_same_order(&steps.map(|(job, published)| (planned(job).seconds, published)));
    }
}
