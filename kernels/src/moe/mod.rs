//! The ops of a mixture of experts (MoE): top-k routing, the dispatch of tokens to experts, grouped GEMMs, and the combine.
//!
//! A token has one *copy* for each expert that it selects. [`Dispatch`] sorts the copies of the local experts into *rows*, so
//! each expert multiplies one range of rows. On the CUDA kernels no size depends on the routing and the host never reads it:
//! tensors have a row for every copy, and the rows past the last local expert hold arbitrary values that reach no result.

mod gemm;
mod gpu;
mod looped;
mod routing;
#[cfg(test)]
mod tests;

use std::ops::Range;

use tch::{Device, Kind, Tensor};

use crate::cuda::is_ampere_or_later;
use crate::nf4::Nf4;
use crate::{FastPath, KernelError};
use gemm::Direction;
pub use routing::{LEAST_SUM, Routes, row_sums};

/// The most experts that the routing kernel scores.
const MOST_EXPERTS: usize = 512;

/// An implementation of the MoE ops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoePath {
    /// libtorch's ops and one GEMM per expert, on any device and dtype. The host reads the experts' token counts.
    Loop,
    /// CUDA kernels, with forward GEMM tiles of 32 rows, for decoding.
    SmallTiles,
    /// CUDA kernels, with GEMM tiles of 128 rows.
    LargeTiles,
    /// [`MoePath::LargeTiles`] with libtorch's `_grouped_mm` for the GEMMs that it supports: aligned ones with a bf16 result.
    Torch,
}

impl MoePath {
    /// Whether the paths other than [`MoePath::Loop`] may be used for a layer of so many experts.
    pub fn has_kernels(experts: usize, kind: Kind, device: Device) -> bool {
        FastPath::GroupedGemm.is_enabled() && MoePath::is_supported(experts, kind, device)
    }

    /// Whether the kernels support such a layer, enabled or not.
    pub fn is_supported(experts: usize, kind: Kind, device: Device) -> bool {
        kind == Kind::BFloat16 && experts <= MOST_EXPERTS && is_ampere_or_later(device)
    }

    /// Whether [`MoePath::Torch`] may be used too. Outside capabilities 9 and 10, `_grouped_mm` synchronises and loops.
    pub fn has_torch_gemm(device: Device) -> bool {
        let capability = |ordinal| crate::cuda::gpu(ordinal)?.capability();
        FastPath::TorchGroupedGemm.is_enabled()
            && matches!(device, Device::Cuda(ordinal) if matches!(capability(ordinal), Ok((9 | 10, _))))
    }
}

/// The matrices of the local experts, one below the other: `[experts · outputs, inputs]`.
pub trait StackedMatrices {
    /// The weight rows of the experts in `range`, out of `count` experts. The result need only be valid until the next
    /// call.
    fn experts(&self, range: Range<i64>, count: i64) -> Tensor;

    /// The matrices' storage, if it is NF4. [`MoePath::SmallTiles`] reads it directly, and so touches only the experts
    /// that have rows.
    fn nf4(&self) -> Option<&Nf4> {
        None
    }
}

impl StackedMatrices for Tensor {
    fn experts(&self, range: Range<i64>, count: i64) -> Tensor {
        let rows_per_expert = self.size()[0] / count;
        self.slice(0, range.start * rows_per_expert, range.end * rows_per_expert, 1)
    }
}

/// The permutation of a batch's token copies into the order of the local experts, and the ops on rows in that order.
#[derive(Debug)]
pub struct Dispatch(Order);

#[derive(Debug)]
enum Order {
    Host(looped::HostOrder),
    Device(gpu::DeviceOrder),
}

impl Dispatch {
    /// Sorts the copies that `selected`, i64 `[tokens, k]`, sends to the `local` experts.
    pub fn new(path: MoePath, selected: &Tensor, local: Range<usize>) -> Result<Dispatch, KernelError> {
        Ok(Dispatch(match path {
            MoePath::Loop => Order::Host(looped::HostOrder::new(selected, local)),
            _ => Order::Device(gpu::DeviceOrder::new(path, selected, local)?),
        }))
    }

