//! AdamW on a GPU.

use super::{AdamW, Rates};
use crate::cuda::{Floats, Kernel, Machine, Moment, Out, Real, Span, launch, sources};

const THREADS: u32 = 256;
/// Numbers that a block takes at once.
const BLOCK: usize = 4 * THREADS as usize;

const SQUARES: Kernel = sources::ADAMW.kernel("adamw_squares", THREADS);
const TOTAL: Kernel = sources::ADAMW.kernel("adamw_total", THREADS);
const STEP: Kernel = sources::ADAMW.kernel("adamw_step", THREADS);

/// Numbers that [`squares`] needs for itself.
pub const PARTS: usize = 1024;

/// What a sum of squares begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    /// Nothing.
    Anew,
    /// The sum that is there, of another part of the gradient.
    Continue,
}

/// Weights and their moments in the memory of a GPU, each `[weights]`.
#[derive(Debug)]
pub struct State<'a> {
    /// Weights in f32.
    pub weights: Out<'a, f32>,
    /// The same weights as the model computes with, where it does in fewer bits.
    pub rounded: Option<Out<'a, Real>>,
    /// The moving average of gradients.
    pub first: Out<'a, Moment>,
    /// The moving average of their squares.
    pub second: Out<'a, Moment>,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct SquaresArguments {
    gradient: Floats,
    count: i64,
    parts: u64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct TotalArguments {
    parts: u64,
    count: i64,
    squares: u64,
    more: i64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct StepArguments {
    gradient: Floats,
    rounded: Floats,
    weights: u64,
    first: u64,
    second: u64,
    count: i64,
    squares: u64,
    max_norm: f64,
    bytes: u64,
    rates: Rates,
}

/// The sum of a gradient's squares into `sum`, `[1]`: ranks with other parts of it add theirs. `parts`, [`PARTS`]
/// numbers, is scratch.
pub fn squares(
    machine: &impl Machine,
    gradient: Span<Real>,
    begin: Begin,
    parts: Out<f64>,
    sum: Out<f64>,
) -> Result<(), String> {
    parts.holds(PARTS, "numbers of scratch")?;
    sum.holds(1, "sum")?;
    let each = SquaresArguments {
        gradient: gradient.floats(),
        count: gradient.len() as i64,
        parts: parts.start(),
    };
    let blocks = gradient.len().div_ceil(BLOCK).min(PARTS);
    let total = TotalArguments {
        parts: parts.start(),
        count: blocks as i64,
        squares: sum.start(),
        more: i64::from(begin == Begin::Continue),
    };
    // SAFETY: the struct mirrors the kernel's, and the sizes fit. The second kernel starts after the first.
    unsafe {
        launch(machine, &SQUARES, [blocks, 1, 1], &each)?;
        launch(machine, &TOTAL, [1, 1, 1], &total)
    }
}

impl AdamW {
    /// [`step`](Self::step) on a GPU, where `squares`, `[1]`, is the sum of the whole gradient's. If that is not finite
    /// nothing is updated, and the caller, who reads it too, does not count the step.
    pub fn step_on_gpu(
        &self,
        machine: &impl Machine,
        count: i32,
        squares: Span<f64>,
        gradient: Span<Real>,
        state: State,
    ) -> Result<(), String> {
        let len = gradient.len();
        squares.holds(1, "sum of squares")?;
        state.weights.holds(len, "weights")?;
        state.first.holds(len, "first moments")?;
        state.second.holds(len, "second moments")?;
        assert_eq!(state.first.kind(), state.second.kind());
        if let Some(rounded) = &state.rounded {
            rounded.holds(len, "rounded weights")?;
        }
        let arguments = StepArguments {
            gradient: gradient.floats(),
            rounded: state.rounded.map_or(Floats::NOWHERE, |r| r.floats()),
            weights: state.weights.start(),
            first: state.first.start(),
            second: state.second.start(),
            count: len as i64,
            squares: squares.start(),
            max_norm: self.max_norm.unwrap_or(f64::INFINITY),
            bytes: u64::from(state.first.kind() == tch::Kind::Uint8),
            rates: self.rates(count),
        };
        let blocks = len.div_ceil(BLOCK);
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &STEP, [blocks, 1, 1], &arguments) }
    }
}
