//! D331: a parameter of a reward that gets a column of mixed types.

use rlhf_data::Row;
use rlhf_lang::diag::Code;
use rlhf_lang::graph::Data;
use serde_json::Value as Json;

use super::reward_columns;
use super::reward_trial::{TrialWorkers, abbreviate, place};
use crate::data_cache::RowLoader;
use crate::finding::{Finding, Subject};
use crate::view::{RewardCall, View};

/// Checks the arguments of a function that takes columns by name.
pub fn check(view: &View, scoring: &RewardCall, workers: &TrialWorkers, loader: &mut RowLoader) -> Vec<Finding> {
    let Some(started) = workers.with_columns() else { return vec![] };
    let Ok(columns) = reward_columns::find(view, scoring, workers, loader) else { return vec![] };
    let reward = &started.reward().name;
    let subject = Subject::Reward(scoring.reward.0 as usize);

    let mut findings = vec![];
    for (name, types) in &columns.taken {
        if let CellTypes { text: Some(text), other: Some(other) } = types {
            let message = format!("`{reward}` gets the column `{name}` in two types: {text}, and {other}");
            let help =
                format!("only text can equal a response; store every cell as text, or compare with `str({name})`");
            findings.push(Finding::warning(Code::RewardArgument, subject, message, help));
        }
    }
    findings
}

/// A column's first text, and its first number or boolean, each with its row.
#[derive(Default)]
pub struct CellTypes {
    text: Option<String>,
    other: Option<String>,
}

impl CellTypes {
    pub(super) fn observe(&mut self, data: &Data, rows: &[Row], column: &str) {
        for row in rows {
            let (first, cell) = match reward_columns::cell(data, row, column) {
                Some(cell @ Json::String(text)) if !text.is_empty() => (&mut self.text, cell),
                Some(cell @ (Json::Number(_) | Json::Bool(_))) => (&mut self.other, cell),
                _ => continue,
            };
            first.get_or_insert_with(|| format!("{} in {} (`{}`)", abbreviate(cell), place(row), data.name));
        }
    }
}
