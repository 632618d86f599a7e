//! Reductions over any set of axes, segment reductions for ragged ones.
//!
//! Over no elements every reduction is 0 (`any` false, `all` true), so that a response without tokens
//! adds nothing to a loss and never makes it NaN. `std` and `var` of one element are none unless biased.
//!
//! Along a sharded token axis each rank reduces its own tokens, and the results are all-reduced.
//!
//! A *segment* is the set of elements that give one result. In a mean over the tokens of each response, each response
//! is a segment.

use std::sync::Arc;

use rlhf_comm::Combine;
use rlhf_graph::{AxisId, Reduce};
use tch::{Device, Kind, Tensor};

use super::sharded::with_all_tokens;
use super::tape::{self, Tape};
use crate::fault::{Fault, Result};
use crate::value::{
    Data, Ragged, Shapes, Value, align, arange, dims, flat_indices, ragged_of, storage, to_f64s, to_i64s,
};

/// The treatment of elements that are none.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Nones {
    Propagated,
    /// Elements that are none belong to unscored responses, and are left out. The result is none only if all elements are.
    Skipped,
}

/// Reduces `value` along `removed`; the result is over `axes`. `q` is the level of a quantile, from 0 to 1.
pub(super) fn reduce(
    value: &Value,
    op: Reduce,
    removed: &[AxisId],
    (biased, q): (bool, f64),
    axes: &[AxisId],
    (shapes, tape): (&Shapes, Option<&Tape>),
    nones: Nones,
) -> Result<Value> {
    if let Some(missing) = removed.iter().find(|a| !value.axes.contains(a)) {
        return Err(Fault::internal(format!("reduction: the value has no axis {}", missing.0)));
    }

    // A quantile cannot be combined from per-rank results, so the tokens are gathered.
    let crosses_responses = |ragged: &Arc<Ragged>| ragged.parents.iter().any(|a| removed.contains(a));
    if op == Reduce::Quantile && shapes.sharded(&value.axes).is_some_and(crosses_responses) {
        let (gathered, gathered_shapes) = with_all_tokens(value, shapes, tape)?;
        return reduce(&gathered, op, removed, (biased, q), axes, (&gathered_shapes, tape), nones);
    }

    let x = match op {
        Reduce::Count => present(value)?,
        Reduce::Any | Reduce::All => value.flags()?.f_to_kind(Kind::Double)?,
        _ => value.tensor()?,
    };
    let input = SegmentedInput::new(&x, &value.axes, removed, (shapes, tape))?;
    let x = &input.x;

    let mut data = match op {
        _ if nones == Nones::Skipped => Data::Num(input.without_nones(op, biased, q)?),
        Reduce::Sum | Reduce::Count => Data::Num(input.sum(x)?),
        Reduce::Mean => Data::Num(input.mean()?),
        Reduce::Var => Data::Num(input.var(biased)?),
        Reduce::Std => Data::Num(sqrt_with_flat_zero(&input.var(biased)?)?),
        Reduce::Max => Data::Num(input.max(x)?),
        Reduce::Min => Data::Num(input.max(&x.f_neg()?)?.f_neg()?),
        Reduce::Any => Data::Bool(input.sum(x)?.f_gt(0.0)?),
        Reduce::All => Data::Bool(input.sum(x)?.f_eq_tensor(&input.counts)?),
        Reduce::Quantile => Data::Num(input.quantile(x, q)?),
        Reduce::Argmax => Data::Num(input.argmax()?),
    };

    if let Data::Num(tensor) | Data::Bool(tensor) = &mut data {
        *tensor = tensor.f_reshape(storage(&input.kept, shapes)?)?;
    }
    align(&Value::new(input.kept, data), axes, shapes)
}

/// Reduces a value along its last axis, if that is ragged.
pub(crate) fn along_sequence(value: &Value, op: Reduce, shapes: &Shapes) -> Result<Option<Value>> {
    let Some((last, others)) = value.axes.split_last().filter(|(last, _)| shapes.ragged(**last).is_some()) else {
        return Ok(None);
    };
    reduce(value, op, &[*last], (false, 0.0), others, (shapes, None), Nones::Propagated).map(Some)
}

