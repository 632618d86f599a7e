//! Sizes of passes and KV caches for a GPU that has less memory free than was planned.
//!
//! Only a rank can ask the driver what NCCL and other processes have left, and only the launcher has the cost model. So a job
//! carries the sizes for a series of shortfalls.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::kv_cache::CacheBudget;
use crate::micro_batch::Ceilings;

/// The shortfall in bytes that the planned sizes tolerate.
pub(crate) const TOLERATED: u64 = 128 << 20;

/// Sizes that follow from free memory.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MemorySizes {
    /// Tokens of a micro-batch in training.
    pub pass_tokens: usize,
    /// Tokens of a pass without a gradient.
    #[serde(default)]
    pub scoring_tokens: usize,
    /// Tokens above which a training pass recomputes its activations.
    pub recompute_above: usize,
    /// The tokens to which a pass can grow.
    #[serde(default)]
    pub ceilings: Ceilings,
    /// The KV cache of each `generate` call, by node.
    pub kv_caches: BTreeMap<u32, CacheBudget>,
}

/// The free memory that a plan expects of each GPU, and its sizes if there is less.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReducedSizes {
    /// Free bytes by rank, once NCCL has connected and before any model is loaded.
    pub(crate) expected_free: Vec<u64>,
    /// The sizes by the largest shortfall that they fit.
    pub(crate) by_shortfall: BTreeMap<u64, MemorySizes>,
    /// The sizes without the fused kernels of gated DeltaNet, from a shortfall of 0 on; none unless a model has such layers.
    #[serde(default)]
    pub unfused: Option<Box<ReducedSizes>>,
}

impl ReducedSizes {
    /// The shortfall of a rank with `free` bytes, and its sizes; `None` if the planned ones fit.
    pub fn for_free(&self, rank: usize, free: u64) -> Option<(u64, &MemorySizes)> {
        let shortfall = self.expected_free.get(rank)?.saturating_sub(free);
        if shortfall <= TOLERATED {
            // Only the `unfused` table has an entry for 0. For the main table this returns `None`.
            return Some((0, self.by_shortfall.get(&0)?));
        }
        Some((shortfall, self.by_shortfall.range(shortfall..).next()?.1))
    }
}
