//! D301 and D302: the columns of the rows against the columns of the program.

use rayon::prelude::*;
use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Data, Graph};
use rlhf_lang::source::Span;

use crate::finding::Subject;
use crate::view::{Call, View};

/// The first problem of each column.
pub struct Problems<'a> {
    data: &'a Data,
    found: Vec<Option<Diagnostic>>,
}

impl<'a> Problems<'a> {
    /// Of no rows yet.
    pub fn new(data: &'a Data) -> Problems<'a> {
        let found = vec![None; data.columns.len()];
        Problems { data, found }
    }

    /// Looks at the next rows.
    pub fn see(&mut self, rows: &[Row]) {
        for (column, found) in self.data.columns.iter().zip(&mut self.found) {
            // A column that earlier rows lack may come yet.
            let there = |row: &Row| row.object.contains_key(&column.source);
            if found.as_ref().is_some_and(|d| d.code == "D301") && rows.iter().any(there) {
                *found = None;
            }
            if found.is_none() {
                let problem = |row| rlhf_data::problem(self.data, column, row);
                *found = rows.par_iter().find_map_first(problem);
            }
        }
    }

    /// In the order of the columns.
    pub fn found(self) -> impl Iterator<Item = Diagnostic> {
        self.found.into_iter().flatten()
    }
}

/// D302 for a prompt that a row lacks: text may be none, and a model cannot answer that.
pub struct Nulls<'a> {
    data: &'a Data,
    view: &'a View,
    /// The calls that take their prompts from this data set, by their index.
    calls: Vec<(usize, &'a Call)>,
    found: Vec<(usize, Diagnostic)>,
}

impl<'a> Nulls<'a> {
    /// Of no rows yet; `index` is the data set.
    pub fn new(graph: &'a Graph, view: &'a View, index: usize) -> Nulls<'a> {
        let calls = view.calls.iter().enumerate();
        let reads = |call: &Call| call.prompt.as_ref().and_then(|p| p.data()) == Some(index);
        Nulls {
            data: &graph.data[index],
            view,
            calls: calls.filter(|(_, call)| reads(call)).collect(),
            found: vec![],
        }
    }

    /// Looks at the next rows.
    pub fn see(&mut self, rows: &[Row]) {
        let (data, view, found) = (self.data, self.view, &mut self.found);
        self.calls.retain(|(index, call)| {
            let lacks = |row: &&Row| {
                let found = call.prompt.as_ref().map(|prompt| prompt.eval(*row));
                found.is_some_and(|found| found.has_none && !found.is_filtered_out)
            };
            let Some(row) = rows.par_iter().find_first(lacks) else {
                return true;
            };
            let prompt = view.span(Subject::Prompt(*index));
            found.push((*index, null(data, (call, prompt), row)));
            false
        });
    }

    /// With the index of the call that each is about.
    pub fn found(self) -> Vec<(usize, Diagnostic)> {
        self.found
    }
}

/// Blames a cell without a value if the prompt reads one, and else the prompt's expression.
fn null(data: &Data, (call, prompt): (&Call, Span), row: &Row) -> Diagnostic {
    let none = |source: &&str| row.object.get(*source).is_some_and(|cell| cell.is_null());
    let source = call.prompt.iter().flat_map(|p| p.columns()).find(none);
    let column = data.columns.iter().find(|c| Some(&*c.source) == source);
    let (what, span, help) = match column {
        Some(column) => (
            format!("`{}` has no value", column.source),
            column.span,
            "leave such rows out of the file, or give them a text",
        ),
        None => (
            "this expression gives none".into(),
            prompt,
            "leave such rows out with `where`, or give `extract` an `otherwise:`",
        ),
    };
    let (place, file, name) = (row.place(), row.file(&data.path), &call.name);
    let message = format!("{place} of `{file}`: {what}, and `{name}` needs a prompt");
    Diagnostic::error("D302", span, message).help(help)
}
