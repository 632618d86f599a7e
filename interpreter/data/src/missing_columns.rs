//! Tracks the columns that no row has (D301). A column that only some rows lack is none in these.

use rlhf_graph::Data;
use rlhf_graph::diag::Diagnostic;
use serde_json::Value as Json;

use crate::images::Access;
use crate::{ColumnNames, Row, cell};

/// The declared columns that the rows so far have.
#[derive(Debug)]
pub(crate) struct SeenColumns {
    /// For each declared column, whether any row has had it.
    columns: Vec<bool>,
    /// The first row, if it lacks a column.
    first: Option<Row>,
    /// D302 for the first row that lacks a cell that cannot be none.
    gap: Option<Diagnostic>,
    /// The names of all columns, declared or not; empty unless rewards may read any column.
    pub(crate) names: ColumnNames,
}

impl SeenColumns {
    pub(crate) fn none(data: &Data) -> SeenColumns {
        SeenColumns { columns: vec![false; data.columns.len()], first: None, gap: None, names: ColumnNames::default() }
    }

    /// Records the next row.
    pub(crate) fn record(&mut self, data: &Data, row: &Row) {
        if data.options.reads_all_columns {
            self.names.add(data, row);
        }

        for (seen, column) in self.columns.iter_mut().zip(&data.columns) {
            if row.object.contains_key(&column.source) {
                *seen = true;
            } else if self.gap.is_none() {
                self.gap = cell::read(data, column, row, Access::Read(None)).err().map(|error| *error);
            }
        }

        if !self.all() && self.first.is_none() {
            self.first = Some(row.clone());
        }
    }

    /// Whether every column has been seen.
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

    /// Inserts null for the cells that a row lacks and others have.
    pub(crate) fn fill(&self, data: &Data, row: &mut Row) {
        for (seen, column) in self.columns.iter().zip(&data.columns) {
            if *seen && !row.object.contains_key(&column.source) {
                row.object.insert(column.source.clone(), Json::Null);
            }
        }
    }
}
