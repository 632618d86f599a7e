//! Pinned (page-locked) host memory, for offloading.

use cudarc::driver::sys;
use tch::{Device, Kind, Tensor};

use super::Gpu;
use crate::KernelError;

/// The largest page of hosts with GPUs, in bytes.
const PAGE: usize = 64 << 10;

/// A host tensor in pinned memory, which GPUs copy at link speed, several times faster than pageable memory. It takes about its
/// own size, whereas libtorch's pinned allocator rounds up to a power of two.
#[derive(Debug)]
pub struct Pinned {
    tensor: Tensor,
    is_pinned: bool,
}

impl Pinned {
    /// A flat, uninitialised tensor. It stays pageable if the system refuses to pin more memory.
    pub fn new(len: usize, kind: Kind, gpu: &Gpu) -> Result<Pinned, KernelError> {
        // CUDA pins whole pages, and two pinned tensors must not share one. So allocate a spare page, and start the
        // tensor at the first page boundary.
        let width = kind.elt_size_in_bytes();
        let bytes = (len * width).next_multiple_of(PAGE);
        let buffer = Tensor::f_empty([((bytes + PAGE) / width) as i64], (kind, Device::Cpu));
        let buffer = buffer.map_err(KernelError::backend)?;
        let start = buffer.data_ptr().addr();
        let tensor = buffer.narrow(0, ((start.next_multiple_of(PAGE) - start) / width) as i64, len as i64);

        gpu.bind().map_err(|error| KernelError::backend(error).context(format!("{gpu:?} cannot be used")))?;
        // SAFETY: the memory belongs to the tensor, which is kept until it is unpinned.
        let pinned = unsafe { sys::cuMemHostRegister_v2(tensor.data_ptr(), bytes, 0) };
        Ok(Pinned { tensor, is_pinned: pinned == sys::CUresult::CUDA_SUCCESS })
    }

    /// The tensor.
    pub fn tensor(&self) -> &Tensor {
        &self.tensor
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        if self.is_pinned {
            // SAFETY: it was pinned at this address. After a failure it stays pinned until the process ends.
            let _ = unsafe { sys::cuMemHostUnregister(self.tensor.data_ptr()) };
        }
    }
}
