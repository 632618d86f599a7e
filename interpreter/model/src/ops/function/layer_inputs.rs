//! The functions of per-layer embeddings.

use std::f64::consts::FRAC_1_SQRT_2;

use rlhf_checkpoint::Activation;
use rlhf_checkpoint::layers::LayerInputFunction;
use tch::Tensor;

use super::{normalized, widened};

pub(super) fn apply(function: LayerInputFunction, inputs: &[Tensor], params: &[Tensor]) -> Tensor {
    match (function, inputs) {
        (LayerInputFunction::Combine { hidden, eps }, [projected, rows]) => {
            let width = params[0].size()[0];
            let normed = normalized(&(widened(projected) / (hidden as f64).sqrt()), width, eps) * &params[0];
            (normed.flatten(1, 2) + rows * (width as f64).sqrt()) * FRAC_1_SQRT_2
        }
        (LayerInputFunction::Gate(activation), [gate, input]) => {
            let activated = match activation {
                Activation::Silu => gate.silu(),
                Activation::Gelu => gate.gelu("none"),
                Activation::GeluTanh => gate.gelu("tanh"),
            };
            activated * input
        }
        (LayerInputFunction::AddNormed { eps }, [residual, term]) => {
            normalized(term, term.size()[1], eps).flatten(1, 2) * &params[0] + residual
        }
        _ => unreachable!("a function gets the inputs that it declares"),
    }
}
