//! GEMMs for scoring and training: `mm`, `addmm` and `addmm_`.
//!
//! x86 CPUs use our own kernels: libtorch partitions work statically, so all threads wait for one that was descheduled.
//!
//! Operands have one dtype, except that `b` may be bf16 beside an f32 `a` in [`product`] and [`product_onto`]. It is then widened.

pub(crate) mod blocked;
pub(crate) mod pack;
pub(crate) mod small;
#[cfg(test)]
mod tests;
mod tile;

use half::bf16;
use tch::{Device, Kind, Tensor};

use crate::linear::tile::WeightElement;
use crate::slices::{Reals, update};
use pack::Operand;

/// `a · b` in dtype `kind`: that of the operands, or a wider one.
pub fn product(a: &Tensor, b: &Tensor, kind: Kind) -> Tensor {
    let shape = [a.size()[0], b.size()[1]];
    if uses_cpu_kernels(a, b) {
        let out = Tensor::empty(shape, (kind, Device::Cpu));
        multiply(a, b, None, Reals::of(&out));
        out
    } else if kind != a.kind() && has_f32_output(a.device()) {
        a.mm_dtype_out(&Tensor::empty(shape, (kind, a.device())), b, kind)
    } else {
        a.mm(&b.to_kind(a.kind())).to_kind(kind)
    }
}

/// `start + a · b`, in the dtype of `a`: a projection fused with the residual add.
pub fn product_onto(start: &Tensor, a: &Tensor, b: &Tensor) -> Tensor {
    if !uses_cpu_kernels(a, b) {
        return start.addmm(a, &b.to_kind(a.kind()));
    }

    let start = start.contiguous();
    let out = start.empty_like();
    multiply(a, b, Some(Reals::of(&start)), Reals::of(&out));
    out
}

/// `sum += a · b`. An accumulator of a wider dtype gets the product unrounded, if the device supports that.
pub fn add_product(sum: &mut Tensor, a: &Tensor, b: &Tensor) {
    if uses_cpu_kernels(a, b) {
        update(sum, |sum| multiply(a, b, Some(sum), sum));
    } else if sum.kind() == a.kind() {
        let _ = sum.addmm_(a, b);
    } else if has_f32_output(a.device()) {
        let _ = sum.addmm_dtype_out(sum, a, b, sum.kind());
    } else {
        *sum += a.mm(b);
    }
}

/// Whether libtorch can write a bf16 GEMM's f32 accumulator as its output: on GPUs from the A100 on.
pub fn has_f32_output(device: Device) -> bool {
    crate::cuda::is_ampere_or_later(device)
}

/// Whether a bf16 `b` beside an f32 `a` is widened as it is read, without a copy.
pub fn reads_bf16_as_f32(device: Device) -> bool {
    device == Device::Cpu && tile::beats_library(Kind::Float)
}

fn uses_cpu_kernels(a: &Tensor, b: &Tensor) -> bool {
    a.device() == Device::Cpu && tile::beats_library(a.kind()) && a.numel() > 0 && b.numel() > 0
}

fn multiply(a: &Tensor, b: &Tensor, onto: Option<Reals>, out: Reals) {
    let a = &dense(a);
    let b = &dense(&b.tr());
    match (a.kind(), b.kind()) {
        (Kind::Float, Kind::Float) => blocked::multiply::<f32, f32>(operand(a), operand(b), onto, out),
        (Kind::Float, Kind::BFloat16) => blocked::multiply::<f32, bf16>(operand(a), operand(b), onto, out),
        (Kind::BFloat16, Kind::BFloat16) => blocked::multiply::<bf16, bf16>(operand(a), operand(b), onto, out),
        kinds => panic!("there is no GEMM for operands of {kinds:?}"),
    }
}

/// The matrix with a stride of 1 along one axis; copied if it has none.
fn dense(matrix: &Tensor) -> Tensor {
    if matrix.stride().contains(&1) { matrix.shallow_clone() } else { matrix.reshape([-1]).copy().view_as(matrix) }
}

/// A non-empty [`dense`] matrix `[rows, depth]` as a GEMM operand.
fn operand<E: WeightElement>(matrix: &Tensor) -> Operand<'_, E> {
    assert_eq!((matrix.kind().elt_size_in_bytes(), matrix.device()), (size_of::<E>(), Device::Cpu));
    let pair = |numbers: Vec<i64>| (numbers[0] as usize, numbers[1] as usize);
    let (rows, depth) = pair(matrix.size());
    let (row_stride, depth_stride) = pair(matrix.stride());

    let len = (rows - 1) * row_stride + (depth - 1) * depth_stride + 1;
    // SAFETY: everything from a tensor's first element to its last is in its storage.
    let elements = unsafe { std::slice::from_raw_parts(matrix.data_ptr().cast(), len) };
    Operand { elements, rows, depth, row_stride, depth_stride }
}
