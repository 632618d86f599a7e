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
    /// The score of the model that it is compared with, measured with the same options.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub baseline: Option<Baseline>,
}

/// Another model's value of a [`Score`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Baseline {
    /// The checkpoint's name.
    pub model: String,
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
        let value = with_error(self.value, self.error);
        vec![self.model.clone(), self.task.clone(), self.metric.clone(), count(self.shots), count(self.samples), value]
    }

    /// The column names and the rows of a table. If any score has a baseline, three more columns compare with it.
    pub fn table(scores: &[Score]) -> (Vec<&'static str>, Vec<Vec<String>>) {
        let mut columns = Score::COLUMNS.to_vec();
        if scores.iter().any(|score| score.baseline.is_some()) {
            columns.extend(["baseline", "change", "baseline model"]);
        }

        let row = |score: &Score| {
            let mut cells = score.cells();
            if let Some(Baseline { model, value, error }) = &score.baseline {
                cells.extend([with_error(*value, *error), format!("{:+.4}", score.value - value), model.clone()]);
            }
            cells.resize(columns.len(), String::new());
            cells
        };
        let rows = scores.iter().map(row).collect();
        (columns, rows)
    }
}

/// A section of the page; nothing without scores.
pub fn scores(scores: &[Score]) -> String {
    if scores.is_empty() {
        return String::new();
    }

    let (names, rows) = Score::table(scores);
    let columns = Vec::from_iter(names.into_iter().zip(["", "", "", "n", "n", "n", "n", "n", ""]));
    let rows = Vec::from_iter(rows.iter().map(|cells| cells.iter().map(|cell| escaped(cell)).collect()));
    let content = format!("<div class=\"runs\">{}</div>\n", table(&columns, &rows));
    section("Benchmarks", "Scores from lm-evaluation-harness, with standard errors.", &content)
}

fn with_error(value: f64, error: Option<f64>) -> String {
    format!("{value:.4}{}", error.map(|error| format!(" ± {error:.4}")).unwrap_or_default())
}
