//! The head in chunks: log-probability and entropy of each token, and their gradients. What the kernels do not serve, f64 and
//! bounded logits, goes through single operators here.

mod fused;

use rlhf_comm::{Combine, Group};
use tch::{Device, Kind, Tensor};

use crate::model::ops::{expect_kernel, times, wide};
use crate::model::parallel::process_groups::unwind_if_lost;
use crate::sizes::SIZES;

/// The head of one call: its weight and the temperature that divides logits.
#[derive(Debug)]
pub struct Head<'m> {
    /// `[vocabulary, hidden]`, or the rows of some tokens.
    pub weight: &'m Tensor,
    /// The first of these tokens.
    pub first: i64,
    /// The ranks that have the others.
    pub group: &'m dyn Group,
    /// The bound c of logits x, which become c · tanh(x / c).
    pub cap: Option<f64>,
    /// Positive.
    pub temperature: f64,
    /// Logits that may be kept for the way back.
    pub kept: i64,
}

/// Per token, f32 at least, `[tokens]`.
#[derive(Debug)]
pub struct TokenScores {
    /// Log-probability of each target.
    pub logp: Tensor,
    /// Entropy of each distribution in nats, where asked for.
    pub entropy: Option<Tensor>,
    /// For the way back through the kernels.
    pub(crate) known: Option<fused::Known>,
}

impl Head<'_> {
    /// Scores `targets` `[tokens]` under the hidden states that predict them `[tokens, hidden]`.
    pub fn forward(&self, hidden: &Tensor, targets: &Tensor, want_entropy: bool) -> TokenScores {
        if self.is_fused(hidden) {
            return expect_kernel(self.forward_fused(hidden, targets, want_entropy));
        }
        let mut logps = Vec::new();
        let mut entropies = Vec::new();
        let mut scratch = Scratch::new(self, hidden);
        for (start, len) in scratch.chunks() {
            let logp = scratch.log_softmax(self, &hidden.narrow(0, start, len));
            let (chosen, here) = self.here(&targets.narrow(0, start, len));
            let own = logp.gather(1, &chosen, false);
            logps.push(among(own, &here).squeeze_dim(1));
            if want_entropy {
                let kind = logp.kind();
                let mean = (logp.exp() * &logp).sum_dim_intlist([1i64].as_slice(), false, kind);
                entropies.push(mean.neg());
            }
        }
        TokenScores {
            logp: self.sum(joined(&logps, hidden.kind())),
            entropy: want_entropy.then(|| self.sum(joined(&entropies, hidden.kind()))),
            known: None,
        }
    }

    fn is_alone(&self) -> bool {
        self.group.members().len() == 1
    }

    /// The sum of what each rank has for its tokens.
    fn sum(&self, partial: Tensor) -> Tensor {
        if !self.is_alone() && partial.numel() > 0 {
            unwind_if_lost(self.group.all_reduce(&partial, Combine::Sum));
        }
        partial
    }

    /// Rows of the weight for `targets` `[tokens]`, `[tokens, 1]`, and which of them are here; none where all
    /// are.
    fn here(&self, targets: &Tensor) -> (Tensor, Option<Tensor>) {
        let targets = targets.unsqueeze(1);
        if self.is_alone() {
            return (targets, None);
        }
        let (own, count) = (targets - self.first, self.weight.size()[0]);
        let here = own.ge(0).logical_and(&own.lt(count));
        (own.clamp(0, count - 1), Some(here))
    }

    /// The logarithm of the probability of each line that the tokens here have among all, `[lines, 1]`: what turns their
    /// distribution into a part of the whole one. `own` is the logarithm of the sum of their exponentials.
    fn share(&self, own: &Tensor) -> Tensor {
        let top = own.copy();
        unwind_if_lost(self.group.all_reduce(&top, Combine::Max));
        let all = self.sum((own - &top).exp()).log() + top;
        own - all
    }

    /// Adds the gradient of the weight to `d_weight` (f32), where it is trained, and returns that of `hidden`, given those
    /// of `scores`, which [`Head::forward`] gave. `d_entropy` counts only where entropy was asked for.
    ///
    /// With p the distribution, H its entropy and z the logits over temperature:
    /// ∂logp/∂z = onehot − p and ∂H/∂z = −p (log p + H).
    pub fn backward(
        &self,
        hidden: &Tensor,
        targets: &Tensor,
        scores: TokenScores,
        d_logp: &Tensor,
        d_entropy: Option<&Tensor>,
        mut d_weight: Option<Tensor>,
    ) -> Tensor {
        let entropy = scores.entropy.as_ref().zip(d_entropy);
        if let Some(known) = scores.known {
            let d_entropy = entropy.map(|(_, d_entropy)| d_entropy);
            return expect_kernel(self.backward_fused(hidden, known, d_logp, d_entropy, d_weight));
        }
        let d_hidden = Tensor::empty(hidden.size(), (hidden.kind(), hidden.device()));
        let mut scratch = Scratch::new(self, hidden);
        let scale = 1.0 / self.temperature;
        for (start, len) in scratch.chunks() {
            let lines = hidden.narrow(0, start, len);
            let part = |t: &Tensor| t.narrow(0, start, len).unsqueeze(1);
            let d_chosen = part(d_logp) * scale;
            let mut d_logits = match entropy {
                None => {
                    let mut p = scratch.softmax(self, &lines);
                    p.g_mul_(&-&d_chosen)
                }
                Some((entropy, d_entropy)) => {
                    let logp = scratch.log_softmax(self, &lines);
                    let slope = (&logp + part(entropy)) * (part(d_entropy) * scale) + &d_chosen;
                    logp.exp() * -slope
                }
            };
            let (chosen, here) = self.here(&targets.narrow(0, start, len));
            let _ = d_logits.scatter_add_(1, &chosen, &among(d_chosen, &here));
            if let Some(slope) = &scratch.slope {
                let _ = d_logits.g_mul_(slope);
            }
            let d_logits = d_logits.to_kind(hidden.kind());
            d_hidden
                .narrow(0, start, len)
                .copy_(&times(&d_logits, self.weight));
            if let Some(d_weight) = &mut d_weight {
                crate::model::ops::linear_backward(&lines, &d_logits, d_weight);
            }
        }
        self.sum(d_hidden)
    }
}

