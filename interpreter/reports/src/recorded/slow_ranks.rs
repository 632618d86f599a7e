//! Finds stragglers: ranks that take longer than their peers for the same work, iteration after iteration.
//!
//! All ranks of a call end together, so times are compared without waits. A rank's peers have the same shard in the same call.

use std::collections::BTreeMap;

use rlhf_plan::estimate::forecast::Activity;
use rlhf_plan::estimate::timeline::{IterationRecord, RankLoad};

use super::{calls, quantile};

/// The least and the most iterations that a verdict rests on.
pub const MIN_ITERATIONS: usize = 3;
const MAX_ITERATIONS: usize = 8;
/// A rank is slow in an iteration if it takes at least this multiple of the expected time.
const SLOWDOWN: f64 = 1.3;
/// A rank is reported if it is slow in at least this fraction of the compared iterations.
const SLOW_SHARE: f64 = 0.8;
/// A delay is ignored if it is below this fraction of an iteration.
const MIN_DELAY_SHARE: f64 = 0.02;
/// A delay is also ignored if it is below this many seconds, which the operating system's scheduler can cause.
const MIN_DELAY: f64 = 0.05;
/// The quantile of the peers' times that is expected. It is below the median, since one of two machines may be slow.
const EXPECTED_QUANTILE: f64 = 0.34;
/// Most peers that a rank is compared with, in a large call.
const MAX_PEERS: usize = 31;

/// The result of comparing all ranks.
#[derive(Clone, Debug, Default)]
pub struct RankSpeeds {
    /// Number of iterations that were compared.
    pub iterations: usize,
    /// The slow ranks, slowest first.
    pub slow: Vec<SlowRank>,
    /// The ranks that had peers in too few iterations, ascending.
    pub unknown: Vec<usize>,
}

#[derive(Clone, Copy, Debug)]
pub struct SlowRank {
    pub rank: usize,
    /// The median ratio of its time to the expected one.
    pub slowdown: f64,
}

/// A rank's working seconds, and the most that its peers would have needed for that work.
#[derive(Clone, Copy, Default)]
struct WorkTime {
    measured: f64,
    expected: f64,
}

impl RankSpeeds {
    /// Compares the ranks over the last [`MAX_ITERATIONS`] of `records`, which are in order and from one launch.
    /// `iteration_seconds` is the duration of a typical iteration.
    pub fn compare(records: &[IterationRecord], iteration_seconds: f64) -> RankSpeeds {
        let iterations = Vec::from_iter(records.iter().rev().take(MAX_ITERATIONS).map(work_times));
        let min_delay = MIN_DELAY.max(MIN_DELAY_SHARE * iteration_seconds);
        let is_slow = |time: &&WorkTime| time.measured >= (SLOWDOWN * time.expected).max(time.expected + min_delay);

        let mut speeds = RankSpeeds { iterations: iterations.len(), ..RankSpeeds::default() };
        for rank in 0..records.first().map_or(0, |record| record.ranks.len()) {
            let times = Vec::from_iter(iterations.iter().filter_map(|times| times.get(&rank).copied()));
            if times.len() < MIN_ITERATIONS {
                speeds.unknown.push(rank);
            } else if times.iter().filter(is_slow).count() as f64 >= SLOW_SHARE * times.len() as f64 {
                let slowdown = quantile(times.iter().map(|time| time.measured / time.expected), 0.5);
                speeds.slow.extend(slowdown.map(|slowdown| SlowRank { rank, slowdown }));
            }
        }

        speeds.slow.sort_by(|a, b| b.slowdown.total_cmp(&a.slowdown));
        speeds
    }
}

/// Returns each rank's measured and expected working time in one iteration, summed over its calls.
///
/// Ranks get different amounts of work. So each peer's time is first scaled by the largest ratio between the two ranks'
/// loads (tokens, passes and so on), which bounds what the peer would have needed for this rank's work. The expected
/// time is the [`EXPECTED_QUANTILE`] of those bounds.
fn work_times(record: &IterationRecord) -> BTreeMap<usize, WorkTime> {
    let mut sampling = BTreeMap::<usize, WorkTime>::new();
    let mut passes = BTreeMap::new();
    for spans in calls(record) {
        let mut shards: BTreeMap<usize, Vec<(usize, f64, RankLoad)>> = BTreeMap::new();
        for (rank, span) in &spans {
            if let Some(load) = span.load {
                shards.entry(load.shard).or_default().push((*rank, span.working_seconds(), load));
            }
        }

        let times = if spans[0].1.kind == Some(Activity::Generate) { &mut sampling } else { &mut passes };
        for members in shards.values() {
            for (rank, measured, load) in members {
                let peers = members.iter().step_by(members.len().div_ceil(MAX_PEERS)).filter(|(peer, ..)| peer != rank);
                let bounds = peers.map(|(_, seconds, peer_load)| seconds * load.max_ratio(peer_load));
                if let Some(expected) = quantile(bounds.filter(|bound| bound.is_normal()), EXPECTED_QUANTILE) {
                    let time = times.entry(*rank).or_default();
                    time.measured += measured;
                    time.expected += expected;
                }
            }
        }
    }

    // CUDA graphs hide the waits during sampling, which makes those times less reliable. They are overwritten for every
    // rank that also has times from other calls.
    sampling.extend(passes);
    sampling
}
