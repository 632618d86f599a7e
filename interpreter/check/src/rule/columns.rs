//! D301 and D302: the columns of the rows against the columns of the program.

use std::collections::BTreeMap;

use rayon::prelude::*;
use rlhf_data::Row;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::Data;
use rlhf_lang::source::Span;
use rlhf_text::row::RowExpr;

use crate::finding::Subject;
use crate::view::{Call, View};

/// Checks the next rows; `problems` holds the first problem of each column.
pub fn check_cells(data: &Data, rows: &[Row], problems: &mut [Option<Diagnostic>]) {
    for (column, first_problem) in data.columns.iter().zip(problems) {
        // A column that earlier rows lack may still appear.
        let has_column = |row: &Row| row.object.contains_key(&column.source);
        if first_problem.as_ref().is_some_and(|d| d.code == Code::MissingColumn) && rows.iter().any(has_column) {
            *first_problem = None;
        }
        if first_problem.is_none() {
            let problem = |row| rlhf_data::problem(data, column, row);
            *first_problem = rows.par_iter().find_map_first(problem);
        }
    }
}

/// Checks the next rows of the dataset at `index` for prompts that are none, which no model can answer. `problems` holds
/// the first D302 of each call, by its index.
pub fn check_prompts(
    view: &View,
    (index, data): (usize, &Data),
    rows: &[Row],
    problems: &mut BTreeMap<usize, Diagnostic>,
) {
    for (call_index, call) in view.calls.iter().enumerate() {
        let needs_check = |prompt: &&RowExpr| prompt.data() == Some(index) && !problems.contains_key(&call_index);
        let Some(prompt) = call.prompt.as_ref().filter(needs_check) else {
            continue;
        };

        let is_none = |row: &&Row| {
            let value = prompt.eval(*row);
            value.has_none && !value.is_filtered_out
        };
        if let Some(row) = rows.par_iter().find_first(is_none) {
            problems.insert(call_index, missing_prompt(data, (call, view.span(Subject::Prompt(call_index))), row));
        }
    }
}

/// Blames a cell without a value if the prompt reads one, and else the prompt's expression.
fn missing_prompt(data: &Data, (call, prompt): (&Call, Span), row: &Row) -> Diagnostic {
    let is_null_cell = |source: &&str| row.object.get(*source).is_some_and(|cell| cell.is_null());
    let source = call.prompt.iter().flat_map(|p| p.columns()).find(is_null_cell);
    let column = data.columns.iter().find(|c| Some(&*c.source) == source);

    let (problem, span, help) = match column {
        Some(column) => (
            format!("`{}` has no value", column.source),
            column.span,
            "leave such rows out of the file, or give them a text",
        ),
        None => (
            "this expression is none".into(),
            prompt,
            "leave such rows out with `where`, or give `extract` an `otherwise:`",
        ),
    };

    let place = row.place();
    let file = row.file(&data.path);
    let name = &call.name;
    let message = format!("{place} of `{file}`: {problem}, and `{name}` needs a prompt");
    Diagnostic::error(Code::WrongColumnType, span, message).help(help)
}
