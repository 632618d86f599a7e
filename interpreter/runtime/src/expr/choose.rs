//! Selections along an axis: `pick`, `top` (top-k) and the rows of a subset.
//!
//! All three are a gather: each element of the result has an index into the operand, so gradients flow
//! back to the selected elements. Texts are gathered by the same indices. A token axis that is ragged over the
//! selection's axis is replaced by one with the lengths of the selected responses.
//!
//! A subset, called `part` here and in [`Shapes`], is an axis that holds some positions of another axis, such as `D` in
//! `rows D = B where …`.

use std::cmp::Ordering;

use rlhf_graph::{AxisId, AxisSize, ExprRef, Graph, Op, Selection};
use tch::{Kind, Tensor};

use super::{Env, Evaluation, eval};
use crate::fault::{Fault, Result};
use crate::value::{
    Data, Shapes, Value, align, align_tensor, arange, dims, flat_indices, ragged_of, storage, to_bools, to_f64s,
    to_i64s,
};

/// Gather indices along one axis.
struct GatherIndex {
    axis: AxisId,
    /// Positions along `axis`, over the selection's new axis, if it has one, and any others.
    positions: Value,
}

impl Evaluation<'_> {
    /// The value of a selection; its new axes are in the evaluation's shapes afterwards.
    pub(super) fn eval_selection(&mut self, id: ExprRef) -> Result<Value> {
        let expr = self.graph.expr(id);
        let [x, by] = expr.args.as_slice() else {
            return Err(super::missing_operand(1));
        };
        let x = self.value(*x).clone();
        let by = self.value(*by).clone();

        let index = match expr.op {
            Op::Pick(axis) => pick_index(self.graph, axis, by, &self.shapes)?,
            // The positions that this `top` keeps have been chosen earlier, and are stored as a subset.
            Op::Top { into, .. } if self.shapes.part(into).is_some() => subset_rows(into, &self.shapes)?,
            Op::Top { axis, into } => top_k(self.graph, (axis, into), &by, &self.shapes)?,
            Op::Restrict(part) => {
                let parent = self.graph.axis(part).of.unwrap_or(part);
                if self.shapes.part(part).is_none() {
                    self.shapes.set_part(part, parent, kept(self.graph, part, &by)?);
                }
                subset_rows(part, &self.shapes)?
            }
            _ => return Err(Fault::internal("the operation is not a selection")),
        };
        gather(self.graph, &x, &index, &expr.ty.axes, &mut self.shapes)
    }
}

/// The indices of the responses that a selection keeps. The whole rollout is over `source_axes`, the result over `axes`.
pub fn responses(
    graph: &Graph,
    by: &Selection,
    source_axes: &[AxisId],
    axes: &[AxisId],
    env: &mut Env,
) -> Result<Vec<usize>> {
    let index = match *by {
        Selection::Prompt { .. } | Selection::Steps { .. } | Selection::Pooled(_) | Selection::Latest(_) => {
            return Err(Fault::internal("the selection does not choose among responses"));
        }
        Selection::Pick { axis, index } => pick_index(graph, axis, eval(graph, index, env)?, &env.shapes)?,
        Selection::Top { axis, by, into } => {
            let by = eval(graph, by, env)?;
            if by.axes == [axis] {
                env.shapes.set_part(into, axis, largest(graph, (axis, into), &by, &env.shapes)?);
            }
            top_k(graph, (axis, into), &by, &env.shapes)?
        }
    };

    // Number all responses, and apply the selection to those numbers.
    let response_indices = Value::num(source_axes.to_vec(), &flat_indices(source_axes, &env.shapes)?);
    let chosen = gather(graph, &response_indices, &index, axes, &mut env.shapes)?;
    Ok(chosen.numbers()?.into_iter().map(|i| i as usize).collect())
}

/// The positions at which a subset's condition holds, no more than its limit.
pub(super) fn kept(graph: &Graph, part: AxisId, condition: &Value) -> Result<Vec<usize>> {
    let limit = match graph.axis(part).size {
        AxisSize::Subset(Some(limit)) => limit,
        _ => usize::MAX,
    };
    let holds = to_bools(condition.flags()?)?.into_iter().enumerate();
    Ok(holds.filter_map(|(i, holds)| holds.then_some(i)).take(limit).collect())
}

/// The positions that `top` keeps, where `by` has one number per position of the axis.
pub(super) fn largest(graph: &Graph, axes: (AxisId, AxisId), by: &Value, shapes: &Shapes) -> Result<Vec<usize>> {
    let positions = top_k(graph, axes, by, shapes)?.positions.numbers()?;
    Ok(positions.into_iter().map(|i| i as usize).collect())
}

