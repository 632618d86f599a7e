//! Tensors on the processor as slices. libtorch does not know of the borrows: callers pass tensors that do not overlap.

use std::ops::Deref;

use tch::kind::Element;
use tch::{Device, Kind, Tensor};

/// The numbers of a tensor in f32; a copy only where it has another type or order.
pub(crate) struct Widened(Tensor);

impl Widened {
    pub(crate) fn of(tensor: &Tensor) -> Widened {
        Widened(tensor.to_kind(Kind::Float).contiguous())
    }
}

impl Deref for Widened {
    type Target = [f32];

    fn deref(&self) -> &[f32] {
        slice(&self.0)
    }
}

/// A new tensor, all of which `write` fills in f32.
pub(crate) fn written(shape: &[i64], kind: Kind, write: impl FnOnce(&mut [f32])) -> Tensor {
    let mut out = Tensor::empty(shape, (Kind::Float, Device::Cpu));
    write(slice_mut(&mut out));
    out.to_kind(kind)
}

/// Changes the numbers of a tensor in f32.
pub(crate) fn update(tensor: &mut Tensor, change: impl FnOnce(&mut [f32])) {
    let Widened(mut wide) = Widened::of(tensor);
    change(slice_mut(&mut wide));
    if wide.data_ptr() != tensor.data_ptr() {
        tensor.copy_(&wide);
    }
}

pub(crate) fn slice<T: Element>(tensor: &Tensor) -> &[T] {
    // SAFETY: the tensor owns so many aligned elements at `start`, alive as long as it.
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
