//! D301 and D302: the columns of the rows against the columns of the program.

use rayon::prelude::*;
use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Data, Graph};
use rlhf_lang::source::Span;

use crate::finding::Subject;
use crate::view::{Call, View};

/// The first problem of each column.
pub struct ColumnErrors<'a> {
    data: &'a Data,
    found: Vec<Option<Diagnostic>>,
}

impl<'a> ColumnErrors<'a> {
    pub fn new(data: &'a Data) -> ColumnErrors<'a> {
        let found = vec![None; data.columns.len()];
        ColumnErrors { data, found }
    }

    /// Checks the next rows.
    pub fn observe(&mut self, rows: &[Row]) {
        for (column, found) in self.data.columns.iter().zip(&mut self.found) {
            // A column that earlier rows lack may still appear.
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

    /// The diagnostics, in the order of the columns.
    pub fn findings(self) -> impl Iterator<Item = Diagnostic> {
        self.found.into_iter().flatten()
    }
}

/// D302 for a prompt that is none in some row: a model cannot answer that.
pub struct NullPrompts<'a> {
    data: &'a Data,
    view: &'a View,
    /// The calls that take their prompts from this data set, by their index.
    calls: Vec<(usize, &'a Call)>,
    found: Vec<(usize, Diagnostic)>,
}

impl<'a> NullPrompts<'a> {
    /// `index` is the data set's.
    pub fn new(graph: &'a Graph, view: &'a View, index: usize) -> NullPrompts<'a> {
        let calls = view.calls.iter().enumerate();
        let reads = |call: &Call| call.prompt.as_ref().and_then(|p| p.data()) == Some(index);
        NullPrompts {
            data: &graph.data[index],
            view,
            calls: calls.filter(|(_, call)| reads(call)).collect(),
            found: vec![],
        }
    }

    /// Checks the next rows.
    pub fn observe(&mut self, rows: &[Row]) {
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

    /// The diagnostics, each with the index of its call.
    pub fn findings(self) -> Vec<(usize, Diagnostic)> {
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
