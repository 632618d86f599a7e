//! Concatenation of values along an axis of rows.

use rlhf_graph::Elem;
use tch::Tensor;

use super::{Data, Shapes, Value, flat_indices, ragged_of};
use crate::fault::Result;

/// Joins values with the same axes, each with its shapes, along the axis at this position. Texts must not be sharded.
pub fn concat(parts: &[(Value, &Shapes)], position: usize, elem: Elem) -> Result<Value> {
    let (first, shapes) = &parts[0];
    let axes = first.axes.clone();
    // Rows are the outermost parent of a ragged axis, whose storage is the last dimension.
    let dim = if ragged_of(&axes, shapes).is_some() { -1 } else { position as i64 };

    if let Data::Num(_) | Data::Bool(_) = first.data {
        let joined = Tensor::f_cat(&parts.iter().map(|(part, _)| part.tensor()).collect::<Result<Vec<_>>>()?, dim)?;
        return Ok(if matches!(first.data, Data::Bool(_)) {
            Value::bool(axes, &joined)
        } else {
            Value::num(axes, &joined)
        });
    }

    // Other elements are appended, then reordered by concatenating their indices as tensors.
    let mut scalars = vec![];
    let mut indices = vec![];
    for (part, shapes) in parts {
        indices.push(flat_indices(&axes, shapes)? + scalars.len() as i64);
        scalars.extend(part.scalars()?);
    }
    let joined = Value::from_scalars(axes, elem, scalars, shapes)?;
    Ok(Value::new(joined.axes, joined.data.take(&Tensor::f_cat(&indices, dim)?)?))
}
