//! A row as the model reads it, for `check --show-rows` and the report.

use rlhf_graph::display::number::count;
use serde::{Deserialize, Serialize};

/// The file of a run directory that holds a [`FirstRow`].
pub const FIRST_ROW: &str = "first-row.json";

/// The beginning of a run's data.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct FirstRow {
    /// One line for each dataset: its form, and what is ignored.
    pub datasets: Vec<String>,
    /// The row in each call that tokenizes it.
    pub calls: Vec<ShownRow>,
}

/// The tokens that one `answer` or `generate` makes of one row.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ShownRow {
    /// The dataset's name.
    pub data: String,
    /// The row's number in its file, from 1.
    pub row: usize,
    /// The name to which the call is bound.
    pub binding: String,
    /// The prompt, and the response if the row has it. A run does not store them.
    pub ids: Vec<u32>,
    /// Whether each token counts in the loss.
    pub trained: Vec<bool>,
    /// The text of the tokens, split where `trained` changes.
    pub pieces: Vec<Piece>,
    /// The number of tokens that the response's limit removes.
    pub truncated: usize,
}

/// The text of consecutive tokens.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Piece {
    /// The text, with special tokens.
    pub text: String,
    /// Whether the tokens count in the loss.
    pub trained: bool,
}

impl ShownRow {
    /// ``row 1 of `demos` in `gold`: 40 tokens, 7 trained``
    pub fn title(&self) -> String {
        let tokens = count(self.trained.len(), "token");
        let mut title = format!("row {} of `{}` in `{}`: {tokens}", self.row, self.data, self.binding);

        let trained = self.trained.iter().filter(|trained| **trained).count();
        title += &if trained > 0 { format!(", {trained} trained") } else { " of context".into() };
        if self.truncated > 0 {
            title += &format!(", and {} more that are truncated", self.truncated);
        }
        title
    }
}
