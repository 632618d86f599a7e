//! Published seconds per step of other systems, all synchronous and in bf16.
//!
//! * ReaL: Mei et al., 2024, arXiv:2406.14088v1. PPO with every call on all devices, tp 8, and activations recomputed.
//! * verl: its baseline log `gsm8k/qwen2-7b-fsdp2.log` in eric-haibin-lin/verl-data. The H20 is inferred from the log's MFU.
//! * NeMo RL 0.3: NVIDIA's blog, "Reinforcement Learning with NVIDIA NeMo-RL: Megatron-Core Support for Optimized Training
//!   Throughput", 2025. It names no GPU; the H100 and its number are assumed.
//! * NeMo RL 0.4 to 0.7: `docs/about/performance-summary.md` of NVIDIA-NeMo/RL, in the earliest release that has the job.
//!
//! NeMo RL's limit includes the prompt, whose length is derived from its token counts.

use super::jobs::{GRPO, Job, PPO};

/// A job with its measured time.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// The system that ran it.
    pub source: &'static str,
    /// The job.
    pub job: Job,
    /// The argument of `--layout`; without one the planner searches.
    pub layout: Option<&'static str>,
    /// Seconds per step.
    pub seconds: f64,
}

/// The steps from which the constants of GPUs were chosen: those whose source gives the time of each phase, with limits of at most
/// 4,096 tokens.
#[rustfmt::skip]
pub const CALIBRATION: [Step; 8] = [
    real([512, 1, 128], 128, 31.3),
    real([256, 1, 64], 384, 42.3),
    real([128, 1, 32], 896, 63.3),
    grpo("verl", "Qwen2-7B", "1x8:h20", [1024, 5, 256], [93, 194, 1024], 169.8),
    grpo("NeMo RL 0.3", "Llama-3.1-8B", "1x8:h100-80g", [64, 32, 16], [128, 795, 3968], 112.0),
    grpo("NeMo RL 0.3", "Qwen3-30B-A3B", "8x8:h100-80g", [64, 32, 16], [105, 3251, 3991], 167.0),
    grpo("NeMo RL 0.3", "Qwen3-32B", "8x8:h100-80g", [64, 32, 16], [105, 3283, 3991], 213.0),
    grpo("NeMo RL 0.3", "Llama-3.1-70B", "8x8:h100-80g", [64, 32, 16], [128, 398, 3968], 147.0),
];

/// The steps on which no constant depends.
#[rustfmt::skip]
pub const HELD_OUT: [Step; 12] = [
    grpo("NeMo RL 0.4", "Llama-3.1-8B", "2x8:h100-80g", [64, 32, 16], [128, 1060, 3968], 97.7),
    grpo("NeMo RL 0.4", "Qwen3-30B-A3B", "4x8:h100-80g", [64, 32, 16], [105, 3154, 3991], 225.0),
    grpo("NeMo RL 0.7", "Qwen3-30B-A3B", "4x8:h100-80g", [64, 32, 16], [105, 8170, 40855], 2022.0),
    grpo("NeMo RL 0.4", "Qwen3-32B", "4x8:h100-80g", [64, 32, 16], [105, 3206, 3991], 393.0),
    grpo("NeMo RL 0.3", "Llama-3.1-70B", "16x8:h100-80g", [64, 32, 16], [128, 749, 16256], 445.0),
    grpo("NeMo RL 0.4", "Qwen3-235B-A22B", "16x8:h100-80g", [16, 32, 16], [105, 5671, 8087], 506.0),
    grpo("NeMo RL 0.6", "Qwen3-235B-A22B", "32x8:h100-80g", [16, 32, 16], [105, 5713, 8087], 312.0),
    grpo("NeMo RL 0.5", "Llama-3.1-8B", "2x4:gb200", [64, 32, 16], [128, 1066, 3968], 91.0),
    grpo("NeMo RL 0.5", "Qwen3-30B-A3B", "4x4:gb200", [64, 32, 16], [105, 3198, 3991], 232.0),
    grpo("NeMo RL 0.5", "Qwen3-32B", "4x4:gb200", [64, 32, 16], [105, 3253, 3991], 381.0),
    grpo("NeMo RL 0.5", "Qwen3-235B-A22B", "16x4:gb200", [16, 32, 16], [105, 5711, 8087], 332.0),
    grpo("NeMo RL 0.6", "Qwen3-235B-A22B", "32x4:gb200", [16, 32, 16], [105, 5693, 8087], 345.0),
];

const fn grpo(
    source: &'static str,
    model: &'static str,
    on: &'static str,
    batch: [usize; 3],
    tokens: [usize; 3],
    seconds: f64,
) -> Step {
    Step { source, job: Job { program: GRPO, model, on, batch, tokens }, layout: None, seconds }
}

/// ReaL decodes without CUDA graphs, in about 42 ms a step, which rlhf does not. So its longer responses are forecast too fast.
const fn real(batch: [usize; 3], length: usize, seconds: f64) -> Step {
    Step {
        source: "ReaL, PPO",
        job: Job { program: PPO, model: "Llama-2-7B", on: "1x8:a100-80g", batch, tokens: [128, length, length] },
        layout: Some("t8sprc"),
        seconds,
    }
}
