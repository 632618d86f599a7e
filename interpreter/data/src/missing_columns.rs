//! Columns that no row has: D301. One that some rows leave out is none there.

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Data;
use serde_json::Value as Json;

use crate::{Row, cell};

/// Which declared columns the rows so far have.
#[derive(Debug)]
pub(crate) struct Seen {
    columns: Vec<bool>,
    /// The first row, where it lacks one.
    first: Option<Row>,
    /// D302 for the first row without a cell that cannot be none.
    gap: Option<Diagnostic>,
}

impl Seen {
    pub(crate) fn none(data: &Data) -> Seen {
        Seen {
            columns: vec![false; data.columns.len()],
            first: None,
            gap: None,
        }
    }

    /// Takes the next row.
    pub(crate) fn look(&mut self, data: &Data, row: &Row) {
        for (seen, column) in self.columns.iter_mut().zip(&data.columns) {
            if row.object.contains_key(&column.source) {
                *seen = true;
            } else if self.gap.is_none() {
                self.gap = cell::misfit(data, column, row);
            }
        }
        if !self.all() && self.first.is_none() {
            self.first = Some(row.clone());
        }
    }

    /// No column is left to be looked for.
    pub(crate) fn all(&self) -> bool {
        self.columns.iter().all(|seen| *seen)
    }

    /// D301 for the first column that no row has, or else D302 for a gap.
    pub(crate) fn problem(self, data: &Data) -> Option<Diagnostic> {
        let column = self.columns.iter().position(|seen| !seen);
        let missing = column.and_then(|index| {
            let column = data.columns.get(index)?;
            Some(cell::missing(data, column, self.first.as_ref()?))
        });
        missing.or(self.gap)
    }

    /// Makes null what a row leaves out and others have.
    pub(crate) fn fill(&self, data: &Data, row: &mut Row) {
        for (_, column) in self
            .columns
            .iter()
            .zip(&data.columns)
            .filter(|(seen, _)| **seen)
        {
            if !row.object.contains_key(&column.source) {
                row.object.insert(column.source.clone(), Json::Null);
            }
        }
    }
}
