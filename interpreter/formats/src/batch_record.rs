//! The record of one batch, which `--inspect` and failures write into the run directory.
//!
//! A *push* is the negative gradient of the loss with respect to an output of the trained model. A positive push on a
//! token's log-probability means that the loss favours making that token more likely.
//!
//! For a rollout `roll`, the value `roll.push` belongs to the whole loss, and `roll.push_1`, `roll.push_2` and so on
//! belong to its terms. `roll.entropy_push` is the push on the entropy, and `roll.end_push` that on the value
//! prediction after the last token. Rows count from 0 here, and from 1 in messages and tables.
//!
//! A record is written for each trained model of an inspected iteration, for a failed update, and for the first update
//! of each model that `--skip-non-finite` skips. Secrets are masked. A resumed run keeps all records, and the report
//! shows the latest four. A record holds at most 2.4 million numbers, 6 MB of text and 64 rows of each dataset.

use std::collections::BTreeMap;

use rlhf_graph::Elem;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

/// The values of an iteration, and optionally of one update in it. A record of an update has only the rows of that
/// update's minibatch, in all of its values.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BatchRecord {
    pub iteration: usize,
    /// The model that was to be updated.
    pub model: Option<String>,
    /// The number of the update within the iteration, from 1.
    pub update: Option<usize>,
    /// The message of the failure that caused the record.
    pub failure: Option<String>,
    /// The index of the element at fault along the axes within its row.
    pub failed_at: BTreeMap<String, usize>,
    /// Whether a response of the iteration has no score.
    pub has_unscored: bool,
    /// Rows that the iteration has.
    pub rows: usize,
    /// Rows that the record has.
    pub recorded_rows: usize,
    /// The number of tokens at which the record truncates responses; `None` if no response is that long.
    pub token_limit: Option<usize>,
    /// The loss of the update, then its terms if it has several.
    pub terms: Vec<RecordedTerm>,
    pub values: Vec<RecordedValue>,
    pub rollouts: Vec<RecordedRollout>,
    pub omitted: Vec<OmittedValue>,
}

/// A loss, or a term of it, over the whole minibatch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecordedTerm {
    /// The term as written.
    pub text: String,
    pub value: Json,
    /// The sum of the magnitudes of its pushes; absent if it reads the whole vocabulary.
    pub total_push: Option<f64>,
}

/// A value with its axes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecordedValue {
    pub name: String,
    pub kind: ValueKind,
    #[serde(rename = "type")]
    pub elem: Elem,
    pub axes: Vec<String>,
    /// The rollouts that the value lines up with: it has one element, or one sequence, for each of their responses.
    pub rollouts: Vec<String>,
    /// The rollouts from which it is computed.
    pub sources: Vec<String>,
    /// Whether a gradient flows through it to the model.
    pub has_gradient: bool,
    /// Whether an unscored response can make it none. Older records do not say.
    pub reads_score: Option<bool>,
    /// Nested lists, as `rlhf eval --let` reads them. None and NaN are `null`, and infinities `"inf"` and `"-inf"`.
    pub value: Json,
    /// For numbers along a ragged axis, the mean of each whole sequence; for a push, its sum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_response: Option<Json>,
}

/// The source of a recorded value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ValueKind {
    /// A param, `iteration` or `iterations`.
    Param,
    /// A column of the data.
    Column,
    /// A state, as the iteration reads it.
    State,
    /// A binding, a member of a rollout, or the result of a call.
    Binding,
    /// The negative gradient of the loss, or of a term, by an output of the trained model.
    Push,
}

/// A name whose value the record lacks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct OmittedValue {
    pub name: String,
    pub reason: String,
}

/// The responses of one rollout.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecordedRollout {
    pub name: String,
    /// The axes of its responses, rows first.
    pub axes: Vec<String>,
    pub token_axis: String,
    /// The group to show first: the one at fault, or else one that the loss pushes.
    pub focus: usize,
    pub responses: Vec<RecordedResponse>,
}

/// One response, in the tokens of its model.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecordedResponse {
    /// The position along each axis of its rollout, within the record.
    pub index: Vec<usize>,
    /// The position of its row among the recorded ones.
    pub group: usize,
    /// The row of the dataset, from 0.
    pub row: usize,
    /// The end of the prompt, with its chat template.
    pub context: String,
    /// The number of its tokens, recorded or not.
    pub length: usize,
    pub finished: bool,
    /// The text of each token. A character of several tokens belongs to the last of them.
    pub tokens: Vec<String>,
    /// The id of each token that is no part of a secret.
    pub ids: Vec<Option<u32>>,
    /// The beginning of each reply of an environment, with the index of the token that follows it.
    pub replies: Vec<(usize, String)>,
}

impl BatchRecord {
    /// `inspect-3-policy.json`, or `failure-3-policy.json`.
    pub fn file_name(&self) -> String {
        let cause = if self.failure.is_some() { "failure" } else { "inspect" };
        let model = self.model.as_ref().map_or(String::new(), |model| format!("-{model}"));
        format!("{cause}-{}{model}.json", self.iteration)
    }

    /// The iteration in a [`BatchRecord::file_name`]; none for any other name.
    pub fn iteration_of(file_name: &str) -> Option<usize> {
        let mut parts = file_name.strip_suffix(".json")?.split('-');
        parts.next().filter(|cause| matches!(*cause, "inspect" | "failure"))?;
        parts.next()?.parse().ok()
    }

    /// `2 of the iteration's 64 rows`, and the limit on tokens; none if the record has the whole batch.
    pub fn extent(&self) -> Option<String> {
        let rows = format!("{} of the iteration's {} rows", self.recorded_rows, self.rows);
        match self.token_limit {
            Some(limit) => Some(format!("{rows}, and the first {limit} tokens of each response")),
            None => (self.recorded_rows < self.rows).then_some(rows),
        }
    }
}

/// An element of a [`RecordedValue`] as a number. Booleans are 0 and 1, and what is no number is NaN.
pub fn as_number(element: &Json) -> f64 {
    match element {
        Json::Bool(holds) => f64::from(*holds),
        Json::String(infinity) => infinity.parse().unwrap_or(f64::NAN),
        _ => element.as_f64().unwrap_or(f64::NAN),
    }
}
