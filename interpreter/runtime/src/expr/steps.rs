//! Values per reasoning step: ragged or one row per step, and broadcast to the steps' tokens.

use rlhf_graph::AxisId;
use tch::{Kind, Tensor};

use crate::fault::{Fault, Result};
use crate::value::{Shapes, Value, align, ragged_of};

/// Converts between the ragged form and one row per step, which have the same storage.
pub(super) fn regroup(x: &Value, steps: AxisId, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let parents = &shapes.ragged(steps).ok_or_else(steps_not_split)?.parents;
    let data =
        if axes.contains(&steps) { x.data.clone() } else { align(x, &[&parents[..], &[steps]].concat(), shapes)?.data };
    Ok(Value::new(axes.to_vec(), data))
}

/// Gives each token the value of its reasoning step. `x` has one element per step, and `step` has for each token the
/// index of its step within the response.
pub(super) fn at_tokens(x: &Value, step: &Value, shapes: &Shapes) -> Result<Value> {
    let ((_, steps), (_, tokens)) =
        ragged_of(&x.axes, shapes).zip(ragged_of(&step.axes, shapes)).ok_or_else(steps_not_split)?;

    let first_steps: Vec<i64> = steps.offsets.iter().map(|offset| *offset as i64).collect();
    let first_steps = Tensor::f_from_slice(&first_steps)?.f_index_select(0, &tokens.row_of()?)?;
    let index = first_steps.f_add(&step.tensor()?.f_to_kind(Kind::Int64)?)?;
    Ok(Value::new(step.axes.clone(), x.data.take(&index)?))
}

fn steps_not_split() -> Fault {
    Fault::internal("steps are read before they are split")
}
