//! Norms with their gradients: of the residual stream, and of each head's query and key before positions are applied
//! (Henry et al., 2020).
//!
//! A LayerNorm is an RMSNorm of the centred line with a bias after it, so both share their mathematics.

use rlhf_checkpoint::NormKind;
use rlhf_checkpoint::config::Norm;
use tch::Tensor;

use super::config::Config;
use super::ops::{inverse_rms, rms_norm, rms_norm_backward, wide};
use super::weights::NormWeights;

/// What the backward pass needs beside the input, f32 `[lines, 1]`.
#[derive(Debug)]
pub(super) struct Moments {
    inverse: Tensor,
    mean: Option<Tensor>,
}

/// The passes through a [`Norm`].
pub(super) trait Passes {
    /// The norm of each line of `x` `[lines, width]`, and its moments.
    fn forward(&self, x: &Tensor, weights: &NormWeights<Tensor>) -> (Tensor, Moments);

    /// The norm once more, by its moments.
    fn again(&self, x: &Tensor, moments: &Moments, weights: &NormWeights<Tensor>) -> Tensor;

    /// Adds the gradient to `d_x` and to `d_weights` (f32), given that of the output.
    fn backward(
        &self,
        x: &Tensor,
        moments: &Moments,
        weights: &NormWeights<Tensor>,
        grad: Tensor,
        d_x: &mut Tensor,
        d_weights: &mut NormWeights<Tensor>,
    );
}

impl Passes for Norm {
    fn forward(&self, x: &Tensor, weights: &NormWeights<Tensor>) -> (Tensor, Moments) {
        let mean = (self.kind == NormKind::Layer)
            .then(|| x.mean_dim([1i64].as_slice(), true, wide(x.kind())));
        let inverse = match &mean {
            None => inverse_rms(x, self.eps),
            Some(mean) => inverse_rms(&centred(x, mean), self.eps),
        };
        let moments = Moments { inverse, mean };
        (self.again(x, &moments, weights), moments)
    }

    fn again(&self, x: &Tensor, moments: &Moments, weights: &NormWeights<Tensor>) -> Tensor {
        let weight = weight(self, weights);
        let Some(mean) = &moments.mean else {
            return rms_norm(x, &moments.inverse, &weight);
        };
        let mut y = rms_norm(&centred(x, mean), &moments.inverse, &weight);
        if let Some(bias) = &weights.bias {
            let _ = y.g_add_(&bias.to_kind(wide(x.kind())));
        }
        y.to_kind(x.kind())
    }

    fn backward(
        &self,
        x: &Tensor,
        moments: &Moments,
        weights: &NormWeights<Tensor>,
        grad: Tensor,
        d_x: &mut Tensor,
        d_weights: &mut NormWeights<Tensor>,
    ) {
        let (weight, inverse) = (weight(self, weights), &moments.inverse);
        let d_weight = &mut d_weights.weight;
        let Some(mean) = &moments.mean else {
            return rms_norm_backward(x, inverse, &weight, grad, d_x, d_weight);
        };
        if let Some(d_bias) = &mut d_weights.bias {
            *d_bias += grad.sum_dim_intlist([0i64].as_slice(), false, wide(grad.kind()));
        }
        let x = centred(x, mean);
        let mut d_centred = x.zeros_like();
        rms_norm_backward(&x, inverse, &weight, grad, &mut d_centred, d_weight);
        let along = d_centred.mean_dim([1i64].as_slice(), true, wide(x.kind()));
        *d_x += (d_centred - along).to_kind(d_x.kind());
    }
}

fn weight(norm: &Norm, weights: &NormWeights<Tensor>) -> Tensor {
    if norm.offset == 0.0 {
        weights.weight.shallow_clone()
    } else {
        weights.weight.to_kind(wide(weights.weight.kind())) + norm.offset
    }
}

fn centred(x: &Tensor, mean: &Tensor) -> Tensor {
    x.to_kind(wide(x.kind())) - mean
}

/// Queries and keys before their norms, one line a head, with the norms' moments.
#[derive(Debug)]
pub(super) struct Unnormed([(Tensor, Moments); 2]);

/// Norms the queries and keys of `qkv` in place.
pub(super) fn qk_forward(
    config: &Config,
    weights: &[NormWeights<Tensor>; 2],
    qkv: &mut Tensor,
) -> Unnormed {
    let parts = queries_and_keys(config, qkv);
    let norm = |part: &Tensor, weights: &NormWeights<Tensor>| {
        // A copy, since the part is overwritten.
        let lines = part.reshape([-1, config.head_dim as i64]).copy();
        let (normed, moments) = config.norm.forward(&lines, weights);
        part.shallow_clone()
            .copy_(&normed.view(part.size().as_slice()));
        (lines, moments)
    };
    let [q, k] = &parts;
    Unnormed([norm(q, &weights[0]), norm(k, &weights[1])])
}

/// Makes the gradients of normed queries and keys in `d_qkv` those of the queries and keys.
pub(super) fn qk_backward(
    config: &Config,
    weights: &[NormWeights<Tensor>; 2],
    unnormed: &Unnormed,
    d_qkv: &mut Tensor,
    d_weights: &mut [NormWeights<Tensor>; 2],
) {
    let parts = queries_and_keys(config, d_qkv);
    for (i, part) in parts.iter().enumerate() {
        let (lines, moments) = &unnormed.0[i];
        let grad = part.reshape([-1, config.head_dim as i64]).copy();
        let mut d_lines = grad.zeros_like();
        let (own, d_own) = (&weights[i], &mut d_weights[i]);
        let rule = &config.norm;
        rule.backward(lines, moments, own, grad, &mut d_lines, d_own);
        part.shallow_clone()
            .copy_(&d_lines.view(part.size().as_slice()));
    }
}

/// Views of the queries and of the keys.
fn queries_and_keys(config: &Config, qkv: &Tensor) -> [Tensor; 2] {
    let queries = (config.heads * config.head_dim) as i64;
    let keys = (config.kv_heads * config.head_dim) as i64;
    [qkv.narrow(1, 0, queries), qkv.narrow(1, queries, keys)]
}
