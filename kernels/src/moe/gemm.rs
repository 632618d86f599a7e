//! Grouped GEMMs on a GPU: launchers of the tensor-core kernels, and libtorch's `_grouped_mm`.
//!
//! The rows of `x` are sorted by expert, and `ends` has one past each expert's last row. A grouped GEMM multiplies each
//! expert's rows by that expert's matrix, all in one launch. `depth` is the inner dimension.

use tch::{Kind, Tensor};

use super::gpu::DeviceOrder;
use super::{MoePath, StackedMatrices};
use crate::KernelError;
use crate::cuda::{Bf16, Kernel, Out, Span, launch, sources};
use crate::nf4::Nf4Layout;

/// A GEMM kernel with the size of its output tile.
struct TiledKernel {
    kernel: Kernel,
    /// Rows and columns.
    tile: [usize; 2],
}

const fn tiled(name: &'static str, tile: [usize; 2]) -> TiledKernel {
    let kernel = sources::MOE_GEMM.kernel(name, 128);
    TiledKernel { kernel: kernel.with_shared(48 << 10), tile }
}

const FORWARD: TiledKernel = tiled("grouped_forward", [128, 128]);
const FORWARD_SMALL: TiledKernel = tiled("grouped_forward_small", [32, 64]);
const FORWARD_NF4: TiledKernel = tiled("grouped_forward_nf4", [32, 64]);
const BACKWARD_INPUT: TiledKernel = tiled("grouped_backward_input", [128, 128]);
const BACKWARD_WEIGHTS: TiledKernel = tiled("grouped_backward_weights", [128, 128]);

/// Tiles of rows that run together, and so read the same weights from the L2 cache.
const ROW_TILES_TOGETHER: usize = 8;
/// Bound of a matrix's width, so that offsets within a tile fit 32 bits.
const MAX_WIDTH: i64 = 1 << 23;

