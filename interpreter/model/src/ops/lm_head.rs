//! The LM head with a chunked, vocabulary-parallel cross-entropy: log-probability and entropy per token, and their gradients.
//!
//! This file is the unfused path, for f64 and soft-capped logits.

mod fused;
mod truncation;

use rlhf_comm::{Combine, Group};
use rlhf_kernels::product::add_product;
use rlhf_kernels::sample::Rule;
use tch::{Device, Kind, Tensor};

use crate::ops::linear::{GradBuffer, LoraTerm};
use crate::ops::{expect_kernel, linear_backward, times, wide};
use crate::parallel::process_groups::unwind_if_lost;
use crate::sizes::SIZES;

/// The LM head of one pass.
#[derive(Debug)]
pub struct LmHead<'m> {
    /// This rank's vocabulary shard of the weight, `[shard, hidden]`.
    pub weight: &'m Tensor,
    /// The LoRA term of that shard.
    pub term: Option<&'m LoraTerm>,
    /// The first token id of the shard.
    pub first: i64,
    /// Tokens of all shards.
    pub vocabulary: i64,
    /// The tensor-parallel group.
    pub group: &'m dyn Group,
    /// The soft cap c: logits x become c · tanh(x / c).
    pub cap: Option<f64>,
    /// Divisor of the logits; positive.
    pub temperature: f64,
    /// The sampling rule whose top-k, top-p and min-p apply, if it has any.
    pub truncation: Option<Rule>,
    /// Maximum logits to save for backward; the rest is recomputed.
    pub kept: i64,
}

/// Per-token outputs of the head, f32 at least, `[tokens]`.
#[derive(Debug)]
pub struct TokenScores {
    /// Log-probability of each target.
    pub logp: Tensor,
    /// Entropy of each distribution in nats, where asked for.
    pub entropy: Option<Tensor>,
    /// State for the fused backward pass.
    pub(crate) saved: Option<fused::FusedSaved>,
}

