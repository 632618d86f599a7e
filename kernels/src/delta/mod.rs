//! Gated DeltaNet (Yang et al., 2024, arXiv:2412.06464) between its input and output projections. README.md has the formulas.

mod chunk_table;
mod chunked;
mod fused;
mod plain;
mod recurrent;
mod scan;
#[cfg(test)]
mod tests;
mod unfused;

use rlhf_checkpoint::delta::{Delta, OutputGate};
use tch::Tensor;

use crate::KernelError;
use crate::cuda::{Floats, Real, Span};

pub use chunked::ChunkedDelta;
pub use recurrent::{SequenceStates, StateTable, States};

/// Largest chunk size, in tokens.
const CHUNK: usize = 64;

/// Epsilon of the L2 normalisation of queries and keys.
const UNIT_EPS: f64 = 1e-6;

/// A layer's parameters other than its projections.
#[derive(Debug)]
pub struct Weights<T> {
    /// Causal conv1d weight, `[channels, taps]`; the last tap multiplies the newest token.
    pub taps: T,
    /// Logarithm of the decay rate (`A_log`), `[heads]`.
    pub log_rate: T,
    /// Bias inside the decay's softplus (`dt_bias`), `[heads]`.
    pub bias: T,
    /// Weight of the output's gated RMSNorm, `[value_dim]`.
    pub norm: T,
}

impl<T> Weights<T> {
    /// Applies `f` to each parameter.
    pub fn map<'a, U>(&'a self, f: impl Fn(&'a T) -> U) -> Weights<U> {
        Weights { taps: f(&self.taps), log_rate: f(&self.log_rate), bias: f(&self.bias), norm: f(&self.norm) }
    }
}

impl Weights<Tensor> {
    /// The parameters as kernel arguments, if they have the sizes of `shape`.
    fn floats(&self, shape: &Delta) -> Result<[Floats; 4], KernelError> {
        let floats = |tensor: &Tensor, len: usize| {
            let span = Span::<Real>::of(tensor)?;
            span.expect_len(len, "weights of a gated delta layer").map(|()| span.floats())
        };
        Ok([
            floats(&self.taps, shape.channels() * shape.taps)?,
            floats(&self.log_rate, shape.heads)?,
            floats(&self.bias, shape.heads)?,
            floats(&self.norm, shape.value_dim)?,
        ])
    }
}

/// The factor of the normed output, given the gate's logits.
fn output_gate(shape: &Delta, logits: &Tensor) -> Tensor {
    match shape.output_gate {
        OutputGate::Silu => logits.silu(),
        OutputGate::Sigmoid => logits.sigmoid(),
    }
}

/// The gradient of the logits, given that of [`output_gate`].
fn output_gate_backward(shape: &Delta, logits: &Tensor, d_gate: &Tensor) -> Tensor {
    match shape.output_gate {
        OutputGate::Silu => logits.silu_backward(d_gate),
        OutputGate::Sigmoid => Tensor::sigmoid_backward(d_gate, &logits.sigmoid()),
    }
}
