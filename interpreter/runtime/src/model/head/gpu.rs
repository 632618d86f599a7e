//! The head on a GPU, by the kernels of [`rlhf_kernels::logp`].
//!
//! Logits are f32 and come in chunks of the vocabulary that have all lines, so each row of the weight
//! and of its gradient is used once. A logit is read once on the way there and once on the way back.

use rlhf_comm::Combine;
use rlhf_kernels::cuda::{Gpu, Out, Span, gpu};
use rlhf_kernels::logp::Logits;
use rlhf_kernels::logp::gpu::{Chunk, Sums, Turn};
use tch::{Device, Kind, Tensor};

use super::{Head, LOGITS, Scores};
use crate::model::groups::connected;
use crate::model::ops::{add_product, ended, logits};

/// A chunk is a multiple of so many tokens: matrix products and kernels take them together.
const TOGETHER: usize = 256;

/// What is known of each line's distribution: enough to go back without a sum over the vocabulary.
#[derive(Debug)]
pub struct Distributions {
    gpu: Gpu,
    /// f64 `[lines]`.
    tops: Tensor,
    /// f64 `[3, lines]`.
    sums: Tensor,
}

impl Distributions {
    fn new(ordinal: usize, lines: i64) -> Distributions {
        let numbers = (Kind::Double, Device::Cuda(ordinal));
        Distributions {
            gpu: ended(gpu(ordinal)),
            tops: Tensor::empty([lines], numbers),
            sums: Tensor::empty([3, lines], numbers),
        }
    }

    /// Makes the sums of some tokens those of all, of which the others in `head.group` have the rest.
    fn join(&mut self, head: &Head) -> Result<(), String> {
        let tops = self.tops.copy();
        connected(head.group.all_reduce(&tops, Combine::Max));
        let mut sums = Sums {
            tops: Out::of(&mut self.tops)?,
            sums: Out::of(&mut self.sums)?,
        };
        sums.rescale(&self.gpu, Span::of(&tops)?)?;
        connected(head.group.all_reduce(&self.sums, Combine::Sum));
        Ok(())
    }
}

impl Head<'_> {
    /// The GPU that has the hidden states, where the kernels are made for them.
    pub(super) fn gpu(&self, hidden: &Tensor) -> Option<usize> {
        let kinds = [Kind::Float, Kind::BFloat16, Kind::Half];
        match hidden.device() {
            Device::Cuda(ordinal)
                if kinds.contains(&hidden.kind()) && self.cap.is_none() && hidden.numel() > 0 =>
            {
                Some(ordinal)
            }
            _ => None,
        }
    }

    /// See [`Head::forward`].
    pub(super) fn forward_on_gpu(
        &self,
        ordinal: usize,
        hidden: &Tensor,
        targets: &Tensor,
        want_entropy: bool,
    ) -> Result<Scores, String> {
        let lines = hidden.size()[0];
        let mut known = Distributions::new(ordinal, lines);
        for (start, width) in self.vocabulary_chunks(lines) {
            let logits = logits(hidden, &self.weight.narrow(0, start, width));
            let turn = match start {
                0 => Turn::First,
                _ => Turn::Later,
            };
            let mut sums = Sums {
                tops: Out::of(&mut known.tops)?,
                sums: Out::of(&mut known.sums)?,
            };
            sums.fold(&known.gpu, &self.chunk(&logits, start, targets)?, turn)?;
        }
        if !self.is_alone() {
            known.join(self)?;
        }
        let room = || Tensor::empty([lines], (Kind::Float, hidden.device()));
        let (mut logp, mut entropy) = (room(), want_entropy.then(room));
        let sums = Sums {
            tops: Out::of(&mut known.tops)?,
            sums: Out::of(&mut known.sums)?,
        };
        let entropies = entropy.as_mut().map(Out::of).transpose()?;
        sums.scores(&known.gpu, Out::of(&mut logp)?, entropies)?;
        Ok(Scores {
            logp,
            entropy,
            known: Some(known),
        })
    }

    /// See [`Head::backward`].
    pub(super) fn backward_on_gpu(
        &self,
        hidden: &Tensor,
        targets: &Tensor,
        known: &Distributions,
        d_logp: &Tensor,
        d_entropy: Option<&Tensor>,
        d_weight: &mut Tensor,
    ) -> Result<Tensor, String> {
        let (mut tops, mut sums) = (known.tops.shallow_clone(), known.sums.shallow_clone());
        let sums = Sums {
            tops: Out::of(&mut tops)?,
            sums: Out::of(&mut sums)?,
        };
        let mut d_hidden = Tensor::zeros(hidden.size(), (Kind::Float, hidden.device()));
        for (start, width) in self.vocabulary_chunks(hidden.size()[0]) {
            let weight = self.weight.narrow(0, start, width);
            let logits = logits(hidden, &weight);
            let mut d_logits = Tensor::empty(logits.size(), (hidden.kind(), hidden.device()));
            sums.gradient(
                &known.gpu,
                &self.chunk(&logits, start, targets)?,
                Span::of(d_logp)?,
                d_entropy.map(Span::of).transpose()?,
                Out::of(&mut d_logits)?,
            )?;
            add_product(&mut d_hidden, &d_logits, &weight);
            let mut d_weight = d_weight.narrow(0, start, width);
            add_product(&mut d_weight, &d_logits.tr(), hidden);
        }
        Ok(self.sum(d_hidden.to_kind(hidden.kind())))
    }

    /// The tokens that are here in parts, starts and widths.
    fn vocabulary_chunks(&self, lines: i64) -> impl Iterator<Item = (i64, i64)> + use<> {
        let (count, most) = (self.weight.size()[0], 1 + LOGITS / lines);
        let width = (most as usize).next_multiple_of(TOGETHER);
        let starts = (0..count).step_by(width);
        starts.map(move |start| (start, (width as i64).min(count - start)))
    }

    /// Logits of the tokens here from `start` on, as the kernels take them.
    fn chunk<'a>(
        &self,
        logits: &'a Tensor,
        start: i64,
        targets: &'a Tensor,
    ) -> Result<Chunk<'a>, String> {
        Ok(Chunk {
            logits: Span::of(logits)?,
            width: logits.size()[1] as usize,
            first: (self.first + start) as usize,
            targets: Span::of(targets)?,
            rule: Logits {
                cap: None,
                temperature: self.temperature,
            },
        })
    }
}
