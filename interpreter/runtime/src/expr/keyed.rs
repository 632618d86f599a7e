//! Reductions by a key, computed by sorting. Every rank adds in the same order, so no plan changes their bits.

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
    squares: f64,
    min: f64,
    max: f64,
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
    let (mut x, mut key, mut whole) =
        (align(&x, axes, shapes)?, align(&keys(key, shapes)?, axes, shapes)?, shapes.clone());
    let gathered = shapes.sharded(axes).filter(|tokens| tokens.parents.iter().any(|a| along.contains(a)));
    if gathered.is_some() {
        (x, whole) = with_all_tokens(&x, shapes, None)?;
        (key, _) = with_all_tokens(&key, shapes, None)?;
    }
    let kept = Vec::from_iter(axes.iter().copied().filter(|a| !along.contains(a)));
    let (x, key, segment) = (x.numbers()?, key.numbers()?, segments(&kept, axes, &whole)?);
    let mut order =
        Vec::from_iter((0..x.len()).filter(|i| !key[*i].is_nan()).map(|i| (segment[i] as u32, key[i], i as u32)));
    order.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
    let mut results = vec![Statistics::default().result(op, biased); x.len()];
    for segment in order.chunk_by(|a, b| a.0 == b.0) {
        let mut statistics = Statistics::default();
        for equal in segment.chunk_by(|a, b| a.1 == b.1) {
            if matching == KeyMatch::Equal {
                statistics = Statistics::default();
            }
            let elements = equal.iter().map(|(.., i)| x[*i as usize]);
            elements.filter(|x| nones == Nones::Propagated || !x.is_nan()).for_each(|x| statistics.add(x));
            equal.iter().for_each(|(.., i)| results[*i as usize] = statistics.result(op, biased));
        }
    }
    let mut results = Value::from_f64(axes.to_vec(), &results, &whole)?.tensor()?;
    if let Some((own, all)) = gathered.zip(axes.last().and_then(|a| whole.ragged(*a))) {
        let held = own.lengths().into_iter().zip(&all.offsets).map(|(length, start)| *start..start + length);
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
        Data::Sharded(own) => {
            keys(&Value::new(key.axes.clone(), own.items.clone()), shapes)?.of_holders(own.holders.clone(), shapes)
        }
        Data::Text(texts) => {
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
