//! A recorded batch: the tables that the terminal and the page share.
//!
//! A run records a batch for `--inspect`, or when it fails on one. A group is the responses of one rollout to one row
//! of the data. It is shown as a table with a line per response and a column per value of the program. A push is the
//! negative gradient of the loss with respect to a value.

mod page;
mod text;

use rlhf_formats::batch_record::{BatchRecord, RecordedResponse, RecordedRollout, RecordedValue, ValueKind, as_number};
use rlhf_graph::Elem;
use rlhf_graph::display::{abridged, number};
use serde_json::Value as Json;

pub(crate) use page::sections;
pub use text::batch_text;

/// Responses of a group that are shown.
const MAX_RESPONSES: usize = 16;
/// Characters of a text in a cell.
const CELL_CHARS: usize = 16;

const PUSH: &str = "A push is the negative gradient of the loss: training raises what has a positive one. A value with * has a gradient.";
const MEANS: &str = "Values per token or step are averaged over a response, and pushes are summed.";

/// Consecutive responses to one row.
struct Group<'a> {
    rollout: &'a RecordedRollout,
    /// The shown responses; at least one.
    responses: Vec<&'a RecordedResponse>,
    /// The number of the row's responses before the shown ones.
    skipped: usize,
    /// The number of all responses to the row.
    size: usize,
    columns: Vec<Column<'a>>,
}

/// A value that has one element, or one sequence, for each response of a rollout.
struct Column<'a> {
    rollout: &'a RecordedRollout,
    value: &'a RecordedValue,
}

impl<'a> Group<'a> {
    /// Returns the responses to the recorded row at `position`, if there are any. A large group is divided into pages
    /// of [`MAX_RESPONSES`], and one page is kept: the one with the response on which the run failed, or else the
    /// first.
    fn at(record: &'a BatchRecord, rollout: &'a RecordedRollout, position: usize) -> Option<Group<'a>> {
        let members = rollout.responses.iter().filter(|response| response.group == position);
        let size = members.clone().count();
        let is_at_fault = |response: &RecordedResponse| {
            let mut indices = rollout.axes.iter().zip(&response.index);
            indices.all(|(axis, index)| record.failed_at.get(axis).is_none_or(|failed| failed == index))
        };
        let page = members.clone().position(is_at_fault).unwrap_or(0) / MAX_RESPONSES;
        let skipped = page * MAX_RESPONSES;

        // Texts get a column only if the program computes them. Data columns and members such as `roll.text` would
        // repeat the prompt and the response.
        let is_shown = |value: &&RecordedValue| match value.elem {
            Elem::Text => value.kind == ValueKind::Binding && !value.name.contains('.'),
            _ => is_numeric(value),
        };
        let values = record.values.iter().filter(|value| value.rollouts.contains(&rollout.name)).filter(is_shown);
        let columns = values.map(|value| Column { rollout, value }).collect();
        (size > 0).then(|| Group {
            rollout,
            responses: members.skip(skipped).take(MAX_RESPONSES).collect(),
            skipped,
            size,
            columns,
        })
    }

    /// A sentence that names the columns which are computed only from other rollouts, and not from this group's.
    fn foreign_columns(&self) -> Option<String> {
        let values = self.columns.iter().map(|column| column.value);
        let foreign = values.filter(|value| !value.sources.is_empty() && !value.sources.contains(&self.rollout.name));
        let names =
            Vec::from_iter(foreign.map(|value| format!("`{}` (from `{}`)", value.name, value.sources.join("`, `"))));
        (!names.is_empty()).then(|| format!("Not computed from `{}`: {}.", self.rollout.name, names.join(", ")))
    }

    /// `` `roll`, row 17 ``
    fn title(&self) -> String {
        let part = if self.size > MAX_RESPONSES {
            format!(", {} of {} responses", self.responses.len(), self.size)
        } else {
            String::new()
        };
        format!("`{}`, row {}{part}", self.rollout.name, self.responses[0].row.saturating_add(1))
    }
}

