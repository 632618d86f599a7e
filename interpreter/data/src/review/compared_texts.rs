//! D336: a column is compared with a text that no row has, so the condition never chooses anything.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_base::{files, secrets};
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::display::abridged;
use rlhf_graph::source::Span;
use rlhf_graph::{Binary, Column, Data, DataId, Expr, ExprRef, Graph, NodeKind, Op};
use rlhf_text::as_text;

use super::SeenRows;
use crate::Row;

/// Distinct cells of a column that are kept, to find one that resembles the text.
const MAX_KEPT_CELLS: usize = 256;
/// Distinct cells that a message lists.
const MAX_SHOWN_CELLS: usize = 6;
const MAX_CELL_CHARS: usize = 60;

/// The comparisons of a column with one text. The step and the evaluations may make them on different datasets, and it is
/// enough that one of these has the text.
pub(super) struct ComparedText<'a> {
    data: &'a [Data],
    name: &'a str,
    text: &'a str,
    span: Span,
    /// The column's name in the file, by the index of each dataset.
    sources: BTreeMap<usize, &'a str>,
    is_found: bool,
    cells: BTreeSet<String>,
}

impl<'a> ComparedText<'a> {
    /// The comparisons of a program. One with the empty text guards against a gap in the rows, so it need never hold.
    pub fn all(graph: &'a Graph) -> Vec<ComparedText<'a>> {
        let mut found = BTreeMap::new();
        for Expr { op, args, span, .. } in &graph.exprs {
            let (Op::Binary(Binary::Eq | Binary::Ne), &[left, right]) = (op, &args[..]) else { continue };
            for (cell, constant) in [(left, right), (right, left)] {
                let Op::Text(text) = &graph.expr(constant).op else { continue };
                let Some((data, column)) = column_of(graph, cell).filter(|_| !text.is_empty()) else { continue };

                let compared = found.entry((&column.name, text)).or_insert_with(|| ComparedText {
                    data: &graph.data,
                    name: &column.name,
                    text,
                    span: *span,
                    sources: BTreeMap::new(),
                    is_found: false,
                    cells: BTreeSet::new(),
                });
                compared.sources.insert(data.0 as usize, &column.source);
            }
        }
        found.into_values().collect()
    }

    /// The text and the columns, on which the warning depends.
    pub fn key(&self) -> String {
        format!("{:?}", (self.text, &self.sources))
    }

    pub fn observe(&mut self, data: usize, row: &Row) {
        let source = self.sources.get(&data).filter(|_| !self.is_found);
        let Some(cell) = source.and_then(|source| as_text::text(row.object.get(*source)?)) else { return };
        self.is_found = cell == self.text;
        if self.cells.len() < MAX_KEPT_CELLS {
            self.cells.insert(abridged(&cell, MAX_CELL_CHARS));
        }
    }

    pub fn warning(&self, seen: &[SeenRows]) -> Option<Diagnostic> {
        let is_complete = self.sources.keys().all(|data| seen[*data].is_complete);
        let similar = files::alike(self.text, self.cells.iter().map(String::as_str));
        // The first rows of a sorted file have only some of its values, so they can show no more than a typo.
        if self.is_found || (!is_complete && similar.is_none()) {
            return None;
        }

        let paths = BTreeSet::from_iter(self.sources.keys().map(|data| format!("`{}`", self.data[*data].path)));
        let rows = if is_complete { "no row" } else { "none of the first rows" };
        let message = format!(
            "`{}` is compared with {}, which {rows} of {} has",
            self.name,
            quoted(&abridged(self.text, MAX_CELL_CHARS)),
            Vec::from_iter(paths).join(" or ")
        );

        let shown = Vec::from_iter(self.cells.iter().take(MAX_SHOWN_CELLS).map(|cell| quoted(cell))).join(", ");
        let help = match (similar, self.cells.len()) {
            (Some(similar), _) => format!("the most similar value is {}", quoted(similar)),
            (None, 0) => "the column is empty in these rows".into(),
            (None, ..=MAX_SHOWN_CELLS) => format!("its values are {shown}"),
            (None, _) => format!("its values include {shown}"),
        };
        Some(Diagnostic::warning(Code::UnmatchedText, self.span, message).help(help))
    }
}

/// The column of a file that an expression is, also under another name or in a subset of the rows.
fn column_of(graph: &Graph, mut id: ExprRef) -> Option<(DataId, &Column)> {
    let value = loop {
        let expr = graph.expr(id);
        id = match (&expr.op, graph.definition(id)) {
            (Op::Restrict(_), _) => expr.args[0],
            (_, Some(definition)) => definition,
            (Op::Value(value), None) => break *value,
            _ => return None,
        };
    };

    graph.kinds().find_map(|kind| {
        let NodeKind::Load { data, columns, .. } = kind else { return None };
        let (column, _) = columns.iter().find(|(_, loaded)| *loaded == value && graph.pool(*data).is_none())?;
        Some((*data, &graph.data[data.0 as usize].columns[*column]))
    })
}

fn quoted(text: &str) -> String {
    format!("{:?}", secrets::mask(text))
}
