//! Reductions by a key, computed by sorting. Every rank adds in the same order, so no plan changes their bits.
//!
//! Each element gets the reduction over all elements with an equal key, or with a key up to its own. A sum of `[1, 2,
//! 4]` by the equal keys `[a, b, a]` is `[5, 2, 5]`. A *segment* is one position of the axes that are not reduced;
//! elements of different segments are never combined.

use rlhf_graph::{AxisId, KeyMatch, Reduce};
use rlhf_kernels::philox;
use tch::Device;

use super::reduce::{Nones, present};
use super::sharded::with_all_tokens;
use crate::fault::Result;
use crate::value::{Data, Shapes, Value, align, flat_indices, row_index};

/// Running statistics of some elements (Welford's algorithm).
#[derive(Clone, Copy, Default)]
struct Statistics {
    count: f64,
    sum: f64,
    mean: f64,
    /// The sum of squared deviations from the mean.
    squares: f64,
    min: f64,
    max: f64,
}

/// An element in the sort by segment and key.
struct KeyedElement {
    /// The flat index over the axes that are not reduced.
    segment: u32,
    key: f64,
    /// The position in storage order.
    index: u32,
}

/// Evaluates [`rlhf_graph::Op::Keyed`] over `axes`. Collective; tokens are all-gathered if it compares several responses.
pub(super) fn reduce(
    [x, key]: [&Value; 2],
    (op, biased, matching): (Reduce, bool, KeyMatch),
    along: &[AxisId],
    axes: &[AxisId],
    shapes: &Shapes,
    nones: Nones,
) -> Result<Value> {
    let x = Value::num(x.axes.clone(), &if op == Reduce::Count { present(x)? } else { x.tensor()? });
    let mut x = align(&x, axes, shapes)?;
    let mut key = align(&keys(key, shapes)?, axes, shapes)?;
    let mut gathered_shapes = shapes.clone();

    // A reduction across responses needs the tokens that other ranks hold, too.
    let gathered = shapes.sharded(axes).filter(|tokens| tokens.parents.iter().any(|a| along.contains(a)));
    if gathered.is_some() {
        (x, gathered_shapes) = with_all_tokens(&x, shapes, None)?;
        (key, _) = with_all_tokens(&key, shapes, None)?;
    }

    let kept = Vec::from_iter(axes.iter().copied().filter(|a| !along.contains(a)));
    let x = x.numbers()?;
    let key = key.numbers()?;
    let segment = segments(&kept, axes, &gathered_shapes)?;
    let element = |i: usize| KeyedElement { segment: segment[i] as u32, key: key[i], index: i as u32 };
    let mut order = Vec::from_iter((0..x.len()).filter(|i| !key[*i].is_nan()).map(element));
    order.sort_by(|a, b| a.segment.cmp(&b.segment).then(a.key.total_cmp(&b.key)));

    let mut results = vec![Statistics::default().result(op, biased); x.len()];
    for segment in order.chunk_by(|a, b| a.segment == b.segment) {
        let mut statistics = Statistics::default();
        for equal in segment.chunk_by(|a, b| a.key == b.key) {
            // Without this reset, the statistics also cover all smaller keys.
            if matching == KeyMatch::Equal {
                statistics = Statistics::default();
            }
            for element in equal {
                let number = x[element.index as usize];
                if nones == Nones::Propagated || !number.is_nan() {
                    statistics.add(number);
                }
            }
            for element in equal {
                results[element.index as usize] = statistics.result(op, biased);
            }
        }
    }

    let mut results = Value::from_f64(axes.to_vec(), &results, &gathered_shapes)?.tensor()?;

    // If tokens were gathered, each rank keeps only the results at its own tokens.
    if let Some((local_axis, gathered_axis)) = gathered.zip(axes.last().and_then(|a| gathered_shapes.ragged(*a))) {
        let held =
            local_axis.lengths().into_iter().zip(&gathered_axis.offsets).map(|(length, start)| *start..start + length);
        results = results.f_index_select(-1, &row_index(held, Device::Cpu))?;
    }
    Ok(match op {
        Reduce::Any | Reduce::All => Value::bool(axes.to_vec(), &results),
        _ => Value::num(axes.to_vec(), &results),
    })
}

/// Keys as numbers. A text becomes a 62-bit hash on its holder, so that no text is gathered. Collective.
pub fn keys(key: &Value, shapes: &Shapes) -> Result<Value> {
    match &key.data {
        Data::Sharded(sharded) => keys(&Value::new(key.axes.clone(), sharded.items.clone()), shapes)?
            .of_holders(sharded.holders.clone(), shapes),
        Data::Text(texts) => {
            // These bits are always those of a positive, normal f64.
            let hashes = texts.iter().map(|text| {
                text.as_deref().map_or(f64::NAN, |text| f64::from_bits((philox::hash(text) >> 2) + (1 << 52)))
            });
            Value::from_f64(key.axes.clone(), &Vec::from_iter(hashes), shapes)
        }
        _ => Ok(Value::num(key.axes.clone(), &key.tensor()?.f_detach()?)),
    }
}

/// For each element over `axes`, its flat index over the `kept` ones.
pub(super) fn segments(kept: &[AxisId], axes: &[AxisId], shapes: &Shapes) -> Result<Vec<f64>> {
    align(&Value::num(kept.to_vec(), &flat_indices(kept, shapes)?), axes, shapes)?.numbers()
}

impl Statistics {
    fn add(&mut self, x: f64) {
        if self.count == 0.0 || x.is_nan() {
            (self.min, self.max) = (x, x);
        } else if x < self.min {
            self.min = x;
        } else if x > self.max {
            self.max = x;
        }

        let offset = x - self.mean;
        self.count += 1.0;
        self.sum += x;
        self.mean += offset / self.count;
        self.squares += offset * (x - self.mean);
    }

    /// The result, with the conventions of [`super::reduce`] for no element. A unique key is common, so its variance is 0.
    fn result(&self, op: Reduce, biased: bool) -> f64 {
        let variance = || self.squares / (self.count - f64::from(!biased)).max(1.0);
        match op {
            Reduce::All => f64::from(self.sum == self.count),
            _ if self.count == 0.0 => 0.0,
            Reduce::Sum | Reduce::Count => self.sum,
            Reduce::Mean if self.min == self.max => self.min,
            Reduce::Mean => self.sum / self.count,
            Reduce::Var => variance(),
            Reduce::Std => variance().sqrt(),
            Reduce::Min => self.min,
            Reduce::Max | Reduce::Any => self.max,
            // The checker refuses these.
            Reduce::Argmax | Reduce::Quantile => f64::NAN,
        }
    }
}
