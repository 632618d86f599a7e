//! Sizes of the KV cache that the planner and the runtime agree on.

use serde::{Deserialize, Serialize};

/// Tokens of a page on CPUs, and of the smallest one on GPUs.
pub const SMALLEST_PAGE: usize = 32;
/// Tokens of the largest page on GPUs.
pub const LARGEST_PAGE: usize = 256;

/// Stragglers keep their prompts cached, so more prompts are live than whole groups would have: up to this many times more.
const STRAGGLERS: usize = 3;

/// The size of a KV cache on each rank of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheSize {
    /// Token positions in all pages.
    pub tokens: usize,
    /// Prompts and responses. Only the recurrent states of gated delta layers limit them.
    pub sequences: usize,
}

impl CacheSize {
    /// No limit: the cache takes what the responses need.
    pub const UNLIMITED: CacheSize = CacheSize { tokens: usize::MAX, sequences: usize::MAX };
}

/// The memory that a KV cache shares with the activations of prefill passes. The planner knows only the usual length of prompts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct CacheBudget {
    /// The capacity beside prefill passes of `prefill_tokens`.
    pub capacity: CacheSize,
    /// Tokens of the largest prefill pass that the planner expects.
    pub prefill_tokens: usize,
    /// Cache positions that take as much memory as each further token of a prefill pass.
    pub per_prefill_token: f64,
}

impl CacheBudget {
    /// The capacity beside a prefill pass of this many tokens.
    pub fn beside_prefill(&self, tokens: usize) -> CacheSize {
        let displaced = tokens.saturating_sub(self.prefill_tokens) as f64 * self.per_prefill_token;
        CacheSize { tokens: self.capacity.tokens.saturating_sub(displaced as usize), ..self.capacity }
    }
}

/// Tokens of a page on a GPU, for responses of at most `limit` tokens. A response leaves half a page empty on average.
pub fn gpu_page(limit: usize) -> usize {
    (limit.min(4 * LARGEST_PAGE).next_power_of_two() / 4).max(SMALLEST_PAGE)
}

/// The number of `prompts` that stay cached beside `responses` running ones, in groups of `group`.
pub fn live_prompts(prompts: usize, group: usize, responses: usize) -> usize {
    let groups = responses.div_ceil(group.max(1));
    prompts.min(responses).min(groups.saturating_mul(STRAGGLERS))
}
