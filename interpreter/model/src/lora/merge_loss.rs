//! The fraction of an adapter's update that is lost when merged weights are rounded.
//!
//! bf16 has 8 significant bits, so an update below 1/512 of a weight rounds back to that weight.

use tch::{Kind, Tensor};

/// The largest loss that is not reported.
const TOLERATED: f64 = 0.1;

/// Maximum matrices to measure. The loss is similar in all, and a large model has tens of thousands.
const SAMPLED: usize = 15;

/// Dot products of the rounded and of the exact update with the exact one, summed over matrices.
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

    /// Adds the `exact` update of a matrix whose stored values go from `before` to `after`.
    pub(crate) fn add(&mut self, exact: &Tensor, before: &Tensor, after: &Tensor) {
        let rounded = after.to_kind(exact.kind()) - before;
        let along = |change: Tensor| (change * exact).sum(Kind::Float).double_value(&[]);
        self.kept += along(rounded);
        self.whole += along(exact.shallow_clone());
    }

    /// The lost fraction, if it exceeds [`TOLERATED`].
    pub(crate) fn share(&self) -> Option<f64> {
        Some(1.0 - self.kept / self.whole).filter(|lost| *lost > TOLERATED)
    }
}