/// Sums a value over all axes but `rows`, which is `origin` or a subset of it. Returns one sum per position of
/// `origin`, with 0 outside the subset. Collective.
pub(crate) fn sum_by_row(value: &Value, rows: AxisId, origin: AxisId, shapes: &Shapes) -> Result<Vec<f64>> {
    let others = Vec::from_iter(value.axes.iter().copied().filter(|axis| *axis != rows));
    let selected = match others[..] {
        [] => value.numbers()?,
        _ => {
            reduce(value, Reduce::Sum, &others, (false, 0.0), &[rows], (shapes, None), Nones::Propagated)?.numbers()?
        }
    };

    let mut sums = vec![0.0; shapes.length(origin)?];
    for (position, sum) in shapes.positions(rows, origin)?.into_iter().zip(selected) {
        sums[position] += sum;
    }
    Ok(sums)
}

/// The mask that `count` sums: 1 for true, for a value that is not none, and for a conversation.
pub(super) fn present(value: &Value) -> Result<Tensor> {
    let to_tensor = |flags: Vec<f64>| -> Result<Tensor> { Ok(Tensor::f_from_slice(&flags)?) };
    match &value.data {
        Data::Bool(t) => Ok(t.f_to_kind(Kind::Double)?),
        Data::Num(t) => Ok(t.f_isnan()?.f_logical_not()?.f_to_kind(Kind::Double)?),
        Data::Text(items) => to_tensor(items.iter().map(|t| f64::from(t.is_some())).collect()),
        Data::Chat(items) => to_tensor(vec![1.0; items.len()]),
        Data::Json(items) => to_tensor(items.iter().map(|x| f64::from(!x.is_null())).collect()),
        Data::Sharded(_) => value.tensor(),
    }
}

/// Square root, with a derivative of 0 at 0 where the true one is infinite.
fn sqrt_with_flat_zero(x: &Tensor) -> Result<Tensor> {
    let zero = x.f_eq(0.0)?;
    Ok(x.f_masked_fill(&zero, 1.0)?.f_sqrt()?.f_masked_fill(&zero, 0.0)?)
}

/// The input as `[kept…, elements]`, with the segments of its last dimension.
struct SegmentedInput<'a> {
    x: Tensor,
    /// Segment id of each element, if the last dimension has several results.
    segments: Option<Tensor>,
    /// Elements per result: f64 `[results]`, or a scalar.
    counts: Tensor,
    /// The axes that stay, in the order of the result's dimensions.
    kept: Vec<AxisId>,
    /// Set if the segments are sharded over ranks. The tape is present if the input requires a gradient.
    ranks: Option<(&'a Shapes, Option<&'a Tape>)>,
}

impl<'a> SegmentedInput<'a> {
    fn new(
        x: &Tensor,
        axes: &[AxisId],
        removed: &[AxisId],
        (shapes, tape): (&'a Shapes, Option<&'a Tape>),
    ) -> Result<SegmentedInput<'a>> {
        let dense_axes = dims(axes, shapes);
        let remaining = |axes: &[AxisId]| -> Vec<AxisId> {
            let left = axes.iter().filter(|a| !removed.contains(a));
            left.copied().collect()
        };
        let sizes = storage(axes, shapes)?;
        // `present` gives a flat tensor for texts, conversations and lists.
        let x = x.f_reshape(&sizes)?;

        let (reduced, kept): (Vec<usize>, Vec<usize>) =
            (0..dense_axes.len()).partition(|i| removed.contains(&dense_axes[*i]));
        let product = |dims: &[usize]| dims.iter().map(|d| sizes[*d]).product::<i64>();
        let mut kept_axes: Vec<AxisId> = kept.iter().map(|i| dense_axes[*i]).collect();
        let mut leading_sizes: Vec<i64> = kept.iter().map(|i| sizes[*i]).collect();
        let mut order: Vec<i64> = kept.iter().map(|i| *i as i64).collect();
        let reduced_dims = reduced.iter().map(|i| *i as i64);
        let unsegmented = |x: Tensor, leading_sizes: Vec<i64>, n: i64, kept: Vec<AxisId>| -> Result<SegmentedInput> {
            Ok(SegmentedInput {
                x: reshape_last(&x, leading_sizes, n)?,
                segments: None,
                counts: Tensor::from(n as f64),
                kept,
                ranks: None,
            })
        };

