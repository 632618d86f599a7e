//! Chunked gated DeltaNet over packed tokens, forward and backward. A response starts from its prompt's recurrent and conv state.
//!
//! A *branch* is a run of packed rows (tokens) of one sequence. It is a *root* if it begins the sequence; otherwise it
//! continues from its *parent*, as a response does from its prompt. Each branch is split into *chunks* of at most 64
//! tokens.

use rlhf_checkpoint::delta::Delta;
use tch::{Device, Kind, Tensor};

use super::fused::Fused;
use super::unfused::Unfused;
use super::{SequenceStates, Weights};
use crate::cuda::{gpu, is_ampere_or_later};
use crate::tree_attention::Branch;
use crate::{FastPath, KernelError};

/// A packed batch split into chunks; shared by all gated DeltaNet layers.
#[derive(Debug)]
pub struct ChunkedDelta(pub(super) Method);

#[derive(Debug)]
pub(super) enum Method {
    Fused(Fused),
    Unfused(Unfused),
}

impl ChunkedDelta {
    /// Plans the fastest method for activations of this dtype and device. `branches` are contiguous from row 0 on, and each
    /// begins a sequence or continues from the end of an earlier one.
    pub fn new(shape: Delta, branches: &[Branch], (kind, device): (Kind, Device)) -> Result<ChunkedDelta, KernelError> {
        match device {
            Device::Cuda(ordinal) if ChunkedDelta::is_fused(&shape, (kind, device)) => {
                let fused = Fused::new(Box::new(gpu(ordinal)?), shape, branches, device)?;
                Ok(ChunkedDelta(Method::Fused(fused)))
            }
            _ => Ok(ChunkedDelta::unfused(shape, branches, device)),
        }
    }

    /// Plans the method of libtorch's operators, which takes every shape, dtype and device.
    pub fn unfused(shape: Delta, branches: &[Branch], device: Device) -> ChunkedDelta {
        ChunkedDelta(Method::Unfused(Unfused::new(shape, branches, device)))
    }

    /// Whether [`ChunkedDelta::new`] takes the tensor-core kernels.
    fn is_fused(shape: &Delta, (kind, device): (Kind, Device)) -> bool {
        FastPath::ChunkedDelta.is_enabled()
            && kind == Kind::BFloat16
            && shape.fits_fused_kernels()
            && is_ampere_or_later(device)
    }

    /// Forward pass: `[rows, values]` from the input projection `[rows, width]`.
    pub fn forward(&self, projected: &Tensor, weights: &Weights<Tensor>) -> Result<Tensor, KernelError> {
        match &self.0 {
            Method::Fused(fused) => fused.forward(projected, weights, None),
            Method::Unfused(unfused) => Ok(unfused.forward(projected, weights)),
        }
    }

    /// [`ChunkedDelta::forward`] for prefill. Each branch is a sequence of its own: it starts from its recurrent and conv state
    /// in `layer` of `states`, and leaves the final ones there.
    pub fn advance(
        &self,
        projected: &Tensor,
        weights: &Weights<Tensor>,
        states: &SequenceStates,
        layer: usize,
    ) -> Result<Tensor, KernelError> {
        match &self.0 {
            Method::Fused(fused) => fused.forward(projected, weights, Some((states, layer))),
            Method::Unfused(unfused) => unfused.advance(projected, weights, states, layer),
        }
    }

    /// Backward pass: accumulates into `d_weights` (at least f32) and returns the projection's gradient. It recomputes the
    /// forward pass.
    pub fn backward(
        &self,
        projected: &Tensor,
        weights: &Weights<Tensor>,
        d_out: &Tensor,
        d_weights: &mut Weights<Tensor>,
    ) -> Result<Tensor, KernelError> {
        match &self.0 {
            Method::Fused(fused) => fused.backward(projected, weights, d_out, d_weights),
            Method::Unfused(unfused) => Ok(unfused.backward(projected, weights, d_out, d_weights)),
        }
    }
}
