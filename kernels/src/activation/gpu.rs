//! Activations on a GPU.

use rlhf_checkpoint::config::Gate;

use super::Activation;
use crate::cuda::{Floats, Kernel, Machine, Out, Real, Span, launch, sources};

const THREADS: u32 = 256;
/// Numbers that a block takes.
const BLOCK: usize = 4 * THREADS as usize;

const TIMES: Kernel = sources::ACTIVATION.kernel("activation_times", THREADS);
const BACKWARD: Kernel = sources::ACTIVATION.kernel("activation_backward", THREADS);
const APPLY: Kernel = sources::ACTIVATION.kernel("activation_apply", THREADS);

#[derive(Clone, Copy)]
#[repr(C)]
struct TimesArguments {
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
struct BackwardArguments {
    x: Floats,
    d_x: Floats,
    out: Floats,
    width: i64,
    activation: u64,
    halves: i64,
}

/// `out = f(gate) · up`: `x` is `[rows, 2 · width]`, where a row's gates come first, and `out` `[rows, width]`.
pub fn times(
    machine: &impl Machine,
    activation: Activation,
    width: usize,
    x: Span<Real>,
    out: Out<Real>,
) -> Result<(), String> {
    let rows = out.len().checked_div(width).unwrap_or(0);
    out.holds(rows * width, "places: whole rows")?;
    x.holds(2 * rows * width, "gates and what they are multiplied with")?;
    let arguments = TimesArguments {
        x: x.floats(),
        out: out.floats(),
        width: width as i64,
        activation: number(activation),
    };
    // SAFETY: the struct mirrors the kernel's, and the sizes fit.
    unsafe {
        launch(
            machine,
            &TIMES,
            [rows, width.div_ceil(BLOCK), 1],
            &arguments,
        )
    }
}

/// `x = f(x)`.
pub fn apply(machine: &impl Machine, activation: Activation, x: Out<Real>) -> Result<(), String> {
    let arguments = ApplyArguments {
        x: x.floats(),
        count: x.len() as i64,
        activation: number(activation),
    };
    // SAFETY: the struct mirrors the kernel's, and the sizes fit.
    unsafe { launch(machine, &APPLY, [x.len().div_ceil(BLOCK), 1, 1], &arguments) }
}

/// Writes the gradient of [`times`] or [`apply`]. `out` holds the gradient of their result, and then that result.
pub(super) fn backward(
    machine: &impl Machine,
    gate: Gate,
    width: usize,
    x: Span<Real>,
    d_x: Out<Real>,
    out: Out<Real>,
) -> Result<(), String> {
    let halves = if matches!(gate, Gate::Gated(_)) { 2 } else { 1 };
    x.holds(halves * out.len(), "inputs")?;
    d_x.holds(x.len(), "places for slopes")?;
    let arguments = BackwardArguments {
        x: x.floats(),
        d_x: d_x.floats(),
        out: out.floats(),
        width: width as i64,
        activation: number(gate.activation()),
        halves: halves as i64,
    };
    let blocks = [out.len() / width, width.div_ceil(BLOCK), 1];
    // SAFETY: the struct mirrors the kernel's, and the sizes fit.
    unsafe { launch(machine, &BACKWARD, blocks, &arguments) }
}

/// `enum Activation` of the kernels.
fn number(activation: Activation) -> u64 {
    match activation {
        Activation::Silu => 0,
        Activation::Gelu => 1,
        Activation::GeluTanh => 2,
    }
}