impl<'a> Column<'a> {
    fn name(&self) -> &'a str {
        let name = &self.value.name;
        match name.rsplit_once('.') {
            Some((_, last_part)) if self.value.kind == ValueKind::Push => last_part,
            _ => name.as_str(),
        }
    }

    /// The name, with a mark if the value has a gradient.
    fn head(&self) -> String {
        format!("{}{}", self.name(), if self.value.has_gradient { "*" } else { "" })
    }

    /// The response's element, or the summary of its sequence.
    fn cell(&self, response: &RecordedResponse) -> String {
        element_text(
            self.select(self.value.per_response.as_ref().unwrap_or(&self.value.value), response),
            self.value.elem,
        )
    }

    /// The element at a token. A value per response is the same at all its tokens.
    fn at_token(&self, response: &RecordedResponse, token: usize) -> &'a Json {
        if self.value.axes.last() == Some(&self.rollout.token_axis) {
            return &self.select(&self.value.value, response)[token];
        }
        self.select(self.value.per_response.as_ref().unwrap_or(&self.value.value), response)
    }

    /// Returns the part of `nested` that belongs to a response. `nested` has one level of lists per axis of the value,
    /// and is indexed with the response's position along each axis that the value shares with the rollout.
    fn select(&self, nested: &'a Json, response: &RecordedResponse) -> &'a Json {
        let index =
            |axis: &String| response.index.get(self.rollout.axes.iter().position(|candidate| candidate == axis)?);
        self.value.axes.iter().filter_map(index).fold(nested, |list, index| &list[*index])
    }
}

/// ``iteration 3, update 1 of `policy` ``
fn title(record: &BatchRecord) -> String {
    let iteration = record.iteration;
    match (&record.model, record.update) {
        (Some(model), Some(update)) => format!("iteration {iteration}, update {update} of `{model}`"),
        (Some(model), None) => format!("iteration {iteration}, without an update of `{model}`"),
        (None, _) => format!("iteration {iteration}"),
    }
}

const TERM_HEADS: [&str; 4] = ["", "value", "total |push|", ""];

/// The cells of the loss and of each term, below [`TERM_HEADS`].
fn term_rows(record: &BatchRecord) -> Vec<Vec<String>> {
    let mut rows = vec![];
    for (number, term) in record.terms.iter().enumerate() {
        let is_whole_loss = number == 0;
        let name = if is_whole_loss { term.text.clone() } else { format!("term {number}") };
        let text = if is_whole_loss { String::new() } else { term.text.clone() };
        rows.push(vec![name, element_text(&term.value, Elem::Float), number::metric(term.total_push), text]);
    }
    rows
}

/// Sentences on what no table shows: scalars, values along other axes, and what the record lacks.
fn remarks(record: &BatchRecord) -> Vec<String> {
    let bindings = record
        .values
        .iter()
        .filter(|value| matches!(value.kind, ValueKind::Binding | ValueKind::State) && value.rollouts.is_empty());
    let others = Vec::from_iter(bindings.map(|value| match &value.axes[..] {
        [] => format!("`{}` = {}", value.name, element_text(&value.value, value.elem)),
        axes => format!("`{}[{}]`", value.name, axes.join(", ")),
    }));

    let mut remarks = vec![];
    if !others.is_empty() {
        remarks.push(format!("Also recorded: {}.", others.join(", ")));
    }
    remarks.extend(record.omitted.iter().map(|value| format!("`{}` is not recorded: {}.", value.name, value.reason)));
    remarks.extend(record.extent().map(|extent| format!("The record has {extent}.")));
    remarks
}

fn is_numeric(value: &RecordedValue) -> bool {
    matches!(value.elem, Elem::Float | Elem::Int | Elem::Bool)
}

fn element_text(element: &Json, elem: Elem) -> String {
    match element {
        Json::Null if elem == Elem::Text => "none".into(),
        Json::Null => "NaN".into(),
        Json::Number(_) => number::metric(as_number(element)),
        Json::String(infinity) if elem != Elem::Text => abridged(infinity, CELL_CHARS),
        other => abridged(&other.to_string(), CELL_CHARS),
    }
}
