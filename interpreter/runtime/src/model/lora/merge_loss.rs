//! The part of an adapter's change that is lost when merged weights are rounded.
//!
//! bf16 has 8 significant bits, so a change below 1/512 of a weight rounds back to that weight.

use tch::{Kind, Tensor};

/// The largest share that goes unmentioned.
const TOLERATED: f64 = 0.1;

/// Matrices that are measured at most. The share is alike in all, and a large model has tens of thousands.
const SAMPLED: usize = 15;

/// Sums over matrices of the rounded change along the exact one.
#[derive(Debug, Default)]
pub(crate) struct MergeLoss {
    kept: f64,
    whole: f64,
}

impl MergeLoss {
    /// Evenly spaced elements of `all`.
    pub(crate) fn sample<T>(all: Vec<T>) -> impl Iterator<Item = T> {
        let step = all.len().div_ceil(SAMPLED).max(1);
        all.into_iter().step_by(step)
    }

    /// Counts the `exact` change of a matrix, whose stored values go from `before` to `after`.
    pub(crate) fn add(&mut self, exact: &Tensor, before: &Tensor, after: &Tensor) {
        let rounded = after.to_kind(exact.kind()) - before;
        let along = |change: Tensor| (change * exact).sum(Kind::Float).double_value(&[]);
        self.kept += along(rounded);
        self.whole += along(exact.shallow_clone());
    }

    /// The lost share, if it is more than [`TOLERATED`].
    pub(crate) fn share(&self) -> Option<f64> {
        Some(1.0 - self.kept / self.whole).filter(|lost| *lost > TOLERATED)
    }
}
