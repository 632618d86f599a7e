//! D335: labels whose weighted counts are out of balance for KTO (Ethayarajh et al., 2024, arXiv:2402.01306, section 4.2).

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::display::number::number;
use rlhf_graph::{Data, Elem, Graph, Scope};

use super::SeenRows;
use crate::Row;

/// The params that weigh the labels true and false.
const WEIGHTS: [&str; 2] = ["desirable_weight", "undesirable_weight"];
const MAX_RATIO: f64 = 4.0 / 3.0;

/// The labels of the training rows.
pub(super) struct LabelBalance<'a> {
    index: usize,
    data: &'a Data,
    column: &'a str,
    pub weights: [f64; 2],
    labels: Vec<Option<bool>>,
}

impl<'a> LabelBalance<'a> {
    /// `None` for a program without labels or without their weights.
    pub fn new(graph: &'a Graph) -> Option<Self> {
        let (id, ..) = graph.loads(Scope::Step).next()?;
        let index = id.0 as usize;
        let data = &graph.data[index];
        let column = &data.columns.iter().find(|column| column.name == "label" && column.elem == Elem::Bool)?.source;

        let [desirable, undesirable] =
            WEIGHTS.map(|name| graph.params.iter().find(|param| param.name == name)?.value.number());
        Some(LabelBalance { index, data, column, weights: [desirable?, undesirable?], labels: vec![] })
    }

    pub fn observe(&mut self, data: usize, row: &Row) {
        if data == self.index {
            self.labels.push(row.object.get(self.column).and_then(|cell| cell.as_bool()));
        }
    }

    pub fn warning(&self, seen: &[SeenRows]) -> Option<Diagnostic> {
        let seen = &seen[self.index];
        let used = self.labels.iter().enumerate().filter(|(row, _)| seen.keeps(*row));
        let counts = [true, false].map(|wanted| used.clone().filter(|(_, label)| **label == Some(wanted)).count());
        let totals = [0, 1].map(|side| counts[side] as f64 * self.weights[side]);
        let lighter = usize::from(totals[1] < totals[0]);
        let heavier_total = totals[1 - lighter];
        // The first rows of a sorted file have one label.
        if !seen.is_complete || heavier_total <= MAX_RATIO * totals[lighter] {
            return None;
        }

        let message = format!(
            "`{}` has {} desirable and {} undesirable rows, and their weights do not balance them",
            self.data.path, counts[0], counts[1]
        );
        let help = match counts[lighter] {
            0 => "add rows with the other label".into(),
            rows => format!("`{}={}` does", WEIGHTS[lighter], number(heavier_total / rows as f64)),
        };
        Some(Diagnostic::warning(Code::UnbalancedLabels, self.data.path_span, message).help(help))
    }
}
