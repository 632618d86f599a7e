//! The linear layers of an MoE's local experts as grouped GEMMs, dense or compact, with LoRA terms and their gradients.
//!
//! A token has one row, called a *copy*, for each of its `k` selected experts, and the rows are sorted by expert.
//!
//! A bias is treated as a weight matrix whose only input feature is the constant 1. The same grouped GEMM then adds the
//! right expert's bias to each row.

use std::ops::Range;

use rlhf_checkpoint::layers::LinearOp;
use rlhf_kernels::moe::{Dispatch, StackedMatrices};
use rlhf_kernels::nf4::Nf4;
use tch::Tensor;

use crate::ops::expect_kernel;
use crate::ops::linear::{GradBuffer, LoraTerm, Matrix, Weight};

/// A linear layer of stacked experts, bound to its layer's parameters. Inputs and outputs are rows in expert order.
#[derive(Clone, Copy)]
pub(crate) struct GroupedLinear<'w> {
    op: &'w LinearOp,
    params: &'w [Weight],
    dispatch: &'w Dispatch,
}

impl<'w> GroupedLinear<'w> {
    pub fn new(op: &'w LinearOp, params: &'w [Weight], dispatch: &'w Dispatch) -> Self {
        GroupedLinear { op, params, dispatch }
    }

    /// `x Wᵀ + b`, with the bias only on the rank that owns it.
    pub fn forward(&self, x: &Tensor) -> Tensor {
        let Weight { matrix, term } = &self.params[self.op.weight];
        let mut y = self.product(x, matrix, None);
        if let Some(LoraTerm { a, b }) = term {
            y = self.product(&self.product(x, a, None), b, Some(y));
        }
        match self.owned_bias() {
            Some(bias) => self.product(&ones(x), &bias, Some(y)),
            None => y,
        }
    }

    /// The gradient of the input, given that of the output.
    pub fn backward_input(&self, d_y: &Tensor) -> Tensor {
        let Weight { matrix, term } = &self.params[self.op.weight];
        let d_x = self.transposed_product(d_y, matrix, None);
        match term {
            Some(LoraTerm { a, b }) => self.transposed_product(&self.transposed_product(d_y, b, None), a, Some(d_x)),
            None => d_x,
        }
    }

    /// The dot product of each copy's output with its row of `d_y`, `[tokens, k]`, which is the gradient of its routing
    /// weight. It needs no outputs, because (x Wᵀ) · d_y = x · d_x, where `d_x` is [`GroupedLinear::backward_input`] of
    /// `d_y`.
    pub fn output_dots(&self, x: &Tensor, d_x: &Tensor, d_y: &Tensor) -> Tensor {
        let dots = |left: &Tensor, right: &Tensor| expect_kernel(self.dispatch.dots(left, right));
        match self.owned_bias() {
            Some(bias) => dots(x, d_x) + dots(&ones(x), &self.transposed_product(d_y, &bias, None)),
            None => dots(x, d_x),
        }
    }

    /// Accumulates the gradients of the weight and the bias, or of the LoRA term. `weights`, `[tokens, k]`, are the factors of
    /// the outputs, if they have any.
    pub fn backward_weights(&self, grads: &[GradBuffer], x: &Tensor, d_y: &Tensor, weights: Option<&Tensor>) {
        let weighted = |x: &Tensor| match weights {
            Some(weights) => expect_kernel(self.dispatch.scale(x, weights)),
            None => x.shallow_clone(),
        };
        let add = |sums: &Tensor, x: &Tensor, d_y: &Tensor| expect_kernel(self.dispatch.backward_weights(sums, x, d_y));

        match (&grads[self.op.weight], &self.params[self.op.weight].term) {
            (GradBuffer::Dense(d_weight), _) => {
                add(d_weight, &weighted(x), d_y);
                if let Some(bias) = self.op.bias {
                    add(&grads[bias].dense().unsqueeze(1), &weighted(&ones(x)), d_y);
                }
            }
            (GradBuffer::Lora(Some(d_term)), Some(LoraTerm { a, b })) => {
                add(&d_term.a, x, &weighted(&self.transposed_product(d_y, b, None)));
                add(&d_term.b, &weighted(&self.product(x, a, None)), d_y);
            }
            (GradBuffer::Lora(_), _) => {}
        }
    }

    /// The bias as `[experts · outputs, 1]`, if this rank adds it.
    fn owned_bias(&self) -> Option<Tensor> {
        if !self.op.owns_bias {
            return None;
        }
        let bias = self.op.bias?;
        Some(self.params[bias].tensor().unsqueeze(1))
    }

    fn product(&self, x: &Tensor, right: &dyn StackedMatrices, onto: Option<Tensor>) -> Tensor {
        expect_kernel(self.dispatch.forward(x, right, onto))
    }

    fn transposed_product(&self, x: &Tensor, right: &dyn StackedMatrices, onto: Option<Tensor>) -> Tensor {
        expect_kernel(self.dispatch.backward_input(x, right, onto))
    }
}

impl StackedMatrices for Matrix {
    fn experts(&self, range: Range<i64>, count: i64) -> Tensor {
        let expert_rows = match self {
            Matrix::Dense(matrix) | Matrix::F32InBf16(matrix) => matrix.size()[0],
            Matrix::Nf4(weights, _) => weights.size()[0],
        } / count;
        let rows = self.narrow(range.start * expert_rows, (range.end - range.start) * expert_rows);
        rows.operand()
    }

    fn nf4(&self) -> Option<&Nf4> {
        match self {
            Matrix::Dense(_) | Matrix::F32InBf16(_) => None,
            Matrix::Nf4(weights, _) => Some(weights),
        }
    }
}

/// The input of a bias, `[rows, 1]`.
fn ones(x: &Tensor) -> Tensor {
    Tensor::ones([x.size()[0], 1], (x.kind(), x.device()))
}