fn subset_rows(part: AxisId, shapes: &Shapes) -> Result<GatherIndex> {
    let subset =
        shapes.part(part).ok_or_else(|| Fault::internal(format!("the rows of axis {} are not known yet", part.0)))?;
    let kept: Vec<f64> = subset.kept.iter().map(|row| *row as f64).collect();
    Ok(GatherIndex { axis: subset.of, positions: Value::num(vec![part], &Tensor::f_from_slice(&kept)?) })
}

fn pick_index(graph: &Graph, axis: AxisId, positions: Value, shapes: &Shapes) -> Result<GatherIndex> {
    let name = &graph.axis(axis).name;
    let length = shapes.length(axis)?;
    for position in positions.numbers()? {
        if !(position >= 0.0 && position < length as f64 && position.fract() == 0.0) {
            return Err(Fault::new(format!(
                "`pick` along `{name}` at {position}, which is not one of 0 to {}",
                length as i64 - 1
            )));
        }
    }
    Ok(GatherIndex { axis, positions })
}

/// The positions along `axis` with the largest `by`, as many as the axis `into` is long. The largest comes first, equal
/// values keep their order, and the value `none` (NaN) comes last.
fn top_k(graph: &Graph, (axis, into): (AxisId, AxisId), by: &Value, shapes: &Shapes) -> Result<GatherIndex> {
    let mut axes: Vec<AxisId> = by.axes.iter().copied().filter(|a| *a != axis).collect();
    let length = shapes.length(axis)?;
    let count = shapes.length(into)?;
    if count > length {
        let name = &graph.axis(axis).name;
        return Err(Fault::new(format!("the {count} best of {length} along `{name}`")));
    }

    let mut order = axes.clone();
    order.push(axis);
    let numbers = to_f64s(&align(by, &order, shapes)?.tensor()?)?;

    let mut positions = Vec::with_capacity(numbers.len() / length.max(1) * count);
    for row in numbers.chunks(length.max(1)) {
        let mut indices: Vec<usize> = (0..row.len()).collect();
        let sort_key = |i: usize| {
            if row[i].is_nan() { (1, 0.0) } else { (0, -row[i]) }
        };
        indices.sort_by(|a, b| sort_key(*a).partial_cmp(&sort_key(*b)).unwrap_or(Ordering::Equal));
        positions.extend(indices[..count].iter().map(|i| *i as f64));
    }

    axes.push(into);
    Ok(GatherIndex { axis, positions: Value::from_f64(axes, &positions, shapes)? })
}

/// Gathers the selected elements of `x`, over `axes`.
fn gather(graph: &Graph, x: &Value, index: &GatherIndex, axes: &[AxisId], shapes: &mut Shapes) -> Result<Value> {
    let Some(ragged) = ragged_of(&x.axes, shapes).map(|(_, ragged)| ragged.clone()) else {
        let positions = source_indices(&x.axes, index, axes, shapes)?;
        return Ok(Value::new(axes.to_vec(), x.data.take(&positions)?));
    };

    let dense_axes = dims(&x.axes, shapes);
    let selects_rows = ragged.parents.contains(&index.axis) && !dense_axes.contains(&index.axis);
    let (true, Some(&tokens)) = (selects_rows, axes.last()) else {
        return Err(Fault::new("a selection along an axis beside a ragged one"));
    };

    // Source row of each result row, then source position of each token.
    let parents = graph.axis(tokens).parents.clone();
    let rows = to_i64s(&source_indices(&ragged.parents, index, &parents, shapes)?)?;
    let (selected, indices) = ragged.select(parents.clone(), &rows)?;

    let sources = flat_indices(&x.axes, shapes)?.f_index_select(-1, &indices)?;
    let gathered = Value::new([&dense_axes[..], &parents, &[tokens]].concat(), x.data.take(&sources)?);
    shapes.insert_ragged(tokens, selected);
    align(&gathered, axes, shapes)
}

/// Flat indices into a value over `source_axes`, one per element of the result over `axes`; no
/// axis is ragged.
fn source_indices(source_axes: &[AxisId], index: &GatherIndex, axes: &[AxisId], shapes: &Shapes) -> Result<Tensor> {
    let sizes = storage(source_axes, shapes)?;
    let mut flat_index = Tensor::f_zeros(storage(axes, shapes)?, (Kind::Int64, tch::Device::Cpu))?;
    let mut stride = 1;
    for (axis, size) in source_axes.iter().zip(&sizes).rev() {
        let coordinate = if *axis == index.axis {
            let Data::Num(positions) = &index.positions.data else {
                let kind = index.positions.data.kind();
                return Err(Fault::internal(format!("expected a number as an index, found {kind}")));
            };
            align_tensor(&positions.f_to_kind(Kind::Int64)?, &index.positions.axes, axes, shapes)?
        } else {
            align_tensor(&arange(*size as usize)?, &[*axis], axes, shapes)?
        };
        flat_index = flat_index.f_add(&coordinate.f_mul_scalar(stride)?)?;
        stride *= size;
    }
    Ok(flat_index)
}
