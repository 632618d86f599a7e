//! Operations along a sequence axis: shifts and discounted sums per row, on packed tokens without padding.
//!
//! A *row* is one sequence, such as the tokens of one response. In shapes, `lead…` stands for any dense dimensions
//! before the packed tokens.

use std::sync::Arc;

use rlhf_graph::AxisId;
use tch::{Device, Kind, Tensor};

use super::tape::{self, Tape};
use crate::fault::{Fault, Result};
use crate::value::{Data, Ragged, Shapes, Value, align, arange, dims, ragged_of, to_f64s};

/// One end of a row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RowEnd {
    First,
    Last,
}

/// A value as `[lead…, tokens]` with the rows of `axis` along the last dimension. An axis that is not
/// ragged is one row.
struct PackedRows {
    /// The axes of such a tensor.
    axes: Vec<AxisId>,
    ragged: Arc<Ragged>,
    /// The axes of a value with one element per row.
    row_axes: Vec<AxisId>,
}

impl PackedRows {
    /// The layout for values over `axes`, which contain `axis`.
    fn new(axes: &[AxisId], axis: AxisId, shapes: &Shapes) -> Result<PackedRows> {
        if let Some(ragged) = shapes.ragged(axis) {
            let mut row_axes = dims(axes, shapes);
            row_axes.extend(&ragged.parents);
            return Ok(PackedRows { axes: axes.to_vec(), ragged: ragged.clone(), row_axes });
        }
        if ragged_of(axes, shapes).is_some() {
            return Err(Fault::new("a sequence operation along an axis that another is ragged beside"));
        }

        let row_axes: Vec<AxisId> = axes.iter().filter(|a| **a != axis).copied().collect();
        let mut axes = row_axes.clone();
        axes.push(axis);
        let ragged = Arc::new(Ragged::new(vec![], vec![0, shapes.length(axis)?]));
        Ok(PackedRows { axes, ragged, row_axes })
    }

    fn tensor(&self, x: &Value, shapes: &Shapes) -> Result<Tensor> {
        align(x, &self.axes, shapes)?.tensor()
    }

    /// Converts `[lead…, tokens]` to a value over `axes`.
    fn tokens(&self, t: &Tensor, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
        align(&Value::num(self.axes.clone(), t), axes, shapes)
    }

    /// Converts `[lead…, rows]` to a value over `axes`.
    fn per_row(&self, t: &Tensor, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
        align(&Value::reshaped(&self.row_axes, t, shapes)?, axes, shapes)
    }
}

/// Converts the numeric `result` back to booleans if the operand `x` has booleans.
fn keep_bool(x: &Value, result: Value) -> Result<Value> {
    match &x.data {
        Data::Bool(_) => Ok(Value::bool(result.axes.clone(), &result.tensor()?)),
        _ => Ok(result),
    }
}

/// `y_t = x_{t-by}`, and `fill` where that lies outside the row.
pub(super) fn shift(x: &Value, fill: &Value, axis: AxisId, by: i64, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let rows = PackedRows::new(axes, axis, shapes)?;
    let mut sources = Vec::with_capacity(rows.ragged.tokens());
    let mut inside = Vec::with_capacity(rows.ragged.tokens());
    for bounds in rows.ragged.offsets.windows(2) {
        let start = bounds[0] as i64;
        let end = bounds[1] as i64;
        for t in start..end {
            let source = t.saturating_sub(by);
            let is_inside = (start..end).contains(&source);
            inside.push(is_inside);
            sources.push(if is_inside { source } else { t });
        }
    }

    let source = rows.tensor(x, shapes)?;
    let fill_values = rows.tensor(fill, shapes)?;
    let moved = source.f_index_select(-1, &Tensor::f_from_slice(&sources)?)?;
    let y = moved.f_where_self(&Tensor::f_from_slice(&inside)?, &fill_values)?;
    keep_bool(x, rows.tokens(&y, axes, shapes)?)
}

/// The first or last element of each row; 0 for an empty row.
pub(super) fn end(
    x: &Value,
    axis: AxisId,
    which: RowEnd,
    axes: &[AxisId],
    (shapes, tape): (&Shapes, Option<&Tape>),
) -> Result<Value> {
    let rows = PackedRows::new(&x.axes, axis, shapes)?;
    let tensor = rows.tensor(x, shapes)?;

    // Empty rows read the 0 that is appended after the last token.
    let tokens = rows.ragged.tokens();
    let positions: Vec<i64> = rows
        .ragged
        .offsets
        .windows(2)
        .map(|bounds| match which {
            _ if bounds[0] == bounds[1] => tokens as i64,
            RowEnd::First => bounds[0] as i64,
            RowEnd::Last => bounds[1] as i64 - 1,
        })
        .collect();

    let mut y = append_zero(&tensor)?.f_index_select(-1, &Tensor::f_from_slice(&positions)?)?;
    if shapes.sharded(&[axis]).is_some() {
        y = tape::all_reduce(&y, shapes, tape);
    }
    keep_bool(x, rows.per_row(&y, axes, shapes)?)
}

/// `x` on the last element of each row, 0 on the others.
pub(super) fn at_last(x: &Value, axis: AxisId, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let rows = PackedRows::new(axes, axis, shapes)?;
    let mut is_last = vec![false; rows.ragged.tokens()];
    for bounds in rows.ragged.offsets.windows(2) {
        if bounds[1] > bounds[0] {
            is_last[bounds[1] - 1] = true;
        }
    }

    let per_token = rows.tensor(x, shapes)?;
    let y = per_token.f_where_self(&Tensor::f_from_slice(&is_last)?, &Tensor::from(0.0))?;
    rows.tokens(&y, axes, shapes)
}