/// Numbers of the tokens that are here, and 0 for the others.
fn among(numbers: Tensor, here: &Option<Tensor>) -> Tensor {
    match here {
        None => numbers,
        Some(here) => {
            let here = here.to_kind(numbers.kind());
            numbers * here
        }
    }
}

/// A chunk-sized buffer, used by every chunk.
struct Scratch {
    tokens: i64,
    lines: i64,
    normalized: Tensor,
    /// The slope of the bound at the last chunk's logits.
    slope: Option<Tensor>,
}

impl Scratch {
    fn new(head: &Head, hidden: &Tensor) -> Scratch {
        let vocabulary = head.weight.size()[0];
        let tokens = hidden.size()[0];
        let lines = (SIZES.head_logits / vocabulary).clamp(1, tokens.max(1));
        let buffer = |kind| Tensor::empty([lines, vocabulary], (kind, hidden.device()));
        Scratch {
            tokens,
            lines,

            normalized: buffer(wide(hidden.kind())),
            slope: None,
        }
    }

    /// Starts and lengths.
    fn chunks(&self) -> impl Iterator<Item = (i64, i64)> + use<> {
        let (tokens, lines) = (self.tokens, self.lines);
        (0..tokens)
            .step_by(lines as usize)
            .map(move |start| (start, lines.min(tokens - start)))
    }

    fn log_softmax(&mut self, head: &Head, hidden: &Tensor) -> Tensor {
        let out = self.normalized.narrow(0, 0, hidden.size()[0]);
        let logits = self.logits(head, hidden);
        let mut own = logits.internal_log_softmax_out(&out, 1, false);
        if head.is_alone() {
            return own;
        }
        let sum = largest(&logits) - largest(&own);
        own.g_add_(&head.share(&sum))
    }

    fn softmax(&mut self, head: &Head, hidden: &Tensor) -> Tensor {
        let out = self.normalized.narrow(0, 0, hidden.size()[0]);
        let logits = self.logits(head, hidden);
        let mut own = logits.internal_softmax_out(&out, 1, false);
        if head.is_alone() {
            return own;
        }
        let sum = largest(&logits) - largest(&own).log();
        own.g_mul_(&head.share(&sum).exp())
    }

    /// Logits over temperature, f32 at least.
    fn logits(&mut self, head: &Head, hidden: &Tensor) -> Tensor {
        let logits = crate::model::ops::logits(hidden, head.weight);
        let mut logits = logits.to_kind(wide(hidden.kind()));
        if let Some(cap) = head.cap {
            let mut bent = logits.g_div_scalar_(cap).tanh_();
            self.slope = Some(1.0 - bent.square());
            logits = bent.g_mul_scalar_(cap);
        }
        if head.temperature == 1.0 {
            logits
        } else {
            logits.g_mul_scalar_(1.0 / head.temperature)
        }
    }
}

/// Of each line, `[lines, 1]`.
fn largest(numbers: &Tensor) -> Tensor {
    numbers.amax([1i64].as_slice(), true)
}

/// Numbers of a model of type `kind`, one after another.
fn joined(parts: &[Tensor], kind: Kind) -> Tensor {
    if parts.is_empty() {
        Tensor::empty([0], (wide(kind), Device::Cpu))
    } else {
        Tensor::cat(parts, 0)
    }
}