impl LmHead<'_> {
    /// Scores `targets` `[tokens]` under the hidden states that predict them `[tokens, hidden]`.
    pub fn forward(&self, hidden: &Tensor, targets: &Tensor, want_entropy: bool) -> TokenScores {
        if self.is_fused(hidden) {
            return expect_kernel(self.forward_fused(hidden, targets, want_entropy));
        }

        let mut logps = Vec::new();
        let mut entropies = Vec::new();
        let mut scratch = SoftmaxBuffer::new(self, hidden);
        for (start, len) in scratch.chunks() {
            let targets = targets.narrow(0, start, len);
            let logp = scratch.log_softmax(self, &hidden.narrow(0, start, len), &targets);
            let (indices, is_local) = self.local_targets(&targets);
            let target_logp = logp.gather(1, &indices, false);
            logps.push(masked(target_logp, &is_local).squeeze_dim(1));
            if want_entropy {
                let kind = logp.kind();
                let mean = (logp.exp() * &logp).sum_dim_intlist([1i64].as_slice(), false, kind);
                entropies.push(mean.neg());
            }
        }

        TokenScores {
            logp: self.sum(concat(&logps, hidden.kind())),
            entropy: want_entropy.then(|| self.sum(concat(&entropies, hidden.kind()))),
            saved: None,
        }
    }

    /// The logits of `width` tokens of this shard from `start` on, before soft-capping, `[rows, width]`.
    pub(crate) fn project(&self, hidden: &Tensor, start: i64, width: i64) -> Tensor {
        let mut logits = crate::ops::logits(hidden, &self.weight.narrow(0, start, width));
        if let Some(LoraTerm { a, b }) = self.term {
            add_product(&mut logits, &times(hidden, &a.tr()), &b.narrow(0, start, width).tr());
        }
        logits
    }

    /// The backward pass of [`LmHead::project`] for the vocabulary chunk at `start`. Accumulates into `grad` the
    /// gradient of the weight, or of its LoRA term. `d_hidden` receives only the gradient through the LoRA term; the
    /// caller adds the gradient through the weight.
    fn accumulate(&self, hidden: &Tensor, start: i64, d_logits: &Tensor, grad: &GradBuffer, d_hidden: &mut Tensor) {
        let chunk = |table: &Tensor| table.narrow(0, start, d_logits.size()[1]);
        match (grad, self.term) {
            (GradBuffer::Dense(d_weight), _) => linear_backward(hidden, d_logits, &mut chunk(d_weight)),
            (GradBuffer::Lora(Some(d_term)), Some(LoraTerm { a, b })) => {
                let d_low_rank = times(d_logits, &chunk(b));
                add_product(d_hidden, &d_low_rank, a);
                linear_backward(hidden, &d_low_rank, &mut d_term.a.shallow_clone());
                linear_backward(&times(hidden, &a.tr()), d_logits, &mut chunk(&d_term.b));
            }
            (GradBuffer::Lora(_), _) => {}
        }
    }

    fn is_alone(&self) -> bool {
        self.group.members().len() == 1
    }

    /// Tokens of the largest vocabulary shard. Sizes of collectives follow from it, since shards can differ by one.
    fn widest_shard(&self) -> i64 {
        (self.vocabulary as usize).div_ceil(self.group.members().len()) as i64
    }

    /// All-reduces the partial results of the vocabulary shards.
    fn sum(&self, partial: Tensor) -> Tensor {
        if !self.is_alone() && partial.numel() > 0 {
            unwind_if_lost(self.group.all_reduce(&partial, Combine::Sum));
        }
        partial
    }

    /// The index of each of `targets` `[tokens]` in this shard, `[tokens, 1]`, and a mask of those that are in it; no mask without
    /// `tp`.
    fn local_targets(&self, targets: &Tensor) -> (Tensor, Option<Tensor>) {
        let targets = targets.unsqueeze(1);
        if self.is_alone() {
            return (targets, None);
        }
        let indices = targets - self.first;
        let count = self.weight.size()[0];
        let is_local = indices.ge(0).logical_and(&indices.lt(count));
        (indices.clamp(0, count - 1), Some(is_local))
    }

    /// Log of this shard's probability mass per token, `[tokens, 1]`, given its logsumexp `shard_lse`. It turns the shard's softmax into
    /// its part of the global one.
    fn log_mass(&self, shard_lse: &Tensor) -> Tensor {
        let max = shard_lse.copy();
        unwind_if_lost(self.group.all_reduce(&max, Combine::Max));
        let global_lse = self.sum((shard_lse - &max).exp()).log() + max;
        shard_lse - global_lse
    }

    /// Accumulates the weight's gradient into `d_weight` (f32), if it is trained, and returns the gradient of `hidden`, given the
    /// gradients of the `scores` from [`LmHead::forward`]. `d_entropy` is ignored unless entropy was asked for.
    ///
    /// With p the distribution, H its entropy and z the logits over temperature: ∂logp/∂z = onehot − p and ∂H/∂z = −p (log p + H).
    pub fn backward(
        &self,
        hidden: &Tensor,
        targets: &Tensor,
        scores: TokenScores,
        d_logp: &Tensor,
        d_entropy: Option<&Tensor>,
        d_weight: &GradBuffer,
    ) -> Tensor {
        let entropy = scores.entropy.as_ref().zip(d_entropy);
        if let Some(saved) = scores.saved {
            let d_entropy = entropy.map(|(_, d_entropy)| d_entropy);
            return expect_kernel(self.backward_fused(hidden, saved, d_logp, d_entropy, d_weight));
        }

        let d_hidden = Tensor::empty(hidden.size(), (hidden.kind(), hidden.device()));
        let mut scratch = SoftmaxBuffer::new(self, hidden);
        let scale = 1.0 / self.temperature;
        for (start, len) in scratch.chunks() {
            let targets = targets.narrow(0, start, len);
            let rows = hidden.narrow(0, start, len);
            let part = |t: &Tensor| t.narrow(0, start, len).unsqueeze(1);
            let d_target = part(d_logp) * scale;

            let mut d_logits = match entropy {
                None => {
                    let mut p = scratch.softmax(self, &rows, &targets);
                    p.g_mul_(&-&d_target)
                }
                Some((entropy, d_entropy)) => {
                    let logp = scratch.log_softmax(self, &rows, &targets);
                    let derivative = (&logp + part(entropy)) * (part(d_entropy) * scale) + &d_target;
                    logp.exp() * -derivative
                }
            };
            let (indices, is_local) = self.local_targets(&targets);
            let _ = d_logits.scatter_add_(1, &indices, &masked(d_target, &is_local));
            if let Some(derivative) = &scratch.derivative {
                let _ = d_logits.g_mul_(derivative);
            }

            let d_logits = d_logits.to_kind(hidden.kind());
            let mut d_rows = times(&d_logits, self.weight);
            self.accumulate(&rows, 0, &d_logits, d_weight, &mut d_rows);
            d_hidden.narrow(0, start, len).copy_(&d_rows);
        }
        self.sum(d_hidden)
    }
}