    /// One past each local expert's last row, i32 `[experts]`; on the host for [`MoePath::Loop`].
    pub fn ends(&self) -> Tensor {
        match &self.0 {
            Order::Host(order) => order.ends(),
            Order::Device(order) => order.ends.shallow_clone(),
        }
    }

    /// Each row's token of `x`, `[tokens, width]`: `[rows, width]`.
    pub fn permute(&self, x: &Tensor) -> Result<Tensor, KernelError> {
        match &self.0 {
            Order::Host(order) => Ok(order.permute(x)),
            Order::Device(order) => order.permute(x),
        }
    }

    /// The sum of each token's rows, times `weights`, `[tokens, k]`, if given: `[tokens, width]`. It adds in f32 at least, in the
    /// order of the token's choices, and rounds once.
    pub fn combine(&self, rows: &Tensor, weights: Option<&Tensor>) -> Result<Tensor, KernelError> {
        match &self.0 {
            Order::Host(order) => Ok(order.combine(rows, weights)),
            Order::Device(order) => order.combine(rows, weights),
        }
    }

    /// Each row times the weight of its copy in `weights`, `[tokens, k]`.
    pub fn scale(&self, rows: &Tensor, weights: &Tensor) -> Result<Tensor, KernelError> {
        match &self.0 {
            Order::Host(order) => Ok(order.scale(rows, weights)),
            Order::Device(order) => order.scale(rows, weights),
        }
    }

    /// The dot product of each copy's rows, `[tokens, k]` in f32 at least; 0 for the experts of other ranks.
    pub fn dots(&self, left: &Tensor, right: &Tensor) -> Result<Tensor, KernelError> {
        match &self.0 {
            Order::Host(order) => Ok(order.dots(left, right)),
            Order::Device(order) => order.dots(left, right),
        }
    }

    /// `x Wᵀ` with each row's expert, `[rows, outputs]`, added to `onto` if given.
    pub fn forward(
        &self,
        x: &Tensor,
        weights: &dyn StackedMatrices,
        onto: Option<Tensor>,
    ) -> Result<Tensor, KernelError> {
        self.product(Direction::Forward, x, weights, onto)
    }

    /// `d_y W` with each row's expert, `[rows, inputs]`, added to `onto` if given.
    pub fn backward_input(
        &self,
        d_y: &Tensor,
        weights: &dyn StackedMatrices,
        onto: Option<Tensor>,
    ) -> Result<Tensor, KernelError> {
        self.product(Direction::Backward, d_y, weights, onto)
    }

    /// Adds `d_yᵀ x` of each expert's rows to its part of `d_weights`, `[experts · outputs, inputs]` in f32 at least.
    pub fn backward_weights(&self, d_weights: &Tensor, x: &Tensor, d_y: &Tensor) -> Result<(), KernelError> {
        match &self.0 {
            Order::Host(order) => order.backward_weights(d_weights, x, d_y),
            Order::Device(order) => order.backward_weights(d_weights, x, d_y)?,
        }
        Ok(())
    }

    fn product(
        &self,
        direction: Direction,
        x: &Tensor,
        weights: &dyn StackedMatrices,
        onto: Option<Tensor>,
    ) -> Result<Tensor, KernelError> {
        match &self.0 {
            Order::Host(order) => Ok(order.product(direction, x, weights, onto)),
            Order::Device(order) => order.product(direction, x, weights, onto),
        }
    }
}

/// The dtype of scores and sums beside tensors of this dtype: f32 at least.
fn accumulator_kind(kind: Kind) -> Kind {
    match kind {
        Kind::Double => Kind::Double,
        _ => Kind::Float,
    }
}
