//! One row of an evaluation, as the ranks store it and reports read it.

use indexmap::IndexMap;
use serde::{Deserialize, Serialize};

/// A line of a file in `eval-rows/`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct EvalRow {
    /// The iteration after which the evaluation ran; 0 before training.
    pub iteration: usize,
    /// The index of the `eval` block, from 0.
    pub eval: usize,
    /// The dataset's name.
    pub data: String,
    /// The row of the dataset, from 0.
    pub row: usize,
    /// A checksum of the row's first prompt.
    pub prompt_id: u32,
    /// The row's own value of each metric that is a mean; none if it has no finite one.
    pub metrics: IndexMap<String, Option<f64>>,
    /// The row's weight in each of those means, such as its number of tokens; absent where it is 1.
    #[serde(default, skip_serializing_if = "IndexMap::is_empty")]
    pub weights: IndexMap<String, f64>,
    /// The row's sampled and given responses, each like a line of `samples.jsonl`.
    #[serde(default)]
    pub responses: Vec<serde_json::Value>,
    /// The metrics in which `otherwise:` stands for a reward that failed on this row.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed: Vec<String>,
}

impl EvalRow {
    /// Whether the row's value of a metric stands for a failed reward.
    pub fn has_failed(&self, metric: &str) -> bool {
        self.failed.iter().any(|name| name == metric)
    }
}
