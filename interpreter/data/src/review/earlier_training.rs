//! The held-out rows of one program whose prompts another program has trained on.

use std::path::Path;

use rlhf_graph::{Data, DataId, Graph, Scope};

use super::overlap::{HeldOutRows, LoadedData};
use crate::held_out::Side;
use crate::{Extent, Row, Sink, Split, data_files, feed};

/// Rows of each dataset that are compared at most, since a run waits for the comparison.
const MAX_ROWS: usize = 1_000_000;

/// The rows that the step or an evaluation of a program reads from one dataset.
pub struct ScopeRows<'a> {
    pub graph: &'a Graph,
    pub scope: Scope,
    pub id: DataId,
    /// The dataset's declaration with the path at which its files are now, and the folder of the program.
    pub located: Data,
    pub folder: &'a Path,
    /// The border of a held-out share, if a run has stored it.
    pub split: Option<Split>,
}

/// The result of comparing held-out rows with training rows.
pub struct Leak {
    /// The held-out rows that were compared, and those of them whose prompt was trained on.
    pub held_out: usize,
    pub leaked: usize,
    /// Whether all training rows were compared.
    pub is_complete: bool,
    /// The position of the first of those, for messages.
    pub first: String,
}

impl Leak {
    /// `None` if no prompt is on both sides, or a file cannot be read.
    pub fn between(held_out: &ScopeRows, trained: &ScopeRows) -> Option<Leak> {
        let train = LoadedData::new(trained.graph, trained.scope, trained.id)?;
        let mut rows = HeldOutRows::new(LoadedData::new(held_out.graph, held_out.scope, held_out.id)?, &[train.index]);
        held_out.for_each(&mut |row| rows.observe(row))?;
        // All training rows count as kept, so their positions do not matter.
        let is_complete = trained.for_each(&mut |row| {
            if let Some(opening) = train.opening(row) {
                rows.compare(&train, 0, row, opening);
            }
        })?;

        let leaked = rows.leaked(|_, _| true);
        let first = rows.describe(*leaked.first()?);
        Some(Leak { held_out: rows.count(), leaked: leaked.len(), is_complete, first })
    }
}

impl ScopeRows<'_> {
    /// Visits the rows, and returns whether they were all of them.
    fn for_each(&self, visit: &mut (dyn FnMut(&Row) + Send)) -> Option<bool> {
        let files = data_files(&self.located, self.folder).ok()?;
        let side = Side::of(&files, self.split.as_ref()).ok()?;
        let mut visitor = Visitor { visit, rows: 0 };
        for file in &files {
            feed(&file.data, &file.path, Extent::All, side.as_ref(), &mut visitor).ok()?;
        }
        Some(!visitor.full())
    }
}

/// A sink that shows the first [`MAX_ROWS`] rows to a function.
struct Visitor<'a> {
    visit: &'a mut (dyn FnMut(&Row) + Send),
    rows: usize,
}

impl Sink for Visitor<'_> {
    fn full(&self) -> bool {
        self.rows >= MAX_ROWS
    }

    fn take(&mut self, row: Row, _: Option<(u64, &str)>) {
        (self.visit)(&row);
        self.rows += 1;
    }
}
