//! The measured counterpart of a forecast: when each rank began and ended its calls, and how long it waited in them.

use serde::{Deserialize, Serialize};

use crate::estimate::forecast::Activity;
use crate::estimate::lengths::RunLengths;

/// The folder in a run directory with the recorded iterations. The hyphen prevents a clash with a model's folder.
pub const FOLDER: &str = "rank-timelines";

/// Number of files in [`FOLDER`]. They are overwritten in turn.
pub const SLOTS: usize = 16;

/// Returns the path of an [`IterationRecord`], relative to the run directory.
pub fn file(slot: usize) -> String {
    format!("{FOLDER}/{slot}.json")
}

/// One iteration on all ranks.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct IterationRecord {
    /// Iteration, from 1.
    pub iteration: usize,
    /// The Unix time of the ranks' rendezvous on rank 0, in microseconds. It tells launches apart.
    pub launch: u64,
    /// Whether ranks may begin the next iteration before all have ended this one.
    pub overlaps: bool,
    /// The token counts of its rollouts.
    pub lengths: RunLengths,
    /// The records of all ranks, in order.
    pub ranks: Vec<RankRecord>,
}

/// One iteration on one rank.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RankRecord {
    /// The name of the rank's machine.
    pub host: String,
    /// Spans in order, without overlap. The first ones lie between the previous iteration and this one.
    pub spans: Vec<TimedSpan>,
    /// Number of further spans, which exceeded the limit of a record.
    pub dropped: u32,
}

/// A call, a reallocation or other work of one rank. Times are microseconds on the clock of rank 0.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TimedSpan {
    /// `roll`, `train policy`, `move policy`, `receive roll`.
    pub name: String,
    /// The kind of work, if forecasts have such spans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<Activity>,
    /// The weight copy that a move fills, which tells the moves of one model apart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy: Option<u32>,
    /// Whether it lies between iterations, as evaluations and saves do.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub between: bool,
    /// Start, since [`IterationRecord::launch`].
    pub start: u64,
    /// End, since [`IterationRecord::launch`].
    pub end: u64,
    /// The part of the span that went to communication and to waiting for other ranks.
    pub waited: u64,
    /// The rank's share of a model call. `None` unless these sizes alone determine the call's duration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<RankLoad>,
}

/// The sizes that a rank's time in a model call grows with.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct RankLoad {
    /// The first rank of the call that has the same pipeline stage and experts.
    pub shard: usize,
    /// Forward passes or decode steps.
    pub passes: u64,
    /// Tokens of prompts and responses.
    pub tokens: u64,
    /// Tokens of responses, which also go through the head.
    pub response_tokens: u64,
    /// Pairs of a query and a key under full causal attention.
    pub pairs: u64,
    /// Images that went through a vision tower.
    pub images: u64,
}

impl IterationRecord {
    /// Parses and validates a stored record.
    pub fn parse(text: &str) -> Option<IterationRecord> {
        serde_json::from_str(text).ok().filter(IterationRecord::is_sound)
    }

    /// The stored form. Unlike its callers, this crate is optimised in all builds.
    pub fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    /// All spans, each with its rank.
    pub fn spans(&self) -> impl Iterator<Item = (usize, &TimedSpan)> + Clone {
        self.ranks.iter().enumerate().flat_map(|(rank, record)| record.spans.iter().map(move |span| (rank, span)))
    }

    fn is_sound(&self) -> bool {
        const MAX_TIME: u64 = 1 << 53;
        const MAX_TOKENS: u32 = 1 << 24;

        let is_span = |span: &TimedSpan| span.start.saturating_add(span.waited) <= span.end && span.end < MAX_TIME;
        let rollouts = self.lengths.rollouts.iter();
        let mut lengths = rollouts.flat_map(|rollout| rollout.prompts.iter().chain(&rollout.responses));
        (1..usize::MAX).contains(&self.iteration)
            && self.launch < MAX_TIME
            && !self.ranks.is_empty()
            && self.spans().all(|(_, span)| is_span(span))
            && lengths.all(|tokens| *tokens < MAX_TOKENS)
    }
}

impl TimedSpan {
    /// The span's seconds without its waits.
    pub fn working_seconds(&self) -> f64 {
        (self.end - self.start - self.waited) as f64 / 1e6
    }
}

impl RankLoad {
    /// An upper bound on the time of this load, as a multiple of the time of `other` on the same device. It holds whatever each
    /// size costs, and is infinite if only this load has one of them.
    pub fn max_ratio(&self, other: &RankLoad) -> f64 {
        let sizes = |load: &RankLoad| [load.passes, load.tokens, load.response_tokens, load.pairs, load.images];
        let larger = sizes(self).into_iter().zip(sizes(other)).filter(|(size, other)| size > other);
        larger.map(|(size, other)| size as f64 / other as f64).fold(1.0, f64::max)
    }
}
