//! Benchmark scores of a run's models, from lm-evaluation-harness.

use rlhf_graph::display::markup::escaped;
use serde::{Deserialize, Serialize};

use crate::document::{section, table};

/// A line of the harness's table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Score {
    /// `policy after iteration 30`
    pub model: String,
    pub task: String,
    /// The metric, with its filter if it has one.
    pub metric: String,
    /// Few-shot examples per prompt.
    pub shots: Option<u64>,
    /// Questions that were asked.
    pub samples: Option<u64>,
    pub value: f64,
    /// Standard error of the value.
    pub error: Option<f64>,
}

impl Score {
    /// The names of [`Score::cells`].
    pub const COLUMNS: [&str; 6] = ["model", "task", "metric", "shots", "samples", "value"];

    /// The cells of the score's row, with the harness's four decimals.
    pub fn cells(&self) -> Vec<String> {
        let count = |n: Option<u64>| n.map(|n| n.to_string()).unwrap_or_default();
        let error = self.error.map(|error| format!(" ± {error:.4}")).unwrap_or_default();
        let value = format!("{:.4}{error}", self.value);
        vec![self.model.clone(), self.task.clone(), self.metric.clone(), count(self.shots), count(self.samples), value]
    }
}

/// A section of the page; nothing without scores.
pub fn scores(all: &[Score]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let columns: Vec<_> = Score::COLUMNS.into_iter().zip(["", "", "", "n", "n", "n"]).collect();
    let row = |score: &Score| score.cells().iter().map(|cell| escaped(cell)).collect();
    let rows: Vec<Vec<String>> = all.iter().map(row).collect();
    section("Benchmarks", "Scores from lm-evaluation-harness, with standard errors.", &table(&columns, &rows))
}
