//! The fused linear cross-entropy of the LM head, by the online-softmax kernels of [`rlhf_kernels::logp`].
//!
//! Logits are computed in vocabulary chunks over all tokens, so each row of the weight and of its gradient is touched once.

use rlhf_comm::Combine;
use rlhf_kernels::KernelError;
use rlhf_kernels::logp::Distributions;
use rlhf_kernels::product::add_product;
use tch::{Kind, Tensor};

use super::truncation::Truncation;
use super::{LmHead, TokenScores};
use crate::ops::linear::GradBuffer;
use crate::parallel::process_groups::unwind_if_lost;
use crate::sizes::SIZES;

/// State saved for backward.
#[derive(Debug)]
pub struct FusedSaved {
    distributions: Distributions,
    truncation: Option<Truncation>,
    /// The logits of the first chunks; the others are recomputed.
    logits: Vec<Tensor>,
}

impl LmHead<'_> {
    /// Whether the fused kernels support these hidden states.
    pub(super) fn is_fused(&self, hidden: &Tensor) -> bool {
        hidden.kind() != Kind::Double && self.cap.is_none() && hidden.numel() > 0
    }

    /// See [`LmHead::forward`].
    pub(super) fn forward_fused(
        &self,
        hidden: &Tensor,
        targets: &Tensor,
        want_entropy: bool,
    ) -> Result<TokenScores, KernelError> {
        let rows = hidden.size()[0];
        let mut saved = FusedSaved {
            distributions: Distributions::new(targets, self.temperature),
            truncation: self.truncate(hidden, targets),
            logits: vec![],
        };

        for (start, width) in self.vocabulary_chunks(rows) {
            let logits = self.chunk_logits(hidden, start, width, saved.truncation.as_ref());
            saved.distributions.fold(&logits, self.first + start)?;
            let logits_so_far = (start + width) * rows;
            if logits_so_far <= self.kept {
                saved.logits.push(logits);
            }
        }

        if !self.is_alone() {
            let all_reduce = |combine| move |partial: &Tensor| unwind_if_lost(self.group.all_reduce(partial, combine));
            saved.distributions.join(all_reduce(Combine::Max), all_reduce(Combine::Sum))?;
        }
        let [logp, entropy] = saved.distributions.scores()?;
        Ok(TokenScores { logp, entropy: want_entropy.then_some(entropy), saved: Some(saved) })
    }

    /// See [`LmHead::backward`]. Tokens with a zero gradient, such as clipped ones, are skipped.
    pub(super) fn backward_fused(
        &self,
        hidden: &Tensor,
        saved: FusedSaved,
        d_logp: &Tensor,
        d_entropy: Option<&Tensor>,
        d_weight: &GradBuffer,
    ) -> Result<Tensor, KernelError> {
        let rows = hidden.size()[0];
        let kind = hidden.kind();
        // The active rows are those where either gradient is not zero.
        let active = d_logp.logical_or(d_entropy.unwrap_or(d_logp)).nonzero().view(-1);
        let active_rows = |tensor: &Tensor| {
            if active.size() == [rows] { tensor.shallow_clone() } else { tensor.index_select(0, &active) }
        };
        let states = active_rows(hidden);
        let d_logp = active_rows(d_logp);
        let d_entropy = d_entropy.map(active_rows);
        let distributions = saved.distributions.select(&active);
        let truncation = saved.truncation.map(|truncation| truncation.select(&active));

        let mut saved_logits = saved.logits.into_iter();
        let mut d_states = Tensor::zeros(states.size(), (Kind::Float, hidden.device()));
        if active.numel() > 0 {
            for (start, width) in self.vocabulary_chunks(rows) {
                let weight = self.weight.narrow(0, start, width);
                let logits = match saved_logits.next() {
                    Some(logits) => active_rows(&logits),
                    None => self.chunk_logits(&states, start, width, truncation.as_ref()),
                };
                let d_logits =
                    distributions.gradient(&logits, self.first + start, &d_logp, d_entropy.as_ref(), kind)?;
                add_product(&mut d_states, &d_logits, &weight);
                self.accumulate(&states, start, &d_logits, d_weight, &mut d_states);
            }
        }
        Ok(hidden.zeros_like().index_copy_(0, &active, &self.sum(d_states.to_kind(kind))))
    }

    /// The logits of a vocabulary chunk, with those of removed tokens masked.
    fn chunk_logits(&self, hidden: &Tensor, start: i64, width: i64, truncation: Option<&Truncation>) -> Tensor {
        let mut logits = self.project(hidden, start, width);
        if let Some(truncation) = truncation {
            truncation.mask(&mut logits, self.first + start);
        }
        logits
    }

    /// The start and width of each chunk of this rank's vocabulary shard.
    pub(super) fn vocabulary_chunks(&self, rows: i64) -> impl Iterator<Item = (i64, i64)> + use<> {
        let count = self.weight.size()[0];
        let unaligned_width = 1 + SIZES.head_logits / rows;
        let width = (unaligned_width as usize).next_multiple_of(SIZES.vocabulary_block);
        let starts = (0..count).step_by(width);
        starts.map(move |start| (start, (width as i64).min(count - start)))
    }
}
