//! RMSNorm and LayerNorm on tensors, with their gradients.

use rlhf_checkpoint::config::Norm;
use rlhf_checkpoint::layers::NormOp;
use tch::Tensor;

use crate::ops::linear::{GradBuffer, Weight};
use crate::ops::{expect_kernel, variant};
use crate::params::weights::NormWeights;

impl NormWeights<Tensor> {
    /// The parameters of a norm of a layer.
    pub(crate) fn of(op: &NormOp, params: &[Weight]) -> Self {
        NormWeights { weight: params[op.weight].matrix.dense(), bias: op.bias.map(|bias| params[bias].matrix.dense()) }
    }

    /// Normalises each row of `x`, `[rows, width]`. The result has the weights' dtype.
    pub(crate) fn forward(&self, rule: &Norm, x: &Tensor) -> Tensor {
        expect_kernel(variant(x).norm_as(self.weight.kind(), rule, x, &self.weight, self.bias.as_ref()))
    }

    /// Accumulates into `d_x` and `d_weights` (f32 at least), given the gradient of the output.
    pub(crate) fn backward(&self, rule: &Norm, x: &Tensor, d_y: &Tensor, d_x: &mut Tensor, d_weights: &mut Self) {
        let sums = expect_kernel(variant(x).norm_backward(rule, x, &self.weight, d_y, d_x));
        d_weights.weight += sums.get(0);
        if let Some(d_bias) = &mut d_weights.bias {
            *d_bias += sums.get(1);
        }
    }
}

pub(crate) fn forward(op: &NormOp, params: &[Weight], x: &Tensor) -> Tensor {
    NormWeights::of(op, params).forward(&op.rule, x)
}

/// Accumulates into `d_x` and `grads`, given the gradient of the output.
pub(crate) fn backward(
    op: &NormOp,
    params: &[Weight],
    grads: &[GradBuffer],
    x: &Tensor,
    d_y: &Tensor,
    d_x: &mut Tensor,
) {
    let mut d_weights = NormWeights { weight: grads[op.weight].dense(), bias: op.bias.map(|bias| grads[bias].dense()) };
    NormWeights::of(op, params).backward(&op.rule, x, d_y, d_x, &mut d_weights);
}
