//! The ops of a decoder on libtorch tensors, with their gradients.
//!
//! Gradients are written out, except in [`function`]: weight gradients then accumulate straight into the flat buffer, cheap
//! activations are recomputed, and a pipeline stage can run alone.

pub mod attention;
pub(crate) mod embedding;
pub(crate) mod function;
pub(crate) mod grouped_linear;
pub mod linear;
pub(crate) mod lm_head;
pub(crate) mod mlp;
pub(crate) mod moe;
pub(crate) mod norm;
pub mod rope;
pub(crate) mod router;
pub(crate) mod unfold;

use rlhf_kernels::product::{add_product, has_f32_output, product};
use rlhf_kernels::{KernelError, Variant};
use tch::{Device, Kind, Tensor};

use crate::fault::{Fault, unwind_if_failed};

/// Whether a forward pass saves activations for a backward pass.
#[derive(Clone, Copy, PartialEq)]
pub enum Mode {
    Inference,
    Training,
}

/// The dtype of norms, sums and gradients beside tensors of this dtype: f32 at least.
pub fn wide(kind: Kind) -> Kind {
    match kind {
        Kind::Double => Kind::Double,
        _ => Kind::Float,
    }
}

/// Unwraps the result of a kernel launch. An error is a bug or a GPU fault, and ends the call as a libtorch error does.
pub fn expect_kernel<T>(result: Result<T, KernelError>) -> T {
    // The unwinding is silent, so the log gets the error here, in case nothing catches it.
    unwind_if_failed(result.map_err(Fault::from).inspect_err(|fault| eprintln!("{fault}")))
}

/// Chunks of a flat tensor, as starts and lengths, for several element-wise ops in a row. On a CPU a chunk stays in the cache.
pub fn sweep(flat: &Tensor) -> impl Iterator<Item = (i64, i64)> + use<> {
    let len = flat.size()[0];
    let chunk_len = match flat.device() {
        Device::Cpu => 1 << 16,
        _ => 1 << 26,
    };
    (0..len).step_by(chunk_len as usize).map(move |start| (start, chunk_len.min(len - start)))
}

/// The kernel implementation for tensors of this device and dtype.
pub fn variant(tensor: &Tensor) -> Variant {
    expect_kernel(Variant::of(tensor))
}

/// `a · b`.
pub fn times(a: &Tensor, b: &Tensor) -> Tensor {
    product(a, b, a.kind())
}

pub fn biased(mut y: Tensor, bias: Option<Tensor>) -> Tensor {
    if let Some(bias) = bias {
        y += bias;
    }
    y
}

/// The dtype of logits. In bf16 a logit of 16 to 32 would be off by up to 0.06, which shows in importance ratios. GPUs from
/// the A100 on write their f32 accumulators instead.
pub fn logits_kind(kind: Kind, device: Device) -> Kind {
    if device == Device::Cpu || has_f32_output(device) { wide(kind) } else { kind }
}

/// `hidden · weightᵀ` in [`logits_kind`].
pub fn logits(hidden: &Tensor, weight: &Tensor) -> Tensor {
    let kind = logits_kind(hidden.kind(), hidden.device());
    product(hidden, &weight.tr(), kind)
}

/// [`logits`] on a GPU, written into `out` and returned.
pub fn logits_into(out: &Tensor, hidden: &Tensor, weight: &Tensor) -> Tensor {
    if out.kind() == hidden.kind() {
        hidden.mm_out(out, &weight.tr())
    } else {
        hidden.mm_dtype_out(out, &weight.tr(), out.kind())
    }
}

/// Accumulates into `d_weight` (f32) the weight gradient of `x · weightᵀ`, given the gradient of the product.
pub fn linear_backward(x: &Tensor, grad: &Tensor, d_weight: &mut Tensor) {
    add_product(d_weight, &grad.tr(), x);
}
