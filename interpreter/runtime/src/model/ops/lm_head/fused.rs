//! The head by the kernels of [`rlhf_kernels::logp`].
//!
//! Logits come in chunks of the vocabulary that have all lines, so each row of the weight and of its gradient is used once.

use rlhf_comm::Combine;
use rlhf_kernels::logp::Distributions;
use rlhf_kernels::product::add_product;
use tch::{Kind, Tensor};

use super::{Head, TokenScores};
use crate::model::ops::{linear_backward, logits};
use crate::model::parallel::process_groups::unwind_if_lost;
use crate::sizes::SIZES;

/// What the way back needs.
#[derive(Debug)]
pub struct Known {
    distributions: Distributions,
    /// The first chunks; the others are computed again.
    logits: Vec<Tensor>,
}

impl Head<'_> {
    /// Whether the kernels are made for these hidden states.
    pub(super) fn is_fused(&self, hidden: &Tensor) -> bool {
        hidden.kind() != Kind::Double && self.cap.is_none() && hidden.numel() > 0
    }

    /// See [`Head::forward`].
    pub(super) fn forward_fused(
        &self,
        hidden: &Tensor,
        targets: &Tensor,
        want_entropy: bool,
    ) -> Result<TokenScores, String> {
        let lines = hidden.size()[0];
        let mut known = Known {
            distributions: Distributions::new(targets, self.temperature),
            logits: vec![],
        };
        for (start, width) in self.vocabulary_chunks(lines) {
            let logits = logits(hidden, &self.weight.narrow(0, start, width));
            known.distributions.fold(&logits, self.first + start)?;
            if (start + width) * lines <= self.kept {
                known.logits.push(logits);
            }
        }
        if !self.is_alone() {
            let among_ranks =
                |how| move |own: &Tensor| unwind_if_lost(self.group.all_reduce(own, how));
            known
                .distributions
                .join(among_ranks(Combine::Max), among_ranks(Combine::Sum))?;
        }
        let [logp, entropy] = known.distributions.scores()?;
        Ok(TokenScores {
            logp,
            entropy: want_entropy.then_some(entropy),
            known: Some(known),
        })
    }

    /// See [`Head::backward`]. Lines without a slope, such as those of clipped tokens, are left out.
    pub(super) fn backward_fused(
        &self,
        hidden: &Tensor,
        known: Known,
        d_logp: &Tensor,
        d_entropy: Option<&Tensor>,
        d_weight: Option<Tensor>,
    ) -> Result<Tensor, String> {
        let (lines, kind) = (hidden.size()[0], hidden.kind());
        let sloped = d_logp
            .logical_or(d_entropy.unwrap_or(d_logp))
            .nonzero()
            .view(-1);
        let own = |all: &Tensor| {
            if sloped.size() == [lines] {
                all.shallow_clone()
            } else {
                all.index_select(0, &sloped)
            }
        };
        let (states, d_logp, d_entropy) = (own(hidden), own(d_logp), d_entropy.map(own));
        let (distributions, mut kept) = (
            known.distributions.select(&sloped),
            known.logits.into_iter(),
        );
        let mut d_states = Tensor::zeros(states.size(), (Kind::Float, hidden.device()));
        for (start, width) in self.vocabulary_chunks(lines).filter(|_| sloped.numel() > 0) {
            let weight = self.weight.narrow(0, start, width);
            let logits = kept
                .next()
                .map_or_else(|| logits(&states, &weight), |all| own(&all));
            let d_logits = distributions.gradient(
                &logits,
                self.first + start,
                &d_logp,
                d_entropy.as_ref(),
                kind,
            )?;
            add_product(&mut d_states, &d_logits, &weight);
            if let Some(d_weight) = &d_weight {
                linear_backward(&states, &d_logits, &mut d_weight.narrow(0, start, width));
            }
        }
        Ok(hidden
            .zeros_like()
            .index_copy_(0, &sloped, &self.sum(d_states.to_kind(kind))))
    }

    /// The tokens that are here in parts, starts and widths.
    fn vocabulary_chunks(&self, lines: i64) -> impl Iterator<Item = (i64, i64)> + use<> {
        let (count, most) = (self.weight.size()[0], 1 + SIZES.head_logits / lines);
        let width = (most as usize).next_multiple_of(SIZES.vocabulary_block);
        let starts = (0..count).step_by(width);
        starts.map(move |start| (start, (width as i64).min(count - start)))
    }
}
