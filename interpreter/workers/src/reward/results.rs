//! Results of reward calls, and the metrics and columns that a reward logs.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::cause::Cause;
use crate::failure::Failure;

/// The result of one call.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CallResult {
    /// A number; true and false are 1 and 0.
    Value(f64),
    /// The result of a `text` reward.
    Text(String),
    /// The function leaves this response to other rewards, as TRL's may.
    None,
    /// The call failed.
    Error(Failure),
}

impl CallResult {
    pub(crate) fn failure(&self) -> Option<&Failure> {
        match self {
            CallResult::Error(failure) => Some(failure),
            _ => None,
        }
    }
}

/// The unchecked results of some calls of a batch, as one of its callers has them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Answers {
    pub(super) results: Vec<CallResults>,
    /// The calls that were repeated, by cause.
    pub(super) retried: RetriedCalls,
}

pub(super) type RetriedCalls = BTreeMap<Cause, BTreeSet<usize>>;

/// The results of consecutive calls.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CallResults {
    /// Index of the first call.
    #[serde(default)]
    pub at: usize,
    /// One result per call.
    #[serde(default)]
    pub results: Vec<CallResult>,
    /// Logged columns with one value per call; they may end early.
    #[serde(default)]
    extra: BTreeMap<String, Vec<Json>>,
    /// Logged metrics.
    #[serde(default)]
    metrics: BTreeMap<String, Vec<f64>>,
    /// Whether these calls were repeated in a smaller request, because the GPU was full.
    #[serde(skip)]
    pub is_split: bool,
}

impl CallResults {
    /// The results of the calls from `at` on, without logs.
    pub(crate) fn of(at: usize, results: impl IntoIterator<Item = Result<CallResult, Failure>>) -> CallResults {
        CallResults {
            at,
            results: results.into_iter().map(|result| result.unwrap_or_else(CallResult::Error)).collect(),
            ..CallResults::default()
        }
    }

    pub(crate) fn failures(&self) -> impl Iterator<Item = &Failure> {
        self.results.iter().filter_map(CallResult::failure)
    }

    /// One failure, repeated for `calls` calls from `at` on.
    pub(crate) fn failed(at: usize, calls: usize, failure: &Failure) -> CallResults {
        let failure = Failure { is_shared: failure.is_shared || calls > 1, ..failure.clone() };
        CallResults::of(at, std::iter::repeat_n(Err(failure), calls))
    }
}

/// The metrics and per-response columns that a reward logs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RewardLogs {
    /// The mean of each logged metric, by name.
    pub metrics: BTreeMap<String, f64>,
    /// The logged columns of each response, in call order; trailing responses without any are omitted.
    pub extra: Vec<Map<String, Json>>,
}

impl RewardLogs {
    /// Merges the logs in call order, so that the result does not depend on timing.
    pub(crate) fn of(answers: &[CallResults]) -> RewardLogs {
        let mut logs = RewardLogs::default();
        let mut numbers = BTreeMap::<&str, Vec<f64>>::new();
        for answer in answers {
            for (name, values) in &answer.metrics {
                numbers.entry(name).or_default().extend(values);
            }
            for (name, column) in &answer.extra {
                let values = column.iter().take(answer.results.len()).enumerate();
                for (i, value) in values.filter(|(_, value)| !value.is_null()) {
                    let call = answer.at + i;
                    if logs.extra.len() <= call {
                        logs.extra.resize(call + 1, Map::new());
                    }
                    logs.extra[call].insert(name.clone(), value.clone());
                }
            }
        }

        let means = numbers.into_iter().map(|(name, values)| {
            let mean = values.iter().sum::<f64>() / values.len() as f64;
            (name.to_string(), mean)
        });
        logs.metrics = means.collect();
        logs
    }

    /// Whether nothing was logged.
    pub fn is_empty(&self) -> bool {
        self.metrics.is_empty() && self.extra.is_empty()
    }
}
