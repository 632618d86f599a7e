//! Launchers of the CUDA kernels that sort token copies by expert and move rows between the two orders.
//!
//! A token has one *copy* for each of the k experts that it selects: copy `token · k + choice`. The copies that go to
//! this rank's (*local*) experts are sorted by expert, and a copy's index in that order is its *row*. The methods
//! implement those of [`Dispatch`](super::Dispatch) with the same names.

use std::ops::Range;

use tch::{Device, Kind, Tensor};

use super::MoePath;
use crate::KernelError;
use crate::cuda::{Floats, Kernel, Machine, Out, Real, Span, gpu, launch, sources};

const THREADS: u32 = 256;
/// Columns per thread block.
const BLOCK: usize = 4 * THREADS as usize;

const SORT: Kernel = sources::MOE_DISPATCH.kernel("moe_sort", THREADS);
const PERMUTE: Kernel = sources::MOE_DISPATCH.kernel("moe_permute", THREADS);
const SCALE: Kernel = sources::MOE_DISPATCH.kernel("moe_scale", THREADS);
const COMBINE: Kernel = sources::MOE_DISPATCH.kernel("moe_combine", THREADS);
const DOTS: Kernel = sources::MOE_DISPATCH.kernel("moe_dots", 32);

/// The copies of the local experts in expert order, known to the GPU alone. Tensors have a row for every copy.
#[derive(Debug)]
pub(super) struct DeviceOrder {
    pub path: MoePath,
    pub experts: i64,
    tokens: i64,
    top_k: i64,
    /// One past each local expert's last row, i32.
    pub ends: Tensor,
    /// The row of each copy, then the copy in each row, i32 `[2, copies]`.
    indices: Tensor,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Permutation {
    rows: u64,
    copies: u64,
    ends: u64,
    experts: i32,
    top_k: i32,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct SortArguments {
    order: Permutation,
    selected: u64,
    count: i64,
    first_expert: i64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct MoveArguments {
    order: Permutation,
    from: Floats,
    to: Floats,
    weights: u64,
    width: i64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct DotsArguments {
    order: Permutation,
    left: Floats,
    right: Floats,
    out: u64,
    width: i64,
}

impl DeviceOrder {
    pub fn new(path: MoePath, selected: &Tensor, local: Range<usize>) -> Result<Self, KernelError> {
        let (tokens, top_k) = selected.size2().map_err(KernelError::backend)?;
        let experts = local.len() as i64;
        let count = tokens * top_k;
        if experts == 0 || count >= 1 << 30 {
            return Err(KernelError::unsupported(format!("{count} tokens cannot go to {experts} experts")));
        }

        let options = (Kind::Int, selected.device());
        let order = DeviceOrder {
            path,
            experts,
            tokens,
            top_k,
            ends: Tensor::empty([experts], options),
            indices: Tensor::empty([2, count], options),
        };

        let mut ends = order.ends.shallow_clone();
        let mut indices = order.indices.shallow_clone();
        let arguments = SortArguments {
            order: order.permutation_at(Out::<i32>::of(&mut indices)?.start(), Out::<i32>::of(&mut ends)?.start()),
            selected: Span::<i64>::of(selected)?.start(),
            count,
            first_expert: local.start as i64,
        };
        // SAFETY: the struct mirrors the kernel's, and the tables have an entry for each copy and each expert.
        unsafe { launch(&order.machine()?, &SORT, [local.len(), 1, 1], &arguments) }?;
        Ok(order)
    }

    pub fn permute(&self, x: &Tensor) -> Result<Tensor, KernelError> {
        self.move_rows(&PERMUTE, x, [self.tokens, self.rows()], None)
    }

    pub fn combine(&self, rows: &Tensor, weights: Option<&Tensor>) -> Result<Tensor, KernelError> {
        self.move_rows(&COMBINE, rows, [self.rows(), self.tokens], weights)
    }

    pub fn scale(&self, rows: &Tensor, weights: &Tensor) -> Result<Tensor, KernelError> {
        self.move_rows(&SCALE, rows, [self.rows(); 2], Some(weights))
    }

    pub fn dots(&self, left: &Tensor, right: &Tensor) -> Result<Tensor, KernelError> {
        let width = left.size()[1];
        let options = (Kind::Float, left.device());
        let mut out = Tensor::empty([self.tokens, self.top_k], options);
        let [left, right] = [Span::<Real>::of(left)?, Span::of(right)?];
        left.expect_len((self.rows() * width) as usize, "elements of rows")?;
        right.expect_len(left.len(), "elements of rows")?;

        let arguments = DotsArguments {
            order: self.permutation()?,
            left: left.floats(),
            right: right.floats(),
            out: Out::<f32>::of(&mut out)?.start(),
            width,
        };
        let blocks = [self.rows() as usize, 1, 1];
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(&self.machine()?, &DOTS, blocks, &arguments) }?;
        Ok(out)
    }

    /// Rows of a tensor in expert order.
    pub fn rows(&self) -> i64 {
        self.tokens * self.top_k
    }

    pub fn machine(&self) -> Result<Box<dyn Machine>, KernelError> {
        machine(self.ends.device())
    }

    /// Launches a kernel that reads `from`, `[read, width]`, and returns its output, `[written, width]`.
    fn move_rows(
        &self,
        kernel: &Kernel,
        from: &Tensor,
        [read, written]: [i64; 2],
        weights: Option<&Tensor>,
    ) -> Result<Tensor, KernelError> {
        let width = from.size()[1];
        let mut to = Tensor::empty([written, width], (from.kind(), from.device()));
        let from = Span::<Real>::of(from)?;
        let weights = weights.map(Span::<f32>::of);
        from.expect_len((read * width) as usize, "elements of rows")?;
        let weights = weights.transpose()?;
        if let Some(weights) = weights {
            weights.expect_len(self.rows() as usize, "routing weights")?;
        }

        let arguments = MoveArguments {
            order: self.permutation()?,
            from: from.floats(),
            to: Out::<Real>::of(&mut to)?.floats(),
            weights: weights.map_or(0, |weights| weights.start()),
            width,
        };
        let blocks = [written as usize, (width as usize).div_ceil(BLOCK), 1];
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(&self.machine()?, kernel, blocks, &arguments) }?;
        Ok(to)
    }

    fn permutation(&self) -> Result<Permutation, KernelError> {
        let [indices, ends] = [Span::<i32>::of(&self.indices)?, Span::of(&self.ends)?];
        Ok(self.permutation_at(indices.start(), ends.start()))
    }

    /// The kernels' view of the tables at these addresses.
    fn permutation_at(&self, indices: u64, ends: u64) -> Permutation {
        Permutation {
            rows: indices,
            copies: indices + self.rows() as u64 * size_of::<i32>() as u64,
            ends,
            experts: self.experts as i32,
            top_k: self.top_k as i32,
        }
    }
}

/// The target of launches for tensors on a device.
pub(super) fn machine(device: Device) -> Result<Box<dyn Machine>, KernelError> {
    match device {
        Device::Cuda(ordinal) => Ok(Box::new(gpu(ordinal)?)),
        #[cfg(test)]
        Device::Cpu => Ok(Box::new(crate::cuda::host::Host)),
        _ => Err(KernelError::invalid(format!("the MoE kernels need a GPU, not {device:?}"))),
    }
}
