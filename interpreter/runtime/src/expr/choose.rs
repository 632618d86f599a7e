//! Selections along an axis: `pick`, `top` (top-k) and the rows of a subset.
//!
//! All three are a gather: each element of the result has an index into the operand, so gradients flow
//! back to the selected elements. Texts are gathered by the same indices. A ragged axis over the
//! selection's axis becomes that of the selected responses, with their lengths.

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
    at: Value,
}

impl Evaluation<'_> {
    /// The value of a selection; its new axes are in the evaluation's shapes afterwards.
    pub(super) fn chosen(&mut self, e: ExprRef) -> Result<Value> {
        let expr = self.graph.expr(e);
        let [x, by] = expr.args.as_slice() else {
            return Err(super::missing_operand(1));
        };
        let (x, by) = (self.value(*x).clone(), self.value(*by).clone());
        let index = match expr.op {
            Op::Pick(axis) => picked(self.graph, axis, by, &self.shapes)?,
            Op::Top { into, .. } if self.shapes.part(into).is_some() => subset_rows(into, &self.shapes)?,
            Op::Top { axis, into } => top_k(self.graph, (axis, into), &by, &self.shapes)?,
            Op::Restrict(part) => {
                let of = self.graph.axis(part).of.unwrap_or(part);
                if self.shapes.part(part).is_none() {
                    self.shapes.set_part(part, of, kept(self.graph, part, &by)?);
                }
                subset_rows(part, &self.shapes)?
            }
            _ => return Err(Fault::internal("the operation is not a selection")),
        };
        gather(self.graph, &x, &index, &expr.ty.axes, &mut self.shapes)
    }
}

