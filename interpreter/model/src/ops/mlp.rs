//! The MLP on tensors: SwiGLU, GeGLU or an activation without a gate, between two linear layers.

use std::slice::from_ref;

use rlhf_checkpoint::layers::{ActivationOp, MlpOp};
use tch::Tensor;

use crate::ops::linear::{GradBuffer, Linear, Weight};
use crate::ops::{expect_kernel, function, variant};

/// The input of the down projection, given the output of the up projection.
pub(crate) fn activate(op: &MlpOp, up: &Tensor) -> Tensor {
    match op.activation {
        ActivationOp::Fused(gate) => expect_kernel(variant(up).gate(gate, up)),
        ActivationOp::Function(function) => function::forward(function, from_ref(up), &[]),
    }
}

/// The gradient of `up`, and the activation, which is recomputed instead of saved. It may overwrite `d_activated`.
pub(crate) fn activate_backward(op: &MlpOp, up: &Tensor, d_activated: Tensor) -> (Tensor, Tensor) {
    match op.activation {
        ActivationOp::Fused(gate) => expect_kernel(variant(up).gate_backward(gate, up, d_activated)),
        ActivationOp::Function(function) => {
            let d_up = function::backward(function, from_ref(up), &[], &d_activated).remove(0);
            (d_up, activate(op, up))
        }
    }
}

/// Accumulates the gradients of the parameters and returns that of `x`. `up` is the saved output of the up projection.
pub(crate) fn backward(
    op: &MlpOp,
    params: &[Weight],
    grads: &[GradBuffer],
    x: &Tensor,
    up: &Tensor,
    d_y: &Tensor,
) -> Tensor {
    Linear::new(&op.up, params).backward(grads, x, &backward_to_up(op, params, grads, up, d_y))
}

/// Accumulates the gradients of the down projection, and returns that of `up`.
pub(crate) fn backward_to_up(op: &MlpOp, params: &[Weight], grads: &[GradBuffer], up: &Tensor, d_y: &Tensor) -> Tensor {
    let down = Linear::new(&op.down, params).begin_backward(d_y);
    let (d_up, activated) = activate_backward(op, up, down.input_gradient());
    down.add_weight_gradients(grads, &activated);
    d_up
}
