//! The metrics of an iteration or evaluation, as ranks send them and `metrics.jsonl` stores them.

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

use crate::reward_spread::RewardSpread;

/// The metric `NAME/failed` of every external reward and environment: the fraction of its calls that failed.
pub const FAILED: &str = "failed";

/// The metric that is shown as the ± of `held_reward`.
pub const STANDARD_ERROR: &str = "standard_error";
const HELD_REWARD: &str = "held_reward";

/// The metric `TASK.reward` of a mixture, and the metric of each source: the mean reward of its responses.
pub const TASK_REWARD: &str = "reward";

/// The metric `TASK.trained_share` of a mixture: the task's share of the rows that an iteration has trained on.
pub const TRAINED_SHARE: &str = "trained_share";

/// The `NAME` of a metric `NAME/failed`.
pub fn failing_reward(metric: &str) -> Option<&str> {
    metric.strip_suffix(FAILED)?.strip_suffix('/')
}

/// Whether a metric is worth showing by itself: a failure rate is not while it is 0 in all `reports`, nor is another's ±.
pub fn is_shown<'r>(name: &str, reports: impl IntoIterator<Item = &'r Report>) -> bool {
    if let Some(task) = task_before(name, STANDARD_ERROR) {
        return reports.into_iter().all(|report| report.standard_error(&format!("{task}{HELD_REWARD}")).is_none());
    }
    let has_failures = |r: &Report| r.metrics.get(name).copied().flatten() > Some(0.0);
    failing_reward(name).is_none() || reports.into_iter().any(has_failures)
}

/// If a metric has this `name`, what precedes it: the task and a full stop in a mixture, and otherwise nothing.
fn task_before<'m>(metric: &'m str, name: &str) -> Option<&'m str> {
    metric.strip_suffix(name).filter(|task| task.is_empty() || task.ends_with('.'))
}

/// The metrics and timings of one iteration or evaluation.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Iteration, from 1; an evaluation before training has 0.
    pub iteration: usize,
    /// Logged values in the order of the program, then `policy.loss`, `policy.grad_norm`,
    /// `policy.lr` of each trained model. `null` is a value that is none or not finite.
    pub metrics: IndexMap<String, Option<f64>>,
    /// Seconds by call.
    pub seconds: IndexMap<String, f64>,
    /// Total seconds.
    pub total_seconds: f64,
    /// Tokens that were sampled.
    pub sampled_tokens: usize,
    /// Response tokens of the step's `answer` calls, each counted once however many passes use it. Absent in evaluations.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub answer_tokens: u64,
    /// Bytes of weights resharded between ranks.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub moved_bytes: u64,
    /// Bytes of weights written or broadcast for inference servers, counted once for all servers.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub engine_bytes: u64,
    /// Bytes in use on the GPU of rank 0 after the iteration; absent on CPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_memory: Option<u64>,
    /// Utilisation of rank 0's GPU during the iteration, 0 to 1; absent on CPUs and without NVML.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_utilisation: Option<f64>,
    /// The metrics of each source, if the rows have several: an evaluation's means over rows, or the step's `reward`.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub sources: IndexMap<String, IndexMap<String, f64>>,
    /// The tokens of the step's model calls, by call. Absent in evaluations.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub tokens: IndexMap<String, CallTokens>,
    /// The arithmetic of the step's `sampling`, `scoring` and `training`. Absent in evaluations.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub flops: IndexMap<String, Flops>,
    /// The rewards that training reads, by `generate` call; in a mixture as `TASK.call`. Absent in evaluations.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub rewards: IndexMap<String, RewardSpread>,
    /// The scores of each external reward and environment of the step. Absent in evaluations.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub scorers: IndexMap<String, RewardSpread>,
}

impl Report {
    /// The standard error that is logged beside a metric. Tasks log that of `held_reward`.
    pub fn standard_error(&self, metric: &str) -> Option<f64> {
        let task = task_before(metric, HELD_REWARD)?;
        *self.metrics.get(&format!("{task}{STANDARD_ERROR}")).filter(|_| self.metrics.contains_key(metric))?
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The tokens of a model call in one iteration, over all ranks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallTokens {
    /// Every response with its own copy of the prompt, once per epoch of a `train`.
    pub batch: u64,
    /// The tokens that went through the model. Recomputed activations do not count again.
    pub computed: u64,
}

/// The arithmetic of some model calls over all ranks, and its speed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Flops {
    /// The number of FLOPs.
    pub total: f64,
    /// The seconds of those calls, summed over their ranks.
    pub rank_seconds: f64,
    /// FLOP/s of one rank.
    pub per_second: f64,
    /// That speed as a share of the device's peak in the model's dtype; absent if the peak is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share_of_peak: Option<f64>,
}

impl Flops {
    /// `peak` is a rank's FLOP/s at best.
    pub fn new(total: f64, rank_seconds: f64, peak: Option<f64>) -> Flops {
        let per_second = total / rank_seconds;
        Flops { total, rank_seconds, per_second, share_of_peak: peak.map(|peak| per_second / peak) }
    }

    /// The figures of both together.
    pub fn merged(self, other: Flops) -> Flops {
        let rank_seconds = self.rank_seconds + other.rank_seconds;
        let shares = self.share_of_peak.zip(other.share_of_peak);
        Flops {
            share_of_peak: shares.map(|(a, b)| (a * self.rank_seconds + b * other.rank_seconds) / rank_seconds),
            ..Flops::new(self.total + other.total, rank_seconds, None)
        }
    }
}

/// A line of `metrics.jsonl`.
#[derive(Debug, Serialize, Deserialize)]
pub struct MetricsLine {
    /// `step` or `eval`.
    pub kind: String,
    #[serde(flatten)]
    pub report: Report,
}

impl MetricsLine {
    /// The reports in the lines of a file. Unreadable lines are skipped: a run that was killed leaves half of one.
    pub fn steps_and_evals(lines: impl IntoIterator<Item = impl AsRef<str>>) -> (Vec<Report>, Vec<Report>) {
        let (mut steps, mut evals) = (vec![], vec![]);
        for line in lines {
            match serde_json::from_str(line.as_ref()) {
                Ok(MetricsLine { kind, report }) if kind == "eval" => evals.push(report),
                Ok(MetricsLine { report, .. }) => steps.push(report),
                Err(_) => {}
            }
        }
        (steps, evals)
    }
}
