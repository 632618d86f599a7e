//! A row as the model reads it, for `check --show-rows` and the report.
//!
//! After its diagnostics, `check --show-rows N --format json` prints two kinds of object, which differ in the field
//! `event`. A `row` event is a [`ShownRow`], and there is one for each row and each `answer` or `generate` call of the
//! step. Its ids are left out if they contain a secret. It lacks what is added only at run time, such as the tools of
//! an environment.
//!
//! A `data` event describes one dataset. It has the `name`, and whether the dataset is `trained` on. `rows` counts the
//! rows that were read, `rows_used` those that pass `where`, and `rows_held_out` the further rows of the file that are
//! held out. `complete` says whether all rows were read. `form` is their format, and `other_form` a hint about another
//! format that would fit. `columns` are read and `ignored` are not, although rewards can still receive those in
//! `for_rewards`. `ignored_parts` describes the parts of cells that are left out.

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