/// The responses that a selection keeps, over `axes`: positions among those of the whole rollout, whose
/// axes are `of`.
pub fn responses(graph: &Graph, by: &Selection, of: &[AxisId], axes: &[AxisId], env: &mut Env) -> Result<Vec<usize>> {
    let index = match *by {
        Selection::Prompt { .. } | Selection::Steps { .. } | Selection::Pooled(_) | Selection::Latest(_) => {
            return Err(Fault::internal("the selection does not choose among responses"));
        }
        Selection::Pick { axis, index } => picked(graph, axis, eval(graph, index, env)?, &env.shapes)?,
        Selection::Top { axis, by, into } => {
            let by = eval(graph, by, env)?;
            if by.axes == [axis] {
                env.shapes.set_part(into, axis, largest(graph, (axis, into), &by, &env.shapes)?);
            }
            top_k(graph, (axis, into), &by, &env.shapes)?
        }
    };
    let all = Value::num(of.to_vec(), &flat_indices(of, &env.shapes)?);
    let chosen = gather(graph, &all, &index, axes, &mut env.shapes)?;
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

/// The positions that `top` keeps of an axis with one number each.
pub(super) fn largest(graph: &Graph, axes: (AxisId, AxisId), by: &Value, shapes: &Shapes) -> Result<Vec<usize>> {
    let at = top_k(graph, axes, by, shapes)?.at.numbers()?;
    Ok(at.into_iter().map(|i| i as usize).collect())
}

fn subset_rows(part: AxisId, shapes: &Shapes) -> Result<GatherIndex> {
    let found =
        shapes.part(part).ok_or_else(|| Fault::internal(format!("the rows of axis {} are not known yet", part.0)))?;
    let kept: Vec<f64> = found.kept.iter().map(|r| *r as f64).collect();
    Ok(GatherIndex { axis: found.of, at: Value::num(vec![part], &Tensor::f_from_slice(&kept)?) })
}

fn picked(graph: &Graph, axis: AxisId, at: Value, shapes: &Shapes) -> Result<GatherIndex> {
    let (name, length) = (&graph.axis(axis).name, shapes.length(axis)?);
    for i in at.numbers()? {
        if !(i >= 0.0 && i < length as f64 && i.fract() == 0.0) {
            return Err(Fault::new(format!(
                "`pick` along `{name}` at {i}, which is not one of 0 to {}",
                length as i64 - 1
            )));
        }
    }
    Ok(GatherIndex { axis, at })
}

/// Top-k indices: largest first, stable among equals; none comes last.
fn top_k(graph: &Graph, (axis, into): (AxisId, AxisId), by: &Value, shapes: &Shapes) -> Result<GatherIndex> {
    let mut axes: Vec<AxisId> = by.axes.iter().copied().filter(|a| *a != axis).collect();
    let (length, count) = (shapes.length(axis)?, shapes.length(into)?);
    if count > length {
        let name = &graph.axis(axis).name;
        return Err(Fault::new(format!("the {count} best of {length} along `{name}`")));
    }
    let mut order = axes.clone();
    order.push(axis);
    let numbers = to_f64s(&align(by, &order, shapes)?.tensor()?)?;
    let mut at = Vec::with_capacity(numbers.len() / length.max(1) * count);
    for row in numbers.chunks(length.max(1)) {
        let mut indices: Vec<usize> = (0..row.len()).collect();
        let rank = |i: usize| {
            if row[i].is_nan() { (1, 0.0) } else { (0, -row[i]) }
        };
        indices.sort_by(|a, b| rank(*a).partial_cmp(&rank(*b)).unwrap_or(Ordering::Equal));
        at.extend(indices[..count].iter().map(|i| *i as f64));
    }
    axes.push(into);
    Ok(GatherIndex { axis, at: Value::from_f64(axes, &at, shapes)? })
}

/// Gathers the selected elements of `x`, over `axes`.
fn gather(graph: &Graph, x: &Value, index: &GatherIndex, axes: &[AxisId], shapes: &mut Shapes) -> Result<Value> {
    let Some(ragged) = ragged_of(&x.axes, shapes).map(|(_, ragged)| ragged.clone()) else {
        let positions = positions(&x.axes, index, axes, shapes)?;
        return Ok(Value::new(axes.to_vec(), x.data.take(&positions)?));
    };
    let own = dims(&x.axes, shapes);
    let (Some(tokens), true) =
        (axes.last().copied(), ragged.parents.contains(&index.axis) && !own.contains(&index.axis))
    else {
        return Err(Fault::new("a selection along an axis beside a ragged one"));
    };
    // Source row of each result row, then source position of each token.
    let parents = graph.axis(tokens).parents.clone();
    let rows = to_i64s(&positions(&ragged.parents, index, &parents, shapes)?)?;
    let (selected, indices) = ragged.select(parents.clone(), &rows)?;
    let all = flat_indices(&x.axes, shapes)?.f_index_select(-1, &indices)?;
    let found = Value::new([&own[..], &parents, &[tokens]].concat(), x.data.take(&all)?);
    shapes.insert_ragged(tokens, selected);
    align(&found, axes, shapes)
}

/// Flat indices into a value over `from`, one per element of the result over `axes`; no
/// axis is ragged.
fn positions(from: &[AxisId], index: &GatherIndex, axes: &[AxisId], shapes: &Shapes) -> Result<Tensor> {
    let sizes = storage(from, shapes)?;
    let mut total = Tensor::f_zeros(storage(axes, shapes)?, (Kind::Int64, tch::Device::Cpu))?;
    let mut stride = 1;
    for (axis, size) in from.iter().zip(&sizes).rev() {
        let along = if *axis == index.axis {
            let Data::Num(at) = &index.at.data else {
                let kind = index.at.data.kind();
                return Err(Fault::internal(format!("expected a number as an index, found {kind}")));
            };
            align_tensor(&at.f_to_kind(Kind::Int64)?, &index.at.axes, axes, shapes)?
        } else {
            align_tensor(&arange(*size as usize)?, &[*axis], axes, shapes)?
        };
        total = total.f_add(&along.f_mul_scalar(stride)?)?;
        stride *= size;
    }
    Ok(total)
}
