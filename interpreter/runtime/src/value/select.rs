//! Slicing all values by rows, for minibatches.

use std::collections::HashMap;
use std::hash::Hash;

use rlhf_graph::AxisId;
use tch::Tensor;

use super::broadcast::{dims, flat_indices, ragged_of};
use super::{Data, Ragged, Shapes, Value, storage, to_i64s};
use crate::fault::{Fault, Result};

/// Selects the `rows` of `axis`, in that order, from every value that has it or a subset of it; others
/// are unchanged. Ragged axes keep the selected sequences whole, and a subset keeps its selected rows.
pub fn restrict<K: Copy + Eq + Hash>(
    shapes: &Shapes,
    values: &HashMap<K, Value>,
    axis: AxisId,
    rows: &[usize],
) -> Result<(Shapes, HashMap<K, Value>)> {
    let length = shapes.length(axis)?;
    if let Some(row) = rows.iter().find(|r| **r >= length) {
        return Err(Fault::internal(format!("row {row} of {length} does not exist")));
    }

    // First the dense axes: `axis` and each of its subsets get an index of their selected positions.
    let positions_by_axis = shapes.within(axis, rows);
    let mut restricted = shapes.clone();
    restricted.set(axis, rows.len());
    let mut indices = HashMap::new();
    for (selected_axis, positions) in &positions_by_axis {
        if let Some(subset) = shapes.part(*selected_axis) {
            // New position of each of the subset's rows along its parent axis.
            let positions = positions.iter().map(|position| subset.kept[*position]);
            let kept = match positions_by_axis.get(&subset.of) {
                Some(parent_rows) => {
                    let new_position: HashMap<usize, usize> = parent_rows.iter().copied().zip(0..).collect();
                    positions.filter_map(|row| new_position.get(&row).copied()).collect()
                }
                // The restricted axis is the subset itself.
                None => positions.collect(),
            };
            restricted.set_part(*selected_axis, subset.of, kept);
        }
        let index: Vec<i64> = positions.iter().map(|r| *r as i64).collect();
        indices.insert(*selected_axis, Tensor::f_from_slice(&index)?);
    }

    // Then each ragged axis with such a parent gets an index of its selected tokens.
    let mut token_indices = HashMap::new();
    for (token_axis, ragged) in shapes.ragged_axes() {
        let mut parents = ragged.parents.iter().enumerate();
        if let Some((parent_dim, index)) =
            parents.find_map(|(parent_dim, parent)| Some((parent_dim, indices.get(parent)?)))
        {
            let (selected, tokens) = restrict_ragged(ragged, parent_dim, index, shapes)?;
            restricted.insert_ragged(token_axis, selected);
            token_indices.insert(token_axis, tokens);
        }
    }

    let values = values
        .iter()
        .map(|(key, value)| Ok((*key, restrict_value(value, shapes, &indices, &token_indices)?)))
        .collect::<Result<_>>()?;
    Ok((restricted, values))
}

/// Selects `index` along one parent of a ragged axis. Returns the new axis, and the old position of each of its tokens.
fn restrict_ragged(ragged: &Ragged, parent_dim: usize, index: &Tensor, shapes: &Shapes) -> Result<(Ragged, Tensor)> {
    let sizes = storage(&ragged.parents, shapes)?;
    // View the rows as `[outer, selected parent, inner]`, and list the flat numbers of those that are kept.
    let outer: i64 = sizes[..parent_dim].iter().product();
    let inner: i64 = sizes[parent_dim + 1..].iter().product();

    let index = to_i64s(index)?;
    let blocks = (0..outer).flat_map(|block| index.iter().map(move |i| (block, *i)));
    let starts = blocks.map(|(block, i)| (block * sizes[parent_dim] + i) * inner);
    let kept: Vec<i64> = starts.flat_map(|start| start..start + inner).collect();
    ragged.select(ragged.parents.clone(), &kept)
}

fn restrict_value(
    value: &Value,
    shapes: &Shapes,
    indices: &HashMap<AxisId, Tensor>,
    token_indices: &HashMap<AxisId, Tensor>,
) -> Result<Value> {
    let sizes = storage(&value.axes, shapes)?;
    let dense = dims(&value.axes, shapes).iter().enumerate().find_map(|(dim, axis)| Some((dim, indices.get(axis)?)));
    let tokens = ragged_of(&value.axes, shapes).and_then(|(axis, _)| token_indices.get(&axis));
    let (dim, index) = match (dense, tokens) {
        (Some((dim, index)), _) => (dim as i64, index),
        (None, Some(tokens)) => (-1, tokens),
        (None, None) => return Ok(value.clone()),
    };

    // Tensors are selected from directly, at the cost of what is kept.
    let select = |tensor: &Tensor| tensor.f_reshape(&sizes)?.f_index_select(dim, index);
    let data = match &value.data {
        Data::Num(numbers) => Data::Num(select(numbers)?),
        Data::Bool(flags) => Data::Bool(select(flags)?),
        other => other.take(&select(&flat_indices(&value.axes, shapes)?)?)?,
    };
    Ok(Value::new(value.axes.clone(), data))
}
