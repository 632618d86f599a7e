//! D301 and D302: the columns of the rows against the columns of the program.

use rayon::prelude::*;
use rlhf_data::Row;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Data, Graph};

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
            calls: calls.filter(|(_, call)| reads(call)).collect(),
            found: vec![],
        }
    }

    /// Looks at the next rows.
    pub fn see(&mut self, rows: &[Row]) {
        let (data, found) = (self.data, &mut self.found);
        self.calls.retain(|(index, call)| {
            let lacks = |row: &&Row| call.prompt.as_ref().is_some_and(|p| p.is_none(row));
            let Some(row) = rows.iter().find(lacks) else {
                return true;
            };
            found.extend(null(data, call, row).map(|d| (*index, d)));
            false
        });
    }

    /// With the index of the call that each is about.
    pub fn found(self) -> Vec<(usize, Diagnostic)> {
        self.found
    }
}

fn null(data: &Data, call: &Call, row: &Row) -> Option<Diagnostic> {
    let none = |source: &&str| row.object.get(*source).is_some_and(|cell| cell.is_null());
    let source = call.prompt.as_ref()?.columns().into_iter().find(none)?;
    let column = data.columns.iter().find(|c| c.source == source)?;
    let (place, file) = (row.place(), row.file(&data.path));
    let message = format!(
        "{place} of `{file}`: `{}` has no value, and `{}` needs a prompt",
        column.source, call.name
    );
    let d = Diagnostic::error("D302", column.span, message);
    Some(d.help("leave such rows out of the file, or give them a text"))
}
