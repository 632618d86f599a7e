//! CPU tensors as slices. libtorch does not know of the borrows: callers pass tensors that do not overlap.

use std::ops::Deref;

use tch::kind::Element;
use tch::{Device, Kind, Tensor};

/// A tensor's elements in f32; copied only if it has another dtype or is not contiguous.
pub(crate) struct AsF32(Tensor);

impl AsF32 {
    pub(crate) fn of(tensor: &Tensor) -> AsF32 {
        AsF32(tensor.to_kind(Kind::Float).contiguous())
    }
}

impl Deref for AsF32 {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        slice(&self.0)
    }
}

/// A new tensor of dtype `kind`, which `write` fills completely in f32.
pub(crate) fn written(shape: &[i64], kind: Kind, write: impl FnOnce(&mut [f32])) -> Tensor {
    let mut out = Tensor::empty(shape, (Kind::Float, Device::Cpu));
    write(slice_mut(&mut out));
    out.to_kind(kind)
}

/// Updates a tensor in place, computing in f32.
pub(crate) fn update(tensor: &mut Tensor, change: impl FnOnce(&mut [f32])) {
    let AsF32(mut wide) = AsF32::of(tensor);
    change(slice_mut(&mut wide));
    if wide.data_ptr() != tensor.data_ptr() {
        tensor.copy_(&wide);
    }
}

pub(crate) fn slice<T: Element>(tensor: &Tensor) -> &[T] {
    // SAFETY: the tensor owns `numel` aligned elements at `start`, which live as long as it does.
    unsafe { std::slice::from_raw_parts(start(tensor), tensor.numel()) }
}

pub(crate) fn slice_mut<T: Element>(tensor: &mut Tensor) -> &mut [T] {
    // SAFETY: as above, and no other view of them is used meanwhile.
    unsafe { std::slice::from_raw_parts_mut(start(tensor), tensor.numel()) }
}

fn start<T: Element>(tensor: &Tensor) -> *mut T {
    assert_eq!(
        (tensor.kind(), tensor.device(), tensor.is_contiguous()),
        (T::KIND, Device::Cpu, true)
    );
    match tensor.numel() {
        0 => std::ptr::dangling_mut(),
        _ => tensor.data_ptr().cast(),
    }
}
