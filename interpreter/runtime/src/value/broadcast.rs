//! The storage layout of values, and broadcasting by axis name.
//!
//! A tensor in *storage form* has one dimension per dense axis. A ragged axis and its parent axes share one last
//! dimension of packed tokens. So a value over `[B, G]` has the sizes `[B, G]`, and one over `[B, G, T]`, with `T`
//! ragged over `B` and `G`, has the size `[tokens]`.

use std::sync::Arc;

use rlhf_graph::AxisId;
use tch::Tensor;

use super::shapes::arange;
use super::{Data, Ragged, Shapes, Value};
use crate::fault::{Fault, Result};

/// The ragged axis that ends `axes`, if one does.
pub(crate) fn ragged_of<'s>(axes: &[AxisId], shapes: &'s Shapes) -> Option<(AxisId, &'s Arc<Ragged>)> {
    let last = *axes.last()?;
    shapes.ragged(last).map(|r| (last, r))
}

/// The axes that have a dimension of their own, without the tokens of a ragged axis.
pub(crate) fn dims(axes: &[AxisId], shapes: &Shapes) -> Vec<AxisId> {
    match ragged_of(axes, shapes) {
        None => axes.to_vec(),
        Some((_, ragged)) => axes[..axes.len() - 1].iter().filter(|a| !ragged.parents.contains(a)).copied().collect(),
    }
}

/// The sizes of the storage of a value over `axes`.
pub fn storage(axes: &[AxisId], shapes: &Shapes) -> Result<Vec<i64>> {
    let mut sizes = dims(axes, shapes).into_iter().map(|a| Ok(shapes.length(a)? as i64)).collect::<Result<Vec<_>>>()?;
    if let Some((_, ragged)) = ragged_of(axes, shapes) {
        sizes.push(ragged.tokens() as i64);
    }
    Ok(sizes)
}

/// The number of elements of a value over `axes`.
pub fn numel(axes: &[AxisId], shapes: &Shapes) -> Result<usize> {
    Ok(storage(axes, shapes)?.iter().product::<i64>() as usize)
}

/// The index in storage order of each element of a value over `axes`: i64, in storage form.
pub(crate) fn flat_indices(axes: &[AxisId], shapes: &Shapes) -> Result<Tensor> {
    Ok(arange(numel(axes, shapes)?)?.f_reshape(storage(axes, shapes)?)?)
}

/// Broadcasts or permutes a value to `axes`, in full storage form.
pub fn align(value: &Value, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let sizes = storage(axes, shapes)?;
    let expand = |tensor: &Tensor| -> Result<Tensor> {
        let tensor = align_tensor(tensor, &value.axes, axes, shapes)?;
        Ok(tensor.f_expand(&sizes, false)?)
    };

    let data = match &value.data {
        Data::Num(tensor) => Data::Num(expand(tensor)?),
        Data::Bool(tensor) => Data::Bool(expand(tensor)?),
        other if value.axes == axes => other.clone(),
        other => other.take(&expand(&flat_indices(&value.axes, shapes)?)?)?,
    };
    Ok(Value::new(axes.to_vec(), data))
}

/// Reshapes a tensor over `from` so that libtorch broadcasts it over `to`: missing axes have
/// size 1.
pub(crate) fn align_tensor(tensor: &Tensor, from: &[AxisId], to: &[AxisId], shapes: &Shapes) -> Result<Tensor> {
    if from == to {
        return Ok(tensor.shallow_clone());
    }
    if from.is_empty() {
        return Ok(tensor.f_reshape(vec![1i64; storage(to, shapes)?.len()])?);
    }

    let to_dims = dims(to, shapes);
    match (ragged_of(from, shapes), ragged_of(to, shapes)) {
        (None, None) => arrange_dims(tensor, from, to, 0),
        (Some((a, _)), Some((b, _))) if a == b => arrange_dims(tensor, &dims(from, shapes), &to_dims, 1),
        (None, Some((_, ragged))) => {
            let (parents, dense): (Vec<_>, Vec<_>) = from.iter().partition(|a| ragged.parents.contains(a));
            if parents.is_empty() {
                return arrange_dims(&tensor.f_unsqueeze(-1)?, &dense, &to_dims, 1);
            }

            // [dense…, every parent…] → [dense…, rows] → [dense…, tokens]
            let mut order = dense.clone();
            order.extend(&ragged.parents);
            let rows = arrange_dims(tensor, from, &order, 0)?.f_expand(storage(&order, shapes)?, false)?;
            let mut flat_sizes = storage(&dense, shapes)?;
            flat_sizes.push(ragged.rows() as i64);
            let tokens = rows.f_reshape(&flat_sizes)?.f_index_select(-1, &ragged.row_of()?)?;
            arrange_dims(&tokens, &dense, &to_dims, 1)
        }
        _ => Err(Fault::new("two ragged axes cannot be combined element by element")),
    }
}

/// Moves the dimensions of `from` to where `to` has them, with size 1 for those that are missing.
/// The last `tail` dimensions stay last.
fn arrange_dims(tensor: &Tensor, from: &[AxisId], to: &[AxisId], tail: usize) -> Result<Tensor> {
    let source_dim = |a: &AxisId| from.iter().position(|b| a == b);
    if let Some(missing) = from.iter().find(|a| !to.contains(a)) {
        return Err(Fault::internal(format!(
            "axis {} is missing from the result of an element-wise operation",
            missing.0
        )));
    }

    let mut order: Vec<i64> = to.iter().filter_map(source_dim).map(|i| i as i64).collect();
    order.extend((0..tail).map(|i| (from.len() + i) as i64));
    let tensor = tensor.f_permute(&order)?;

    let permuted_sizes = tensor.size();
    let mut permuted_sizes = permuted_sizes.iter();
    let mut sizes = Vec::with_capacity(to.len() + tail);
    for axis in to {
        let size = source_dim(axis).and_then(|_| permuted_sizes.next());
        sizes.push(size.copied().unwrap_or(1));
    }
    sizes.extend(permuted_sizes);
    // A view: only dimensions of size 1 are added.
    Ok(tensor.f_reshape(&sizes)?)
}
