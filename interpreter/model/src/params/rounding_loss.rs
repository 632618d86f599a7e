//! The fraction of an update that is lost when weights are rounded to nearest.
//!
//! bf16 has 8 significant bits, so an update below 1/512 of a weight rounds back to that weight.

use rlhf_checkpoint::layers::Role;
use tch::{Device, Kind, Tensor};

use crate::fault::Result;
use crate::parallel::zero::length;
use crate::params::weights::Parameter;
use crate::{Checkpoint, Dtype, Model};

/// The largest loss that is not reported.
const TOLERATED: f64 = 0.1;

/// Maximum matrices to measure. The loss is similar in all, and a large model has tens of thousands.
const SAMPLED: usize = 15;

/// Measures how much of an update survives rounding, by projecting the rounded update onto the exact one.
#[derive(Debug, Default)]
pub(crate) struct RoundingLoss {
    /// Σ rounded update · exact update, over all matrices.
    kept: f64,
    /// Σ exact update · exact update.
    total: f64,
}

impl RoundingLoss {
    /// Evenly spaced elements of `items`.
    pub(crate) fn sample<T>(items: Vec<T>) -> impl Iterator<Item = T> {
        let step = items.len().div_ceil(SAMPLED).max(1);
        items.into_iter().step_by(step)
    }

    /// Adds the `exact` update of a matrix whose stored values go from `before` to `after`.
    pub(crate) fn add(&mut self, exact: &Tensor, before: &Tensor, after: &Tensor) {
        let rounded = after.to_kind(exact.kind()) - before;
        let dot_with_exact = |change: Tensor| (change * exact).sum(Kind::Float).double_value(&[]);
        self.kept += dot_with_exact(rounded);
        self.total += dot_with_exact(exact.shallow_clone());
    }

    /// The lost fraction, if it exceeds [`TOLERATED`].
    pub(crate) fn share(&self) -> Option<f64> {
        Some(1.0 - self.kept / self.total).filter(|lost| *lost > TOLERATED)
    }
}

impl Model {
    /// The fraction of this f32 model's change from `source` that rounding it to the nearest bf16 numbers loses, if significant;
    /// measured on this rank's matrices.
    pub fn narrowing_loss(&self, source: &Checkpoint) -> Result<Option<f64>> {
        let is_trained = |p: &&Parameter| match &self.adapted {
            Some(adapted) => adapted.adapts(p),
            None => p.role == Role::Linear,
        };
        let trained = self.layout.parameters.iter().filter(is_trained);
        let local_pieces =
            trained.filter_map(|parameter| Some((parameter, self.zero_shards.piece(&parameter.slot)?.0)));

        let mut loss = RoundingLoss::default();
        for (parameter, range) in RoundingLoss::sample(local_pieces.collect()) {
            let before = parameter.shard_of(&source.whole_parameter(parameter, Dtype::F32)?);
            let before = before.reshape([-1]).narrow(0, range.start, length(&range));
            let (_, after) = self.merged_piece(parameter).expect("this rank holds a piece");
            let after = after.to_device(Device::Cpu);
            loss.add(&(&after - &before), &before.to_kind(Kind::BFloat16), &after.to_kind(Kind::BFloat16));
            rlhf_base::progress::advance();
        }
        Ok(loss.share())
    }
}