        // Without a ragged axis, the reduced dimensions move to the end and are flattened.
        let Some((token_axis, ragged)) = ragged_of(axes, shapes) else {
            order.extend(reduced_dims);
            return unsegmented(x.f_permute(&order)?, leading_sizes, product(&reduced), kept_axes);
        };

        // A token axis that is kept is one more leading dimension.
        let tokens = ragged.tokens() as i64;
        if !removed.contains(&token_axis) {
            if removed.iter().any(|a| ragged.parents.contains(a)) {
                return Err(Fault::new("an axis cannot be reduced while another is ragged over it"));
            }
            order.push(dense_axes.len() as i64);
            order.extend(reduced_dims);
            leading_sizes.push(tokens);
            let kept = remaining(axes);
            return unsegmented(x.f_permute(&order)?, leading_sizes, product(&reduced), kept);
        }

        // The token axis is reduced: the last dimension holds all tokens once per element of the reduced dense axes.
        order.extend(reduced_dims);
        order.push(dense_axes.len() as i64);
        let copies = product(&reduced);
        let x = x.f_permute(&order)?;
        let parents = remaining(&ragged.parents);
        let ranks = shapes.sharded(axes).map(|_| (shapes, tape));
        if parents.is_empty() && ranks.is_none() {
            return unsegmented(x, leading_sizes, copies * tokens, kept_axes);
        }

        // Segment id of each row, then of each token.
        let ids = flat_indices(&parents, shapes)?;
        let segment_count = ids.numel() as i64;
        let ids = align(&Value::num(parents.clone(), &ids), &ragged.parents, shapes)?;
        let row_segments = ids.tensor()?.f_to_kind(Kind::Int64)?.f_reshape(-1)?;
        let segments = row_segments.f_index_select(0, &ragged.row_of()?)?.f_repeat(copies)?;

        let lengths = (0..ragged.rows()).map(|row| (copies as usize * ragged.length(row)) as f64);
        let counts = Tensor::f_zeros(segment_count, (Kind::Double, Device::Cpu))?.f_index_add(
            0,
            &row_segments,
            &Tensor::f_from_slice(&lengths.collect::<Vec<_>>())?,
        )?;

