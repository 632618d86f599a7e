//! Expressions over sharded values: operations on texts run on the holders, and what needs all tokens at once gathers them.

use rlhf_graph::{ExprRef, Op};
use tch::{Device, Kind, Tensor};

use super::Evaluation;
use super::tape::{self, Tape};
use crate::fault::Result;
use crate::value::{Data, Shapes, Value, align, ragged_of, row_index};

impl Evaluation<'_> {
    /// The value of an expression, if an operand has sharded texts. Collective.
    pub(super) fn on_sharded(&mut self, e: ExprRef) -> Result<Value> {
        let (expr, mut holders) = (self.graph.expr(e), None);
        // Elements per token stay with their tokens, and have no holders of their own: also in a group of one.
        let tokens = expr.ty.axes.last().and_then(|axis| self.shapes.ragged(*axis));
        let is_elementwise = matches!(expr.op, Op::OnText(_) | Op::Binary(_) | Op::Select)
            && tokens.is_none_or(|tokens| tokens.responses.is_none());
        let mut replaced = vec![];
        for arg in &expr.args {
            let mut value = self.value(*arg).clone();
            if is_elementwise && value.sharded_items().is_some() {
                let Value { axes, data } = align(&value, &expr.ty.axes, &self.shapes)?;
                // The first such operand decides where the operation runs.
                if let Data::Sharded(own) = data
                    && *holders.get_or_insert_with(|| own.holders.clone()) == own.holders
                {
                    value = Value::new(axes, own.items);
                }
            }
            let local = value.gathered(&self.shapes)?;
            replaced.push((arg, self.memo[arg.0 as usize].replace(local)));
        }
        let result = self.one(e);
        for (arg, value) in replaced.into_iter().rev() {
            self.memo[arg.0 as usize] = value;
        }
        match holders {
            Some(holders) => align(&result?, &expr.ty.axes, &self.shapes)?.of_holders(holders, &self.shapes),
            None => result,
        }
    }
}

/// Numbers over a sharded token axis with the tokens of all ranks, and the shapes in which that axis is whole. Collective.
pub(super) fn with_all_tokens(value: &Value, shapes: &Shapes, tape: Option<&Tape>) -> Result<(Value, Shapes)> {
    let mut whole = shapes.clone();
    let (Some(own), Some((axis, _))) = (shapes.sharded(&value.axes), ragged_of(&value.axes, shapes)) else {
        return Ok((value.clone(), whole));
    };
    let mut offsets = vec![0];
    for row in 0..own.rows() {
        offsets.push(offsets[row] + own.length(row));
    }
    let held = own.lengths().into_iter().zip(&offsets).map(|(length, start)| *start..start + length);
    let numbers = value.tensor()?;
    let mut sizes = numbers.size();
    sizes.splice(sizes.len() - 1.., [offsets[own.rows()] as i64]);
    let zeros = Tensor::f_zeros(sizes, (Kind::Double, Device::Cpu))?;
    let among_zeros = zeros.f_index_copy(-1, &row_index(held, Device::Cpu), &numbers)?;
    whole.set_ragged(axis, own.parents.clone(), offsets);
    let all = tape::all_reduce(&among_zeros, shapes, tape);
    Ok((Value::num(value.axes.clone(), &all), whole))
}
