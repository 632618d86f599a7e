//! Fused, vocabulary-parallel cross-entropy: token log-probabilities and entropies from chunks of logits.

mod distributions;
pub mod gpu;

pub use distributions::Distributions;
pub(crate) use distributions::log_sum_exp;

/// Soft-capping and temperature, applied to logits before the softmax.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LogitTransform {
    /// Soft cap c: logits x become c · tanh(x / c).
    pub cap: Option<f64>,
    /// Divides the logits; positive.
    pub temperature: f64,
}

/// The log-probability of a token and the entropy of its distribution in nats.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Score {
    /// log p of the target.
    pub logp: f64,
    /// − Σ p log p.
    pub entropy: f64,
}

impl LogitTransform {
    fn capped(&self, logit: f32) -> f64 {
        let x = f64::from(logit);
        self.cap.map_or(x, |cap| cap * (x / cap).tanh()) / self.temperature
    }

    /// The score of `target` under a whole row of logits, `[vocabulary]`.
    ///
    /// The plain reference of the kernels.
    pub fn score(&self, logits: &[f32], target: usize) -> Score {
        let (logp, entropy) = self.distribution(logits);
        Score { logp: logp[target], entropy }
    }

    /// The gradient of `d_logp · logp + d_entropy · entropy` with respect to each logit, `[vocabulary]`.
    ///
    /// With p the distribution, H its entropy and z the logits over temperature: ∂logp/∂z = onehot − p and
    /// ∂H/∂z = −p (log p + H).
    pub fn gradient(&self, logits: &[f32], target: usize, d_logp: f64, d_entropy: f64) -> Vec<f64> {
        let (logps, entropy) = self.distribution(logits);
        let grads = logps.iter().zip(logits).enumerate();
        let grads = grads.map(|(token, (logp, logit))| {
            let p = logp.exp();
            let one_hot = f64::from(u8::from(token == target));
            let d_cap = self.cap.map_or(1.0, |cap| 1.0 - (f64::from(*logit) / cap).tanh().powi(2));
            // A token of probability 0 has no gradient.
            let entropy_term = if p > 0.0 { p * (logp + entropy) } else { 0.0 };
            ((one_hot - p) * d_logp - entropy_term * d_entropy) * d_cap / self.temperature
        });
        grads.collect()
    }

    /// The log-probabilities of all tokens, and the entropy.
    fn distribution(&self, logits: &[f32]) -> (Vec<f64>, f64) {
        let z: Vec<f64> = logits.iter().map(|x| self.capped(*x)).collect();
        let top = z.iter().copied().fold(f64::NEG_INFINITY, f64::max);
        let log_sum_exp = top + z.iter().map(|z| (z - top).exp()).sum::<f64>().ln();
        let logps: Vec<f64> = z.iter().map(|z| z - log_sum_exp).collect();

        let possible = logps.iter().filter(|logp| logp.exp() > 0.0);
        let entropy = -possible.map(|logp| logp.exp() * logp).sum::<f64>();
        (logps, entropy)
    }
}

#[cfg(test)]
mod tests;
