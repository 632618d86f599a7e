//! Launchers of the CUDA kernels for SwiGLU, GeGLU and plain activations.

use rlhf_checkpoint::config::Gate;
use tch::Tensor;

use super::Activation;
use crate::cuda::{Floats, Kernel, Machine, Out, Real, Span, launch, sources};
use crate::{FastPath, KernelError, Variant};

const THREADS: u32 = 256;
/// Elements per thread block.
const BLOCK: usize = 4 * THREADS as usize;

const ACT_AND_MUL: Kernel = sources::ACTIVATION.kernel("activation_times", THREADS);
const BACKWARD: Kernel = sources::ACTIVATION.kernel("activation_backward", THREADS);
const APPLY: Kernel = sources::ACTIVATION.kernel("activation_apply", THREADS);

#[derive(Clone, Copy)]
#[repr(C)]
struct GatedArguments {
    x: Floats,
    out: Floats,
    width: i64,
    activation: u64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct ApplyArguments {
    x: Floats,
    count: i64,
    activation: u64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct GradArguments {
    x: Floats,
    d_x: Floats,
    out: Floats,
    width: i64,
    activation: u64,
    halves: i64,
}

/// The MLP's activation of `x` into `out`, `[rows, width]`, by [`act_and_mul`] or [`apply`].
pub fn forward(machine: &impl Machine, gate: Gate, x: &Tensor, out: &mut Tensor) -> Result<(), KernelError> {
    if !FastPath::Activation.is_enabled() {
        out.copy_(&Variant::Reference.gate(gate, x)?);
        return Ok(());
    }

    let f = gate.activation();
    let width = out.size()[1] as usize;
    if let Gate::Gated(_) = gate {
        return act_and_mul(machine, f, width, Span::of(x)?, Out::of(out)?);
    }
    out.copy_(x);
    apply(machine, f, Out::of(out)?)
}

/// SwiGLU or GeGLU, `out = f(gate) · up`: `x` is `[rows, 2 · width]` with the gate half first, `out` is `[rows, width]`.
pub fn act_and_mul(
    machine: &impl Machine,
    activation: Activation,
    width: usize,
    x: Span<Real>,
    out: Out<Real>,
) -> Result<(), KernelError> {
    let rows = out.len().checked_div(width).unwrap_or(0);
    out.expect_len(rows * width, "outputs (a whole number of rows)")?;
    x.expect_len(2 * rows * width, "elements of gate and up")?;

    let arguments = GatedArguments {
        x: x.floats(),
        out: out.floats(),
        width: width as i64,
        activation: activation_code(activation),
    };
    let blocks = [rows, width.div_ceil(BLOCK), 1];
    // SAFETY: the struct mirrors the kernel's, and the sizes fit.
    unsafe { launch(machine, &ACT_AND_MUL, blocks, &arguments) }
}

/// Plain activation in place: `x = f(x)`.
pub fn apply(machine: &impl Machine, activation: Activation, x: Out<Real>) -> Result<(), KernelError> {
    let arguments = ApplyArguments { x: x.floats(), count: x.len() as i64, activation: activation_code(activation) };
    // SAFETY: the struct mirrors the kernel's, and the sizes fit.
    unsafe { launch(machine, &APPLY, [x.len().div_ceil(BLOCK), 1, 1], &arguments) }
}

/// Backward of [`act_and_mul`] or [`apply`]. `out` holds the output's gradient on entry, the recomputed output on return.
pub(super) fn backward(
    machine: &impl Machine,
    gate: Gate,
    width: usize,
    x: Span<Real>,
    d_x: Out<Real>,
    out: Out<Real>,
) -> Result<(), KernelError> {
    let halves = if matches!(gate, Gate::Gated(_)) { 2 } else { 1 };
    x.expect_len(halves * out.len(), "inputs")?;
    d_x.expect_len(x.len(), "input gradients")?;

    let arguments = GradArguments {
        x: x.floats(),
        d_x: d_x.floats(),
        out: out.floats(),
        width: width as i64,
        activation: activation_code(gate.activation()),
        halves: halves as i64,
    };
    let blocks = [out.len() / width, width.div_ceil(BLOCK), 1];
    // SAFETY: the struct mirrors the kernel's, and the sizes fit.
    unsafe { launch(machine, &BACKWARD, blocks, &arguments) }
}

/// `enum Activation` of the kernels.
fn activation_code(activation: Activation) -> u64 {
    match activation {
        Activation::Silu => 0,
        Activation::Gelu => 1,
        Activation::GeluTanh => 2,
    }
}
