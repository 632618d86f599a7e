//! A failure at one element of a batch, and how messages describe its location and operands.

use rlhf_base::secrets;
use rlhf_graph::display::{abridged, number};
use rlhf_graph::show::formula;
use rlhf_graph::{AxisId, ExprRef, Graph, Op};

use crate::expr::Element;
use crate::fault::Fault;
use crate::frame::{BatchRows, Frame};

/// Characters of a formula in a message.
const FORMULA_CHARS: usize = 60;

/// A fault with the row that caused it.
pub struct Failure {
    pub fault: Fault,
    /// The row axis, and the position in the frame.
    pub row: Option<(AxisId, usize)>,
    /// The index along each other axis.
    pub within_row: Vec<(AxisId, usize)>,
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        Failure { fault, row: None, within_row: vec![] }
    }
}

/// The place of an element in an iteration.
pub(super) struct Place {
    /// ` at token 3 of response 2 of row 17`, counted from 1, with the row of the dataset; empty for a scalar.
    pub phrase: String,
    row: Option<(AxisId, usize)>,
    within_row: Vec<(AxisId, usize)>,
}

impl Place {
    /// Locates an element. If it belongs to a minibatch, `minibatch` maps its rows to positions in the frame.
    pub fn of(element: &Element, graph: &Graph, frame: &Frame, minibatch: Option<&BatchRows>) -> Place {
        let mut parts = vec![];
        let mut row = None;
        let mut within_row = vec![];
        for (axis, index) in element.indices() {
            let origin = graph.origin(axis);
            match frame.rows.get(&origin).zip(element.index_in_origin(graph, (axis, index))) {
                Some((data_rows, position)) => {
                    let position = minibatch.and_then(|rows| rows.get(&origin)).map_or(position, |rows| rows[position]);
                    row = Some((origin, position));
                    parts.push(format!("row {}", data_rows[position] + 1));
                }
                None => {
                    within_row.push((axis, index));
                    parts.push(format!("{} {}", noun(graph, axis), index + 1));
                }
            }
        }

        let phrase = if parts.is_empty() { String::new() } else { format!(" at {}", parts.join(" of ")) };
        Place { phrase, row, within_row }
    }

    pub fn failure(self, fault: Fault) -> Failure {
        Failure { fault, row: self.row, within_row: self.within_row }
    }
}

fn noun(graph: &Graph, axis: AxisId) -> String {
    if graph.rollouts.iter().any(|rollout| rollout.tokens == graph.origin(axis)) {
        "token".into()
    } else if graph.rollouts.iter().any(|rollout| rollout.group == Some(axis)) {
        "response".into()
    } else {
        format!("`{}`", graph.axis(axis).name)
    }
}

/// An expression in backticks.
pub(super) fn quoted(graph: &Graph, expr: ExprRef) -> String {
    format!("`{}`", abridged(&secrets::mask(&formula(graph, expr)), FORMULA_CHARS))
}

/// ``, where `a` is 1 and `b` is 0``; empty if all operands are literals.
pub(super) fn where_operands_are(graph: &Graph, operands: &[(ExprRef, f64)]) -> String {
    let computed = operands.iter().filter(|(expr, _)| !matches!(graph.expr(*expr).op, Op::Number(_)));
    let clauses = Vec::from_iter(computed.map(|(expr, value)| {
        let value = if value.is_finite() { number::metric(*value) } else { value.to_string() };
        format!("{} is {value}", quoted(graph, *expr))
    }));
    if clauses.is_empty() { String::new() } else { format!(", where {}", clauses.join(" and ")) }
}