/// The length of each row.
pub(super) fn len(axis: AxisId, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let value = match shapes.ragged(axis) {
        None => Value::scalar(shapes.length(axis)? as f64),
        Some(ragged) => {
            let lengths = Vec::from_iter((0..ragged.rows()).map(|row| ragged.length(row) as f64));
            Value::from_f64(ragged.parents.clone(), &lengths, shapes)?
        }
    };
    align(&value, axes, shapes)
}

/// The position in the row, from 0.
pub(super) fn index(axis: AxisId, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let value = match shapes.ragged(axis) {
        None => Value::num(vec![axis], &arange(shapes.length(axis)?)?),
        Some(ragged) => {
            let positions: Vec<f64> = ragged.lengths().iter().flat_map(|n| (0..*n).map(|t| t as f64)).collect();
            let mut token_axes = ragged.parents.clone();
            token_axes.push(axis);
            Value::from_f64(token_axes, &positions, shapes)?
        }
    };
    align(&value, axes, shapes)
}

/// A discounted sum along each row, which starts at the end `from`. From the last token it is `y[t] = x[t] + decay[t] ·
/// y[t + 1]`; from the first it reads `y[t - 1]` instead. Outside the row `y` is 0.
pub(super) fn running_sum(
    x: &Value,
    decay: &Value,
    axis: AxisId,
    from: RowEnd,
    axes: &[AxisId],
    shapes: &Shapes,
) -> Result<Value> {
    let rows = PackedRows::new(axes, axis, shapes)?;
    let x = rows.tensor(x, shapes)?;
    let decay = rows.tensor(decay, shapes)?;
    let y = if x.requires_grad() || decay.requires_grad() {
        scan_with_grad(&x, &decay, &rows.ragged, from)?
    } else {
        scan(&x, &decay, &rows.ragged, from)?
    };
    rows.tokens(&y, axes, shapes)
}

/// The scan without autograd: one loop over the elements.
fn scan(x: &Tensor, decay: &Tensor, ragged: &Ragged, from: RowEnd) -> Result<Tensor> {
    let mut y = to_f64s(x)?;
    let decays = to_f64s(decay)?;
    let tokens = ragged.tokens();
    for start in (0..y.len()).step_by(tokens.max(1)) {
        for bounds in ragged.offsets.windows(2) {
            let mut carry = 0.0;
            let mut step = |t: usize| {
                y[t] += decays[t] * carry;
                carry = y[t];
            };
            let row = start + bounds[0]..start + bounds[1];
            match from {
                RowEnd::Last => row.rev().for_each(&mut step),
                RowEnd::First => row.for_each(&mut step),
            }
        }
    }
    Ok(Tensor::f_from_slice(&y)?.f_reshape(x.size())?)
}

/// The scan with autograd: one libtorch step per position, batched over all rows.
fn scan_with_grad(x: &Tensor, decay: &Tensor, ragged: &Ragged, from: RowEnd) -> Result<Tensor> {
    let lengths = ragged.lengths();
    let longest = lengths.iter().copied().max().unwrap_or(0);
    if longest == 0 {
        return Ok(x.shallow_clone());
    }

    // `table` `[longest, rows]` has the token positions of each row in scan order, padded with the position of an appended 0.
    // `table_index` is its inverse.
    let rows = ragged.rows();
    let padding = ragged.tokens() as i64;
    let mut table = vec![padding; longest * rows];
    let mut table_index = vec![0i64; ragged.tokens()];
    for (row, bounds) in ragged.offsets.windows(2).enumerate() {
        for i in 0..lengths[row] {
            let token = match from {
                RowEnd::Last => bounds[1] - 1 - i,
                RowEnd::First => bounds[0] + i,
            };
            table[i * rows + row] = token as i64;
            table_index[token] = (i * rows + row) as i64;
        }
    }
    let table = Tensor::f_from_slice(&table)?;

    let steps = |tensor: &Tensor| -> Result<Vec<Tensor>> {
        let mut sizes = tensor.size();
        sizes.pop();
        sizes.extend([longest as i64, rows as i64]);
        let padded = append_zero(tensor)?.f_index_select(-1, &table)?.f_reshape(&sizes)?;
        Ok(padded.f_unbind(-2)?)
    };

    let mut sums: Vec<Tensor> = Vec::with_capacity(longest);
    for (x, step_decay) in steps(x)?.iter().zip(steps(decay)?) {
        let y = match sums.last() {
            None => x.shallow_clone(),
            Some(previous) => x.f_add(&step_decay.f_mul(previous)?)?,
        };
        sums.push(y);
    }

    let mut flat_sizes = x.size();
    flat_sizes.pop();
    flat_sizes.push((longest * rows) as i64);
    let stacked = Tensor::f_stack(&sums, -2)?.f_reshape(&flat_sizes)?;
    Ok(stacked.f_index_select(-1, &Tensor::f_from_slice(&table_index)?)?)
}

/// `[lead…, tokens]` with one more 0 at the end.
fn append_zero(t: &Tensor) -> Result<Tensor> {
    let mut sizes = t.size();
    if let Some(last) = sizes.last_mut() {
        *last = 1;
    }
    let zero = Tensor::f_zeros(&sizes, (Kind::Double, Device::Cpu))?;
    Ok(Tensor::f_cat(&[t, &zero], -1)?)
}
