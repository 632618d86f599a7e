//! Expressions over sharded values: operations on texts run on the holders, and those that need all tokens gather them.
//!
//! The *holder* of a text is the one rank that has it.

use rlhf_graph::{ExprRef, Op};
use tch::{Device, Kind, Tensor};

use super::Evaluation;
use super::tape::{self, Tape};
use crate::fault::Result;
use crate::value::{Data, Shapes, Value, align, ragged_of, row_index};

impl Evaluation<'_> {
    /// Evaluates an operation of which an operand has sharded texts. Collective.
    ///
    /// An element-wise operation runs where the texts are: the first sharded operand decides which rank computes each
    /// element, and operands with other holders are gathered. For any other operation, all texts are gathered on all
    /// ranks.
    pub(super) fn eval_on_holders(&mut self, id: ExprRef) -> Result<Value> {
        let expr = self.graph.expr(id);
        let mut holders = None;
        // A result with one element per token is sharded along its token axis, and has no list of holders. So it does
        // not count as element-wise here, even in a group of one rank.
        let tokens = expr.ty.axes.last().and_then(|axis| self.shapes.ragged(*axis));
        let is_elementwise = matches!(expr.op, Op::OnText(_) | Op::Binary(_) | Op::Select)
            && tokens.is_none_or(|tokens| tokens.responses.is_none());

        // `eval_op` reads its operands from the memo. Put their local forms there, and restore the originals
        // afterwards.
        let mut replaced = vec![];
        for arg in &expr.args {
            let mut value = self.value(*arg).clone();
            if is_elementwise && value.sharded_items().is_some() {
                let Value { axes, data } = align(&value, &expr.ty.axes, &self.shapes)?;
                if let Data::Sharded(sharded) = data {
                    let first_holders = holders.get_or_insert_with(|| sharded.holders.clone());
                    if *first_holders == sharded.holders {
                        value = Value::new(axes, sharded.items);
                    }
                }
            }
            let local = value.gathered(&self.shapes)?;
            replaced.push((arg, self.memo[arg.0 as usize].replace(local)));
        }

        let result = self.eval_op(id);
        for (arg, value) in replaced.into_iter().rev() {
            self.memo[arg.0 as usize] = value;
        }

        match holders {
            Some(holders) => align(&result?, &expr.ty.axes, &self.shapes)?.of_holders(holders, &self.shapes),
            None => result,
        }
    }
}

/// All-gathers numbers over a sharded token axis. Also returns the shapes in which that axis is whole. Collective.
pub(super) fn with_all_tokens(value: &Value, shapes: &Shapes, tape: Option<&Tape>) -> Result<(Value, Shapes)> {
    let mut gathered_shapes = shapes.clone();
    let (Some(ragged), Some((axis, _))) = (shapes.sharded(&value.axes), ragged_of(&value.axes, shapes)) else {
        return Ok((value.clone(), gathered_shapes));
    };

    let mut offsets = vec![0];
    for row in 0..ragged.rows() {
        offsets.push(offsets[row] + ragged.length(row));
    }

    // Each rank scatters its tokens into zeros, so the sum over ranks is an all-gather that has a gradient.
    let held = ragged.lengths().into_iter().zip(&offsets).map(|(length, start)| *start..start + length);
    let numbers = value.tensor()?;
    let mut sizes = numbers.size();
    sizes.splice(sizes.len() - 1.., [offsets[ragged.rows()] as i64]);
    let zeros = Tensor::f_zeros(sizes, (Kind::Double, Device::Cpu))?;
    let scattered = zeros.f_index_copy(-1, &row_index(held, Device::Cpu), &numbers)?;

    gathered_shapes.set_ragged(axis, ragged.parents.clone(), offsets);
    let gathered = tape::all_reduce(&scattered, shapes, tape);
    Ok((Value::num(value.axes.clone(), &gathered), gathered_shapes))
}
