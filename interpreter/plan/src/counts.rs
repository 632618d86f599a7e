//! Counts of a rank's work and traffic. Ranks measure them, and the planner forecasts them.
//!
//! A run with several ranks writes a [`RankCounts`] to `ranks/N.counts.json` for each rank when it ends. In a ring of n
//! ranks, an all-gather or a reduce-scatter sends (n − 1) / n of a tensor, and an all-reduce twice as much.
//! `batches_in_flight` divided by `decode_steps` is the mean number of micro-batches in the pipeline.

use std::ops::{AddAssign, Sub};

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

pub use rlhf_formats::metrics::CallTokens;

/// The key in [`RankCounts::calls`] of connecting and loading.
pub const START: &str = "start";
/// The key in [`RankCounts::calls`] of the work between calls: reports and agreements.
pub const OTHER: &str = "other";

/// The work and traffic of one rank. Bytes are those that it sends, by the formulas of ring collectives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Forward passes in scoring and training, including fillers.
    pub micro_batches: u64,
    /// Tokens of those passes; in a `generate` call, the tokens that the rank's replica sampled.
    pub tokens: u64,
    /// Layers all-gathered under ZeRO-3.
    pub gathers: u64,
    /// Bytes of weights and gradients.
    pub weight_bytes: u64,
    /// Bytes of activations and their gradients.
    pub activation_bytes: u64,
    /// Bytes of the program's values and of all bookkeeping.
    pub value_bytes: u64,
    /// Tokens decoded to text.
    pub text_tokens: u64,
    /// Decode steps and prefill chunks of responses, in a `generate` call.
    #[serde(default)]
    pub decode_steps: u64,
    /// Batches in the pipeline right after each launch, summed over the `decode_steps`.
    #[serde(default)]
    pub batches_in_flight: u64,
    /// Images that went through a vision tower.
    #[serde(default)]
    pub tower_passes: u64,
    /// Tokens that went through the rank's layers in forward passes, prefills and decode steps, after all sharing.
    #[serde(default)]
    pub computed_tokens: u64,
}

/// The counts of one rank since the run last started or resumed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RankCounts {
    /// The rank.
    pub rank: usize,
    /// Peak resident bytes on the host until the models were loaded.
    pub loading_memory: u64,
    /// Resident bytes on the host before the first iteration.
    pub idle_memory: u64,
    /// Peak resident bytes on the host.
    pub peak_memory: u64,
    /// Bytes of the tensors in the files that it wrote in saves.
    pub saved_bytes: u64,
    /// Sums over all iterations, keyed by a call's name, `move MODEL`, [`START`] or [`OTHER`].
    pub calls: IndexMap<String, Counts>,
}

impl Counts {
    /// All bytes sent.
    pub fn bytes(&self) -> u64 {
        self.weight_bytes + self.activation_bytes + self.value_bytes
    }

    fn zip(self, other: Counts, f: impl Fn(u64, u64) -> u64) -> Counts {
        Counts {
            micro_batches: f(self.micro_batches, other.micro_batches),
            tokens: f(self.tokens, other.tokens),
            gathers: f(self.gathers, other.gathers),
            weight_bytes: f(self.weight_bytes, other.weight_bytes),
            activation_bytes: f(self.activation_bytes, other.activation_bytes),
            value_bytes: f(self.value_bytes, other.value_bytes),
            text_tokens: f(self.text_tokens, other.text_tokens),
            decode_steps: f(self.decode_steps, other.decode_steps),
            batches_in_flight: f(self.batches_in_flight, other.batches_in_flight),
            computed_tokens: f(self.computed_tokens, other.computed_tokens),
            tower_passes: f(self.tower_passes, other.tower_passes),
        }
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Counts) {
        *self = self.zip(other, u64::saturating_add);
    }
}

impl Sub for Counts {
    type Output = Counts;

    fn sub(self, earlier: Counts) -> Counts {
        self.zip(earlier, u64::saturating_sub)
    }
}

impl RankCounts {
    /// The sum of everything after [`START`].
    pub fn total(&self) -> Counts {
        let mut total = Counts::default();
        for (_, counts) in self.calls.iter().filter(|(name, _)| *name != START) {
            total += *counts;
        }
        total
    }
}
