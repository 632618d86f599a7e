//! The sign of a measurement over all variants of a batch.
//!
//! Some inputs of a loss are known only in a run. Each *variant* of a synthetic batch makes different guesses about
//! them.

use super::batch::Batch;
use super::evaluation::{Evaluation, ZERO};
use super::loss::Loss;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Effect {
    /// Positive in some variant.
    Raises,
    /// Negative in some variant, and positive in none.
    Lowers,
    /// Zero in every variant, up to rounding.
    Flat,
    /// A variant cannot be evaluated.
    Unknown,
}

impl Loss<'_> {
    /// The effect of training on the better responses.
    pub fn effect(&self, batch: &Batch) -> Effect {
        self.measure(batch, |pass| pass.preference())
    }

    /// The sign of `measurement` over all variants of a batch.
    pub fn measure(&self, batch: &Batch, measurement: impl Fn(&mut Evaluation) -> f64) -> Effect {
        let mut effect = Effect::Flat;
        for variant in batch.variants(self) {
            match Evaluation::new(self, variant).map(|mut pass| measurement(&mut pass)) {
                None => return Effect::Unknown,
                Some(x) if x > ZERO => return Effect::Raises,
                Some(x) if x < -ZERO => effect = Effect::Lowers,
                Some(_) => {}
            }
        }
        effect
    }

    /// Whether some variant has a gradient, and every such variant is faulty.
    pub fn always(&self, batch: &Batch, is_faulty: impl Fn(&mut Evaluation) -> bool) -> bool {
        // Score faulty variants as negative and sound ones as positive. The effect is then `Lowers` exactly if at least
        // one is faulty and none is sound.
        let verdict = |pass: &mut Evaluation| {
            let has_gradient = pass.trained().iter().any(|x| x.update.abs() > ZERO);
            match (has_gradient, is_faulty(pass)) {
                (false, _) => 0.0,
                (true, true) => -1.0,
                (true, false) => 1.0,
            }
        };
        self.measure(batch, verdict) == Effect::Lowers
    }
}
