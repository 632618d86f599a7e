//! Activations on a GPU.

use super::Activation;
use crate::cuda::{Floats, Kernel, Machine, Out, Real, Span, launch, sources};

const THREADS: u32 = 256;
/// Numbers that a block takes.
const BLOCK: usize = 4 * THREADS as usize;

const TIMES: Kernel = sources::ACTIVATION.kernel("activation_times", THREADS);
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

/// `enum Activation` of the kernels.
fn number(activation: Activation) -> u64 {
    match activation {
        Activation::Silu => 0,
        Activation::Gelu => 1,
        Activation::GeluTanh => 2,
    }
}
