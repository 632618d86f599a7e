//! Launchers of the CUDA kernels for RMSNorm and LayerNorm.

pub use rlhf_checkpoint::NormKind;

use rlhf_checkpoint::config;
use tch::Tensor;

use crate::KernelError;
use crate::cuda::{Floats, Kernel, Machine, Out, Real, Span, launch, sources};

const THREADS: u32 = 256;

const RMS: Kernel = sources::NORM.kernel("norm_rms", THREADS);
const LAYER: Kernel = sources::NORM.kernel("norm_layer", THREADS);
const BACKWARD: Kernel = sources::NORM.kernel("norm_backward", THREADS);

/// A norm with its weights.
#[derive(Clone, Copy, Debug)]
pub struct Norm<'a> {
    /// RMSNorm or LayerNorm.
    pub kind: NormKind,
    /// `[width]`.
    pub weight: Span<'a, Real>,
    /// Added at the end, `[width]`.
    pub bias: Option<Span<'a, Real>>,
    /// Added to each weight: 1 for zero-centred weights.
    pub offset: f32,
    /// Added to the mean square.
    pub eps: f32,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct NormArguments {
    x: Floats,
    y: Floats,
    weight: Floats,
    bias: Floats,
    width: i64,
    offset: f32,
    eps: f32,
    accumulate: u64,
    branch: Floats,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct BackwardArguments {
    x: Floats,
    d_y: Floats,
    d_x: Floats,
    weight: Floats,
    parts: u64,
    rows: i64,
    width: i64,
    offset: f32,
    eps: f32,
    centred: u64,
}

impl<'a> Norm<'a> {
    /// A model's norm with these weights.
    pub fn of(rule: &config::Norm, weight: &'a Tensor, bias: Option<&'a Tensor>) -> Result<Self, KernelError> {
        Ok(Norm {
            kind: rule.kind,
            weight: Span::of(weight)?,
            bias: bias.map(Span::of).transpose()?,
            offset: rule.offset as f32,
            eps: rule.eps as f32,
        })
    }

    /// Accumulates the input's gradient into `d_x`, and per-block weight and bias gradients into `parts`, `[blocks, 2, width]`.
    pub(super) fn backward(
        &self,
        machine: &impl Machine,
        x: Span<Real>,
        d_y: Span<Real>,
        d_x: Out<Real>,
        parts: Out<f32>,
    ) -> Result<(), KernelError> {
        let width = self.weight.len();
        d_y.expect_len(x.len(), "output gradients")?;
        d_x.expect_len(x.len(), "input gradients")?;

        let arguments = BackwardArguments {
            x: x.floats(),
            d_y: d_y.floats(),
            d_x: d_x.floats(),
            weight: self.weight.floats(),
            parts: parts.start(),
            rows: (x.len() / width) as i64,
            width: width as i64,
            offset: self.offset,
            eps: self.eps,
            centred: u64::from(self.kind == NormKind::Layer),
        };
        let blocks = [parts.len() / (2 * width), 1, 1];
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &BACKWARD, blocks, &arguments) }
    }

    /// `y = norm(x)` for rows of `width` elements.
    pub fn write(&self, machine: &impl Machine, x: Span<Real>, y: Out<Real>) -> Result<(), KernelError> {
        self.run(machine, self.arguments(x.floats(), &y), x, y)
    }

    /// `y += norm(x)`: a post-norm fused with the residual add.
    pub fn add(&self, machine: &impl Machine, x: Span<Real>, y: Out<Real>) -> Result<(), KernelError> {
        self.run(machine, NormArguments { accumulate: 1, ..self.arguments(x.floats(), &y) }, x, y)
    }

    /// `residual += branch`, then `y = norm(residual)`, with the same bits as two kernels give.
    pub fn write_sum(
        &self,
        machine: &impl Machine,
        branch: Span<Real>,
        residual: Out<Real>,
        y: Out<Real>,
    ) -> Result<(), KernelError> {
        residual.expect_len(branch.len(), "elements of the residual")?;
        let arguments = NormArguments { branch: branch.floats(), ..self.arguments(residual.floats(), &y) };
        self.run(machine, arguments, branch, y)
    }

    fn arguments(&self, x: Floats, y: &Out<Real>) -> NormArguments {
        NormArguments {
            x,
            y: y.floats(),
            weight: self.weight.floats(),
            bias: self.bias.map_or(Floats::NULL, |bias| bias.floats()),
            width: self.weight.len() as i64,
            offset: self.offset,
            eps: self.eps,
            accumulate: 0,
            branch: Floats::NULL,
        }
    }

    /// Checks the sizes of the input `x` and the output `y` that `arguments` point to, and launches the kernel.
    fn run(
        &self,
        machine: &impl Machine,
        arguments: NormArguments,
        x: Span<Real>,
        y: Out<Real>,
    ) -> Result<(), KernelError> {
        let width = self.weight.len();
        let rows = x.len().checked_div(width).unwrap_or(0);
        x.expect_len(rows * width, "inputs (a whole number of rows)")?;
        y.expect_len(rows * width, "outputs")?;
        if let Some(bias) = &self.bias {
            bias.expect_len(width, "biases")?;
        }

        let kernel = match self.kind {
            NormKind::Rms => &RMS,
            NormKind::Layer => &LAYER,
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, kernel, [rows, 1, 1], &arguments) }
    }
}
