//! The rows and right answers on which cheats are tried.

use std::ops::ControlFlow;

use rlhf_data::Row;
use serde_json::Value as Json;

use super::reward_columns;
use crate::data_cache::RowLoader;
use crate::view::View;

/// Rows on which each cheat is tried.
const MAX_PROBLEMS: usize = 16;
/// Rows in which a second answer is sought.
const MAX_SEARCHED_ROWS: usize = 20_000;

/// A row with its right answer.
pub struct Problem {
    pub row: Row,
    pub answer: String,
}

/// Equally many rows for each of at least two answers, so that no constant answer is right on most of them.
/// Neighbours have different answers. `data` is the index of the dataset.
pub fn balanced(view: &View, data: usize, column: &str, loader: &mut RowLoader) -> Vec<Problem> {
    let Some(head) = loader.head(data) else { return vec![] };
    let mut groups = AnswerGroups { view, data, column, by_answer: vec![] };
    groups.add(&head.rows);

    // A file that is sorted by its labels begins with one answer.
    if groups.by_answer.len() == 1 && !head.complete {
        groups.by_answer.clear();
        let mut searched = 0;
        loader.search(data, &mut |rows| {
            groups.add(rows);
            searched += rows.len();
            let is_done = groups.by_answer.len() > 1 || searched >= MAX_SEARCHED_ROWS;
            if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
    }

    let mut by_answer = groups.by_answer;
    if by_answer.len() < 2 {
        return vec![];
    }
    let rounds = by_answer.iter().map(Vec::len).fold(MAX_PROBLEMS / by_answer.len(), usize::min);
    (0..rounds).flat_map(|_| Vec::from_iter(by_answer.iter_mut().map(|same| same.remove(0)))).collect()
}

/// The first rows that the step may take, for a reward without right answers.
pub fn first_rows(view: &View, data: usize, loader: &mut RowLoader) -> Vec<Row> {
    let Some(head) = loader.head(data) else { return vec![] };
    head.rows.iter().filter(|row| is_kept(view, data, row)).take(MAX_PROBLEMS).cloned().collect()
}

fn is_kept(view: &View, data: usize, row: &Row) -> bool {
    view.filters[data].as_ref().is_none_or(|filter| !filter.eval(row).is_filtered_out)
}

/// The first rows of each answer in a column.
struct AnswerGroups<'a> {
    view: &'a View,
    data: usize,
    column: &'a str,
    by_answer: Vec<Vec<Problem>>,
}

impl AnswerGroups<'_> {
    fn add(&mut self, rows: &[Row]) {
        let AnswerGroups { view, data, .. } = *self;
        for row in rows.iter().filter(|row| is_kept(view, data, row)) {
            let cell = reward_columns::cell(&self.view.data[self.data], row, self.column);
            let Some(answer) = cell.and_then(answer_text) else { continue };

            let answer_count = self.by_answer.len();
            let known =
                self.by_answer.iter_mut().find(|same| same[0].answer.trim().eq_ignore_ascii_case(answer.trim()));
            match known {
                Some(same) if same.len() * answer_count < MAX_PROBLEMS => {
                    same.push(Problem { row: row.clone(), answer })
                }
                None if answer_count < MAX_PROBLEMS => self.by_answer.push(vec![Problem { row: row.clone(), answer }]),
                _ => {}
            }
        }
    }
}

/// The answer in a cell: also the first of several accepted ones, that of verl's `reward_model`, or the end of a
/// worked solution of GSM8K.
pub fn answer_text(cell: &Json) -> Option<String> {
    match cell {
        Json::String(text) => text.rsplit("\n#### ").next().filter(|end| !end.trim().is_empty()).map(String::from),
        Json::Number(_) | Json::Bool(_) => Some(cell.to_string()),
        Json::Array(accepted) => answer_text(accepted.first()?),
        Json::Object(fields) => answer_text(fields.get("ground_truth").or(fields.get("target"))?),
        Json::Null => None,
    }
}
