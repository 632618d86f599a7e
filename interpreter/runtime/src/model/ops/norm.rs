//! Norms with their gradients: of the residual stream, and of each head's query and key before positions are applied
//! (Henry et al., 2020).

use rlhf_checkpoint::config::Norm;
use tch::Tensor;

use crate::model::config::Config;
use crate::model::ops::{expect_kernel, variant};
use crate::model::params::weights::NormWeights;

/// The passes through a [`Norm`].
pub(crate) trait Passes {
    /// The norm of each line of `x` `[lines, width]`.
    fn forward(&self, x: &Tensor, weights: &NormWeights<Tensor>) -> Tensor;

    /// Adds the gradient to `d_x` and to `d_weights` (f32), given that of the output.
    fn backward(
        &self,
        x: &Tensor,
        weights: &NormWeights<Tensor>,
        grad: &Tensor,
        d_x: &mut Tensor,
        d_weights: &mut NormWeights<Tensor>,
    );
}

impl Passes for Norm {
    fn forward(&self, x: &Tensor, weights: &NormWeights<Tensor>) -> Tensor {
        expect_kernel(variant(x).norm(self, x, &weights.weight, weights.bias.as_ref()))
    }

    fn backward(
        &self,
        x: &Tensor,
        weights: &NormWeights<Tensor>,
        grad: &Tensor,
        d_x: &mut Tensor,
        d_weights: &mut NormWeights<Tensor>,
    ) {
        let sums = expect_kernel(variant(x).norm_backward(self, x, &weights.weight, grad, d_x));
        d_weights.weight += sums.get(0);
        if let Some(d_bias) = &mut d_weights.bias {
            *d_bias += sums.get(1);
        }
    }
}

/// Queries and keys before their norms, one line per use of a norm.
#[derive(Debug)]
pub(crate) struct Unnormed([Tensor; 2]);

/// Norms the queries and keys of `qkv` in place.
pub(crate) fn qk_forward(
    config: &Config,
    weights: &[NormWeights<Tensor>; 2],
    qkv: &mut Tensor,
) -> Unnormed {
    let parts = queries_and_keys(config, qkv);
    let norm = |part: &Tensor, weights: &NormWeights<Tensor>| {
        // A copy, since the part is overwritten.
        let lines = part.reshape([-1, weights.weight.size()[0]]).copy();
        let normed = config.norm.forward(&lines, weights);
        part.shallow_clone()
            .copy_(&normed.view(part.size().as_slice()));
        lines
    };
    let [q, k] = &parts;
    Unnormed([norm(q, &weights[0]), norm(k, &weights[1])])
}

/// Makes the gradients of normed queries and keys in `d_qkv` those of the queries and keys.
pub(crate) fn qk_backward(
    config: &Config,
    weights: &[NormWeights<Tensor>; 2],
    unnormed: &Unnormed,
    d_qkv: &mut Tensor,
    d_weights: &mut [NormWeights<Tensor>; 2],
) {
    let parts = queries_and_keys(config, d_qkv);
    for (i, part) in parts.iter().enumerate() {
        let lines = &unnormed.0[i];
        let grad = part.reshape_as(lines).copy();
        let mut d_lines = grad.zeros_like();
        let (own, d_own) = (&weights[i], &mut d_weights[i]);
        let rule = &config.norm;
        rule.backward(lines, own, &grad, &mut d_lines, d_own);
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
