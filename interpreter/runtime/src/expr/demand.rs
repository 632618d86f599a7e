//! Row-level liveness: the rows of the step at which an expression reads each value.
//!
//! A loss over `rows D = B where …` reads values over `B` at the rows of `D` alone, however late in the
//! loss the restriction stands. Rows that are never read need no forward pass.

use std::collections::HashMap;

use rlhf_graph::{AxisId, ExprRef, Graph, Op, Type, ValueId};

use crate::fault::Result;
use crate::value::Shapes;

/// A mask of the rows read, for each value that has the row axis or a subset of it.
pub type Demand = HashMap<ValueId, Vec<bool>>;

/// The masks over `rows` of all values that `roots` read. Subsets must be known by now.
pub fn demand(graph: &Graph, roots: &[ExprRef], rows: AxisId, shapes: &Shapes) -> Result<Demand> {
    let masks = RowMasks { graph, rows, shapes, all_rows: vec![true; shapes.length(rows)?] };
    let len = roots.iter().map(|root| root.0 as usize + 1).max().unwrap_or(0);
    let mut needed: Vec<Option<Vec<bool>>> = vec![None; len];
    for root in roots {
        needed[root.0 as usize] = Some(masks.members(&graph.expr(*root).ty));
    }

    let mut by_value = Demand::new();
    // Operands precede their users, so a mask is complete when this reverse pass reaches it.
    for i in (0..len).rev() {
        let Some(demanded) = needed[i].take() else {
            continue;
        };
        let id = ExprRef(i as u32);
        if let Op::Value(value) = graph.expr(id).op
            && masks.row_axis(&graph.expr(id).ty).is_some()
        {
            union_into(by_value.entry(value).or_default(), &demanded);
        }
        for (arg, rows) in masks.operands(id, &demanded) {
            union_into(needed[arg.0 as usize].get_or_insert_default(), &rows);
        }
    }
    Ok(by_value)
}

fn union_into(mask: &mut Vec<bool>, more: &[bool]) {
    mask.resize(more.len(), false);
    mask.iter_mut().zip(more).for_each(|(a, b)| *a |= *b);
}

struct RowMasks<'a> {
    graph: &'a Graph,
    rows: AxisId,
    shapes: &'a Shapes,
    all_rows: Vec<bool>,
}

impl RowMasks<'_> {
    /// The operands of an expression, each with the rows at which it is read when the expression is read at `demanded`.
    fn operands(&self, id: ExprRef, demanded: &[bool]) -> Vec<(ExprRef, Vec<bool>)> {
        let expr = self.graph.expr(id);
        // Usually a row of the result depends only on the same row of each operand. A selection or a keyed reduction
        // along the row axis reads all rows, unless the selected rows are already known.
        let keeps_rows_apart = match expr.op {
            Op::Top { into, .. } if self.shapes.part(into).is_some() => true,
            Op::Pick(axis) | Op::Top { axis, .. } => self.graph.origin(axis) != self.rows,
            Op::Keyed { ref axes, .. } => axes.iter().all(|a| self.graph.origin(*a) != self.rows),
            _ => true,
        };
        let read_operands = match expr.op {
            // The condition has been read already.
            Op::Restrict(_) => 1,
            _ => expr.args.len(),
        };

        let row_by_row = keeps_rows_apart && self.row_axis(&expr.ty).is_some();
        let rows_of = |arg: &ExprRef| {
            let mut rows = self.members(&self.graph.expr(*arg).ty);
            if row_by_row && self.row_axis(&self.graph.expr(*arg).ty).is_some() {
                rows.iter_mut().zip(demanded).for_each(|(is_read, is_demanded)| *is_read &= *is_demanded);
            }
            (*arg, rows)
        };
        expr.args.iter().take(read_operands).map(rows_of).collect()
    }

    /// The type's axis that is the row axis or a subset of it.
    fn row_axis(&self, ty: &Type) -> Option<AxisId> {
        let of_rows = |a: &AxisId| self.graph.origin(*a) == self.rows;
        ty.axes.iter().copied().find(of_rows)
    }

    /// The rows that a value of this type has: all of them, or those of a subset.
    fn members(&self, ty: &Type) -> Vec<bool> {
        let positions = self
            .row_axis(ty)
            .filter(|axis| *axis != self.rows)
            .and_then(|axis| self.shapes.positions(axis, self.rows).ok());
        let Some(positions) = positions else {
            return self.all_rows.clone();
        };

        let mut rows = vec![false; self.all_rows.len()];
        for position in positions {
            rows[position] = true;
        }
        rows
    }
}