/// The orientation of a weight matrix, `[outputs, inputs]`, in a GEMM.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    /// `x Wᵀ`.
    Forward,
    /// `d_y W`.
    Backward,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct ProductArguments {
    x: u64,
    weights: u64,
    out: u64,
    ends: u64,
    experts: i64,
    depth: i64,
    columns: i64,
    accumulates: u64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Nf4Arguments {
    product: ProductArguments,
    layout: Nf4Layout,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct GradientArguments {
    d_y: u64,
    x: u64,
    sums: u64,
    ends: u64,
    outputs: i64,
    inputs: i64,
}

impl Direction {
    /// The right operand, `[…, depth, columns]`, as a view of weights `[…, outputs, inputs]`.
    pub fn right(self, weights: &Tensor) -> Tensor {
        match self {
            Direction::Forward => weights.transpose(-2, -1),
            Direction::Backward => weights.shallow_clone(),
        }
    }
}

impl DeviceOrder {
    /// Multiplies each row of `x` by its expert's matrix, and adds the result to `onto` if given.
    ///
    /// It takes the first implementation that applies: the decoding kernel that reads NF4 weights directly, libtorch's
    /// `_grouped_mm`, or a bf16 kernel.
    pub fn product(
        &self,
        direction: Direction,
        x: &Tensor,
        weights: &dyn StackedMatrices,
        onto: Option<Tensor>,
    ) -> Result<Tensor, KernelError> {
        if let (Direction::Forward, MoePath::SmallTiles) = (direction, self.path)
            && let Some(nf4) = weights.nf4()
            && let Some((start, layout)) = nf4.words()
        {
            let [rows, depth] = nf4.size();
            let (out, product) = self.operands(x, start, [depth, rows / self.experts], onto)?;
            let blocks = self.grid(&FORWARD_NF4, &out);
            let arguments = Nf4Arguments { product, layout };
            // SAFETY: the struct mirrors the kernel's, the sizes fit, and the sort's offsets are within the rows.
            unsafe { launch(&self.machine()?, &FORWARD_NF4.kernel, blocks, &arguments) }?;
            return Ok(out);
        }

        let weights = weights.experts(0..self.experts, self.experts);
        let right = direction.right(&weights.unflatten(0, [self.experts, -1]));
        let depth = right.size()[1];
        let columns = right.size()[2];
        let is_aligned =
            (depth | columns) % 8 == 0 && (x.data_ptr() as usize | weights.data_ptr() as usize).is_multiple_of(16);
        if self.path == MoePath::Torch && onto.is_none() && is_aligned && x.numel() > 0 {
            let out = x.f_internal_grouped_mm(&right, Some(&self.ends), None, None);
            return out.map_err(KernelError::backend);
        }

        let tiled = match (direction, self.path) {
            (Direction::Forward, MoePath::SmallTiles) => FORWARD_SMALL,
            (Direction::Forward, _) => FORWARD,
            (Direction::Backward, _) => BACKWARD_INPUT,
        };
        let start = Span::<Bf16>::of(&weights)?.start();
        let (out, arguments) = self.operands(x, start, [depth, columns], onto)?;
        // SAFETY: the struct mirrors the kernel's, the sizes fit, and the sort's offsets are within the rows.
        unsafe { launch(&self.machine()?, &tiled.kernel, self.grid(&tiled, &out), &arguments) }?;
        Ok(out)
    }

    /// Adds `d_yᵀ x` of each expert's rows to that expert's part of `d_weights`.
    pub fn backward_weights(&self, d_weights: &Tensor, x: &Tensor, d_y: &Tensor) -> Result<(), KernelError> {
        let outputs = d_y.size()[1];
        let inputs = x.size()[1];
        let mut sums = d_weights.shallow_clone();
        let sums = Out::<f32>::of(&mut sums)?;
        let len = self.experts * outputs * inputs;
        sums.expect_len(len as usize, "weight gradients")?;

        let arguments = GradientArguments {
            d_y: self.start_of(&Span::of(d_y)?, outputs)?,
            x: self.start_of(&Span::of(x)?, inputs)?,
            sums: sums.start(),
            ends: Span::<i32>::of(&self.ends)?.start(),
            outputs,
            inputs,
        };

        let TiledKernel { kernel, tile } = BACKWARD_WEIGHTS;
        let blocks = [(inputs as usize).div_ceil(tile[1]), (outputs as usize).div_ceil(tile[0]), self.experts as usize];
        // SAFETY: the struct mirrors the kernel's, the sizes fit, and the sort's offsets are within the rows.
        unsafe { launch(&self.machine()?, &kernel, blocks, &arguments) }
    }

    /// The output and the arguments of a product with the weights at this address.
    fn operands(
        &self,
        x: &Tensor,
        weights: u64,
        [depth, columns]: [i64; 2],
        onto: Option<Tensor>,
    ) -> Result<(Tensor, ProductArguments), KernelError> {
        let accumulates = onto.is_some().into();
        let empty = || Tensor::empty([self.rows(), columns], (Kind::BFloat16, x.device()));
        let mut out = onto.unwrap_or_else(empty);

        let arguments = ProductArguments {
            x: self.start_of(&Span::of(x)?, depth)?,
            weights,
            out: self.start_of(&*Out::of(&mut out)?, columns)?,
            ends: Span::<i32>::of(&self.ends)?.start(),
            experts: self.experts,
            depth,
            columns,
            accumulates,
        };
        Ok((out, arguments))
    }

    /// A grid that covers `out` whatever the routing, which the host does not know. Beside the full tiles of rows, each
    /// expert has at most one partial tile, and there are never more tiles than rows.
    fn grid(&self, TiledKernel { tile, .. }: &TiledKernel, out: &Tensor) -> [usize; 3] {
        let rows = self.rows() as usize;
        let row_tiles = (rows / tile[0] + self.experts as usize).min(rows);
        [
            row_tiles.min(ROW_TILES_TOGETHER),
            (out.size()[1] as usize).div_ceil(tile[1]),
            row_tiles.div_ceil(ROW_TILES_TOGETHER),
        ]
    }

    /// The address of a matrix that must be `[rows, width]`.
    fn start_of(&self, matrix: &Span<Bf16>, width: i64) -> Result<u64, KernelError> {
        if width >= MAX_WIDTH {
            return Err(KernelError::unsupported(format!("{width} columns are too many for a grouped GEMM")));
        }
        matrix.expect_len((self.rows() * width) as usize, "elements of rows")?;
        Ok(matrix.start())
    }
}
