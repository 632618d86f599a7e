//! Matrix products of scoring and training.
//!
//! On x86 processors they are our own: libtorch gives each thread a fixed share, and all wait for one that lost its core.

pub(crate) mod blocked;
#[cfg(test)]
mod tests;
mod tile;

use half::bf16;
use tch::{Device, Kind, Tensor};

use crate::linear::tile::Element;
use crate::slices::{Widened, update, written};
use blocked::{Factor, Onto, Threads};

/// `a · b` in the type of the factors, or in a wider one.
pub fn product(a: &Tensor, b: &Tensor, kind: Kind) -> Tensor {
    let shape = [a.size()[0], b.size()[1]];
    if is_ours(a, b) {
        written(&shape, kind, |out| multiply(a, b, Onto::Zeros, out))
    } else if kind != a.kind() && gives_wide_sums(a.device()) {
        a.mm_dtype_out(&Tensor::empty(shape, (kind, a.device())), b, kind)
    } else {
        a.mm(b).to_kind(kind)
    }
}

/// `start + a · b`, all of one type: the end of a residual branch.
pub fn product_onto(start: &Tensor, a: &Tensor, b: &Tensor) -> Tensor {
    if !is_ours(a, b) {
        return start.addmm(a, b);
    }
    written(&start.size(), start.kind(), |out| {
        multiply(a, b, Onto::These(&Widened::of(start)), out)
    })
}

/// `sum += a · b`. A sum of a wider type gets the product unrounded, where the device can.
pub fn add_product(sum: &mut Tensor, a: &Tensor, b: &Tensor) {
    if is_ours(a, b) {
        update(sum, |sum| multiply(a, b, Onto::Itself, sum));
    } else if sum.kind() == a.kind() {
        let _ = sum.addmm_(a, b);
    } else if gives_wide_sums(a.device()) {
        let _ = sum.addmm_dtype_out(sum, a, b, sum.kind());
    } else {
        *sum += a.mm(b);
    }
}

/// Whether libtorch writes the f32 sums of a product in bf16: on GPUs from the A100 on.
pub fn gives_wide_sums(device: Device) -> bool {
    let Device::Cuda(ordinal) = device else {
        return false;
    };
    crate::cuda::gpu(ordinal)
        .and_then(|gpu| gpu.capability())
        .is_ok_and(|capability| capability >= (8, 0))
}

fn is_ours(a: &Tensor, b: &Tensor) -> bool {
    a.device() == Device::Cpu && tile::beats_library(a.kind()) && a.numel() > 0 && b.numel() > 0
}

fn multiply(a: &Tensor, b: &Tensor, onto: Onto, out: &mut [f32]) {
    assert_eq!(a.kind(), b.kind());
    let (a, b) = (&dense(a), &dense(&b.tr()));
    match a.kind() {
        Kind::Float => blocked::multiply(factor::<f32>(a), factor(b), onto, out, Threads::All),
        _ => blocked::multiply(factor::<bf16>(a), factor(b), onto, out, Threads::All),
    }
}

/// The matrix with neighbouring elements along one of its axes.
fn dense(matrix: &Tensor) -> Tensor {
    if matrix.stride().contains(&1) {
        matrix.shallow_clone()
    } else {
        matrix.reshape([-1]).copy().view_as(matrix)
    }
}

/// A [`dense`] matrix `[lines, depth]` with elements.
fn factor<E: Element>(matrix: &Tensor) -> Factor<'_, E> {
    assert_eq!(
        (matrix.kind().elt_size_in_bytes(), matrix.device()),
        (size_of::<E>(), Device::Cpu)
    );
    let pair = |numbers: Vec<i64>| (numbers[0] as usize, numbers[1] as usize);
    let ((lines, depth), (across, along)) = (pair(matrix.size()), pair(matrix.stride()));
    let len = (lines - 1) * across + (depth - 1) * along + 1;
    // SAFETY: all from the first element of a tensor to its last is of its storage.
    let elements = unsafe { std::slice::from_raw_parts(matrix.data_ptr().cast(), len) };
    Factor {
        elements,
        lines,
        depth,
        across,
        along,
    }
}