        kept_axes.extend(&parents);
        Ok(SegmentedInput {
            x: reshape_last(&x, leading_sizes, copies * tokens)?,
            segments: Some(segments),
            counts,
            kept: kept_axes,
            ranks,
        })
    }

    /// `[kept…, results]` filled with a number.
    fn filled_results(&self, x: &Tensor, fill: f64) -> Result<Tensor> {
        let mut sizes = x.size();
        if let Some(last) = sizes.last_mut() {
            *last = self.counts.numel() as i64;
        }
        Ok(Tensor::f_full(&sizes, fill, (Kind::Double, Device::Cpu))?)
    }

    fn sum(&self, x: &Tensor) -> Result<Tensor> {
        let local = match &self.segments {
            None => x.f_sum_dim_intlist(-1, false, Kind::Double)?,
            Some(ids) => self.filled_results(x, 0.0)?.f_index_add(-1, ids, x)?,
        };
        Ok(match self.ranks {
            Some((shapes, tape)) => tape::all_reduce(&local, shapes, tape),
            None => local,
        })
    }

    /// Broadcasts each result back to the elements of its segment.
    fn broadcast(&self, y: &Tensor) -> Result<Tensor> {
        Ok(match &self.segments {
            None => y.f_unsqueeze(-1)?,
            Some(ids) => y.f_index_select(-1, ids)?,
        })
    }

    fn mean(&self) -> Result<Tensor> {
        let x = &self.x;
        let mean = self.sum(x)?.f_div(&self.counts.f_clamp_min(1.0)?)?;

        // Clamping would change a gradient, and across ranks the extremes of segments would cost two more collectives.
        let can_clamp = self.segments.is_none() && !x.requires_grad() && x.numel() > 0;
        if !can_clamp {
            return Ok(mean);
        }
        clamped_mean(&mean, &x.f_amin(-1, false)?, &x.f_amax(-1, false)?)
    }

    fn var(&self, biased: bool) -> Result<Tensor> {
        let centred = self.x.f_sub(&self.broadcast(&self.mean()?)?)?;
        let squares = self.sum(&centred.f_square()?)?;

        // Equal elements must have a variance of exactly 0, even if their mean was rounded. They are equal if
        // max(x) + max(-x), which is the maximum minus the minimum, is 0.
        let x = self.x.f_detach()?;
        let detached_max =
            |x: &Tensor| self.segments.as_ref().map_or_else(|| self.max(x), |ids| self.detached_max(x, ids));
        let is_constant = detached_max(&x)?.f_add(&detached_max(&x.f_neg()?)?)?.f_eq(0.0)?;
        let squares = squares.f_masked_fill(&is_constant.f_logical_and(&squares.f_isfinite()?)?, 0.0)?;

        let degrees_of_freedom = if biased { self.counts.shallow_clone() } else { self.counts.f_sub_scalar(1.0)? };
        // No elements: 0 / 1. One element without bias: 0 / 0, which is none.
        let is_empty = self.counts.f_eq(0.0)?;
        Ok(squares.f_div(&degrees_of_freedom.f_masked_fill(&is_empty, 1.0)?)?)
    }

    /// A reduction over the elements that are not none. The variance of a single one is 0.
    fn without_nones(&self, op: Reduce, biased: bool, q: f64) -> Result<Tensor> {
        let is_none = self.x.f_isnan()?;
        let zeroed = self.x.f_masked_fill(&is_none, 0.0)?;
        let counts = self.sum(&is_none.f_logical_not()?.f_to_kind(Kind::Double)?)?;

        let max = |x: &Tensor| self.max(&x.f_masked_fill(&is_none, f64::NEG_INFINITY)?);
        let min = || -> Result<Tensor> { Ok(max(&self.x.f_neg()?)?.f_neg()?) };
        let mean = || -> Result<Tensor> {
            let mean = self.sum(&zeroed)?.f_div(&counts.f_clamp_min(1.0)?)?;
            clamped_mean(&mean, &min()?, &max(&self.x)?)
        };
        let variance = || -> Result<Tensor> {
            let centred = self.x.f_sub(&self.broadcast(&mean()?)?)?.f_masked_fill(&is_none, 0.0)?;
            let degrees = counts.f_sub_scalar(f64::from(!biased))?.f_clamp_min(1.0)?;
            Ok(self.sum(&centred.f_square()?)?.f_div(&degrees)?)
        };

        let result = match op {
            Reduce::Sum => self.sum(&zeroed)?,
            Reduce::Mean => mean()?,
            Reduce::Var => variance()?,
            Reduce::Std => sqrt_with_flat_zero(&variance()?)?,
            Reduce::Max => max(&self.x)?,
            Reduce::Min => min()?,
            Reduce::Quantile => self.quantile(&zeroed, q)?,
            Reduce::Any | Reduce::All | Reduce::Count | Reduce::Argmax => {
                return Err(Fault::internal(format!("the reduction {op:?} takes no mask")));
            }
        };
        let is_all_none = counts.f_eq(0.0)?.f_logical_and(&self.counts.f_gt(0.0)?)?;
        Ok(result.f_masked_fill(&is_all_none, f64::NAN)?)
    }

    /// Maximum; ties share the gradient.
    fn max(&self, x: &Tensor) -> Result<Tensor> {
        let Some(ids) = &self.segments else {
            let empty = x.size().last() == Some(&0);
            return if empty { self.sum(x) } else { Ok(x.f_amax(-1, false)?) };
        };

        let best = self.detached_max(x, ids)?;
        let is_max = x.f_eq_tensor(&self.broadcast(&best)?)?.f_logical_and(&x.f_isfinite()?)?;
        let ties = self.sum(&is_max.f_to_kind(Kind::Double)?)?.f_detach()?.f_clamp_min(1.0)?;
        let zero = Tensor::from(0.0);
        let shared = self.sum(&x.f_where_self(&is_max, &zero)?)?.f_div(&ties)?;
        // The value is `best` to the last bit; the difference is 0 and carries the gradient.
        Ok(best.f_add(&shared.f_sub(&shared.f_detach()?)?)?)
    }

    /// Maximum of each segment, detached; NaN if an element is NaN, 0 for an empty segment.
    fn detached_max(&self, x: &Tensor, ids: &Tensor) -> Result<Tensor> {
        let numbers = to_f64s(x)?;
        let ids = to_i64s(ids)?;
        let result = self.filled_results(x, 0.0)?;
        let mut best: Vec<Option<f64>> = vec![None; result.numel()];
        let count = self.counts.numel();

        for (lead, row) in numbers.chunks(ids.len().max(1)).enumerate() {
            for (x, id) in row.iter().zip(&ids) {
                let slot = &mut best[lead * count + *id as usize];
                *slot = Some(match *slot {
                    Some(maximum) if maximum.is_nan() || maximum >= *x => maximum,
                    _ => *x,
                });
            }
        }

        let best = Vec::from_iter(best.into_iter().map(|maximum| maximum.unwrap_or(f64::NEG_INFINITY)));
        let mut best = Tensor::f_from_slice(&best)?.f_reshape(result.size())?;
        if let Some((shapes, _)) = self.ranks {
            best = shapes.all_reduce(&best, Combine::Max);
        }
        Ok(best.f_masked_fill(&self.counts.f_eq(0.0)?, 0.0)?)
    }

    /// The quantile as a weighted sum: the two elements around it in sorted order get the weights of a linear
    /// interpolation, and so share the gradient.
    ///
    /// The weights come from sorting `self.x` without its NaNs, and are applied to `x`. Pass `self.x` to propagate
    /// NaNs, or a copy with zeros in their place to skip them.
    fn quantile(&self, x: &Tensor, q: f64) -> Result<Tensor> {
        let numbers = to_f64s(&self.x)?;
        let width = self.x.size().last().copied().unwrap_or(0) as usize;
        let ids = self.segments.as_ref().map_or(Ok(vec![0; width]), to_i64s)?;

        let segment_of = |i: &usize| (i / width, ids[i % width]);
        let mut order: Vec<usize> = (0..numbers.len()).filter(|i| !numbers[*i].is_nan()).collect();
        order.sort_by(|a, b| segment_of(a).cmp(&segment_of(b)).then(numbers[*a].total_cmp(&numbers[*b])));

        let mut weights = vec![0.0; numbers.len()];
        for sorted in order.chunk_by(|a, b| segment_of(a) == segment_of(b)) {
            let position = q * (sorted.len() - 1) as f64;
            weights[sorted[position.floor() as usize]] += 1.0 - position.fract();
            weights[sorted[position.ceil() as usize]] += position.fract();
        }
        let weights = Tensor::f_from_slice(&weights)?.f_reshape(self.x.size())?;
        self.sum(&x.f_mul(&weights)?)
    }

    /// Index of the first maximum. None never wins; if all elements are none the index is 0.
    fn argmax(&self) -> Result<Tensor> {
        if self.segments.is_some() {
            return Err(Fault::new("`argmax` takes one axis that is not ragged"));
        }
        let x = self.x.f_detach()?;
        let len = x.size().last().copied().unwrap_or(0);
        if len == 0 {
            return Err(Fault::new("`argmax` over no elements"));
        }

        let x = x.f_masked_fill(&x.f_isnan()?, f64::NEG_INFINITY)?;
        let is_max = x.f_eq_tensor(&x.f_amax(-1, true)?)?;
        let positions = arange(len as usize)?.f_to_kind(Kind::Double)?;
        let beyond = Tensor::from(len as f64);
        Ok(positions.f_where_self(&is_max, &beyond)?.f_amin(-1, false)?)
    }
}

fn reshape_last(x: &Tensor, mut lead: Vec<i64>, n: i64) -> Result<Tensor> {
    lead.push(n);
    Ok(x.f_reshape(&lead)?)
}

/// Undoes the rounding in the mean of equal rewards, so that their advantages are 0 and need no backward pass.
fn clamped_mean(mean: &Tensor, min: &Tensor, max: &Tensor) -> Result<Tensor> {
    Ok(mean.f_maximum(min)?.f_minimum(max)?)
}
