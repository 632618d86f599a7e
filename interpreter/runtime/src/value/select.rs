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
    let left = shapes.within(axis, rows);
    let mut part = shapes.clone();
    part.set(axis, rows.len());
    let mut indices = HashMap::new();
    for (own, positions) in &left {
        if let Some(subset) = shapes.part(*own) {
            // New position of each of the subset's rows along its parent axis.
            let positions = positions.iter().map(|position| subset.kept[*position]);
            let kept = match left.get(&subset.of) {
                Some(above) => {
                    let place: HashMap<usize, usize> = above.iter().copied().zip(0..).collect();
                    positions.filter_map(|row| place.get(&row).copied()).collect()
                }
                // The restricted axis is the subset itself.
                None => positions.collect(),
            };
            part.set_part(*own, subset.of, kept);
        }
        let index: Vec<i64> = positions.iter().map(|r| *r as i64).collect();
        indices.insert(*own, Tensor::f_from_slice(&index)?);
    }
    let mut tokens_of = HashMap::new();
    for (token_axis, ragged) in shapes.ragged_axes() {
        let mut parents = ragged.parents.iter().enumerate();
        if let Some((at, index)) = parents.find_map(|(at, p)| Some((at, indices.get(p)?))) {
            let (selected, tokens) = rows_of(ragged, at, index, shapes)?;
            part.insert_ragged(token_axis, selected);
            tokens_of.insert(token_axis, tokens);
        }
    }
    let values = values
        .iter()
        .map(|(key, value)| Ok((*key, one(value, shapes, &indices, &tokens_of)?)))
        .collect::<Result<_>>()?;
    Ok((part, values))
}

/// The axis of the kept rows, and the old position of every token that is kept.
fn rows_of(ragged: &Ragged, at: usize, index: &Tensor, shapes: &Shapes) -> Result<(Ragged, Tensor)> {
    let sizes = storage(&ragged.parents, shapes)?;
    let outer: i64 = sizes[..at].iter().product();
    let inner: i64 = sizes[at + 1..].iter().product();
    let index = to_i64s(index)?;
    let blocks = (0..outer).flat_map(|before| index.iter().map(move |i| (before, *i)));
    let firsts = blocks.map(|(before, i)| (before * sizes[at] + i) * inner);
    let kept: Vec<i64> = firsts.flat_map(|first| first..first + inner).collect();
    ragged.select(ragged.parents.clone(), &kept)
}

fn one(
    value: &Value,
    shapes: &Shapes,
    indices: &HashMap<AxisId, Tensor>,
    tokens_of: &HashMap<AxisId, Tensor>,
) -> Result<Value> {
    let sizes = storage(&value.axes, shapes)?;
    let own = dims(&value.axes, shapes).iter().enumerate().find_map(|(dim, a)| Some((dim, indices.get(a)?)));
    let tokens = ragged_of(&value.axes, shapes).and_then(|(a, _)| tokens_of.get(&a));
    let (dim, index) = match (own, tokens) {
        (Some((dim, index)), _) => (dim as i64, index),
        (None, Some(tokens)) => (-1, tokens),
        (None, None) => return Ok(value.clone()),
    };
    // Tensors are selected from directly, at the cost of what is kept.
    let kept = |all: &Tensor| all.f_reshape(&sizes)?.f_index_select(dim, index);
    let data = match &value.data {
        Data::Num(numbers) => Data::Num(kept(numbers)?),
        Data::Bool(flags) => Data::Bool(kept(flags)?),
        other => other.take(&kept(&flat_indices(&value.axes, shapes)?)?)?,
    };
    Ok(Value::new(value.axes.clone(), data))
}
