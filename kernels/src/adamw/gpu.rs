//! Launchers of the CUDA kernels for fused AdamW and the gradient norm.

use super::{AdamW, Rates};
use crate::KernelError;
use crate::cuda::{Floats, Kernel, Machine, Moment, Out, Real, Span, launch, sources};

const THREADS: u32 = 256;
/// Elements per thread block and iteration.
const BLOCK: usize = 4 * THREADS as usize;

const SQUARES: Kernel = sources::ADAMW.kernel("adamw_squares", THREADS);
const TOTAL: Kernel = sources::ADAMW.kernel("adamw_total", THREADS);
const STEP: Kernel = sources::ADAMW.kernel("adamw_step", THREADS);

/// Elements of scratch memory for [`squares`].
pub const PARTS: usize = 1024;

/// Initial value of a sum of squares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    /// Zero.
    Zero,
    /// The existing sum, from another shard of the gradient.
    Continue,
}

/// Optimizer state in GPU memory, each `[weights]`.
#[derive(Debug)]
pub struct GpuState<'a> {
    /// Master weights in f32.
    pub weights: Out<'a, f32>,
    /// The model's low-precision copy of the weights, under mixed precision.
    pub rounded: Option<Out<'a, Real>>,
    /// First moment: the moving average of gradients.
    pub first: Out<'a, Moment>,
    /// Second moment: the moving average of squared gradients.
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

/// Writes a gradient's squared L2 norm to `sum`, `[1]`, which ranks with other shards then all-reduce. `parts` is scratch of
/// [`PARTS`] elements.
pub fn squares(
    machine: &impl Machine,
    gradient: Span<Real>,
    begin: Begin,
    parts: Out<f64>,
    sum: Out<f64>,
) -> Result<(), KernelError> {
    parts.expect_len(PARTS, "scratch elements")?;
    sum.expect_len(1, "sum")?;

    let partial = SquaresArguments { gradient: gradient.floats(), count: gradient.len() as i64, parts: parts.start() };
    let blocks = gradient.len().div_ceil(BLOCK).min(PARTS);
    let total = TotalArguments {
        parts: parts.start(),
        count: blocks as i64,
        squares: sum.start(),
        more: i64::from(begin == Begin::Continue),
    };

    // SAFETY: the struct mirrors the kernel's, and the sizes fit. The second kernel starts after the first.
    unsafe {
        launch(machine, &SQUARES, [blocks, 1, 1], &partial)?;
        launch(machine, &TOTAL, [1, 1, 1], &total)
    }
}

impl AdamW {
    /// [`step`](Self::step) on a GPU; `squares`, `[1]`, is the squared global norm. If it is not finite nothing is updated, and
    /// the caller, which reads it too, does not count the step.
    pub fn step_on_gpu(
        &self,
        machine: &impl Machine,
        count: i32,
        squares: Span<f64>,
        gradient: Span<Real>,
        state: GpuState,
    ) -> Result<(), KernelError> {
        let len = gradient.len();
        squares.expect_len(1, "sum of squares")?;
        state.weights.expect_len(len, "weights")?;
        state.first.expect_len(len, "first moments")?;
        state.second.expect_len(len, "second moments")?;
        assert_eq!(state.first.kind(), state.second.kind());
        if let Some(rounded) = &state.rounded {
            rounded.expect_len(len, "rounded weights")?;
        }

        let arguments = StepArguments {
            gradient: gradient.floats(),
            rounded: state.rounded.map_or(Floats::NULL, |r| r.floats()),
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