/// Zeroes the values of targets outside this shard.
fn masked(values: Tensor, is_local: &Option<Tensor>) -> Tensor {
    match is_local {
        None => values,
        Some(is_local) => {
            let is_local = is_local.to_kind(values.kind());
            values * is_local
        }
    }
}

/// The softmax buffer that all chunks of tokens reuse.
struct SoftmaxBuffer {
    tokens: i64,
    rows: i64,
    normalized: Tensor,
    /// The derivative of the soft cap at the last chunk's logits.
    derivative: Option<Tensor>,
}

impl SoftmaxBuffer {
    fn new(head: &LmHead, hidden: &Tensor) -> SoftmaxBuffer {
        let vocabulary = head.weight.size()[0];
        let tokens = hidden.size()[0];
        let rows = (SIZES.head_logits / head.widest_shard()).clamp(1, tokens.max(1));
        let buffer = |kind| Tensor::empty([rows, vocabulary], (kind, hidden.device()));
        SoftmaxBuffer { tokens, rows, normalized: buffer(wide(hidden.kind())), derivative: None }
    }

    /// The start and length of each chunk.
    fn chunks(&self) -> impl Iterator<Item = (i64, i64)> + use<> {
        let tokens = self.tokens;
        let rows = self.rows;
        (0..tokens).step_by(rows as usize).map(move |start| (start, rows.min(tokens - start)))
    }

    fn log_softmax(&mut self, head: &LmHead, hidden: &Tensor, targets: &Tensor) -> Tensor {
        let out = self.normalized.narrow(0, 0, hidden.size()[0]);
        let logits = self.logits(head, hidden, targets);
        let mut logp = logits.internal_log_softmax_out(&out, 1, false);
        if !head.is_alone() {
            // Since logp = logits − lse in every column, the rows' maxima give the log-sum-exp.
            let shard_lse = row_max(&logits) - row_max(&logp);
            logp += head.log_mass(&shard_lse);
        }
        logp
    }

    fn softmax(&mut self, head: &LmHead, hidden: &Tensor, targets: &Tensor) -> Tensor {
        let out = self.normalized.narrow(0, 0, hidden.size()[0]);
        let logits = self.logits(head, hidden, targets);
        let mut probabilities = logits.internal_softmax_out(&out, 1, false);
        if head.is_alone() {
            return probabilities;
        }
        let shard_lse = row_max(&logits) - row_max(&probabilities).log();
        probabilities.g_mul_(&head.log_mass(&shard_lse).exp())
    }

    /// Logits over temperature, f32 at least.
    fn logits(&mut self, head: &LmHead, hidden: &Tensor, targets: &Tensor) -> Tensor {
        let truncation = head.truncate(hidden, targets);
        let logits = head.project(hidden, 0, head.weight.size()[0]);
        let mut logits = logits.to_kind(wide(hidden.kind()));
        if let Some(cap) = head.cap {
            let mut softcapped = logits.g_div_scalar_(cap).tanh_();
            self.derivative = Some(1.0 - softcapped.square());
            logits = softcapped.g_mul_scalar_(cap);
        }
        if let Some(truncation) = truncation {
            truncation.mask(&mut logits, head.first);
        }
        if head.temperature == 1.0 { logits } else { logits.g_mul_scalar_(1.0 / head.temperature) }
    }
}

/// The maximum of each row, `[rows, 1]`.
fn row_max(values: &Tensor) -> Tensor {
    values.amax([1i64].as_slice(), true)
}

/// Concatenates the chunks' outputs of a model of dtype `kind`.
fn concat(parts: &[Tensor], kind: Kind) -> Tensor {
    if parts.is_empty() { Tensor::empty([0], (wide(kind), Device::Cpu)) } else { Tensor::cat(parts, 0) }
}
