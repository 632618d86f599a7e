//! Memory for the tensors that are allocated during CUDA graph capture: a private memory pool of libtorch's caching allocator.
//!
//! A graph writes to the addresses of its temporaries at every replay, long after they were dropped. So no other tensor
//! may use those blocks.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use cudarc::driver::sys::CUstream;

use super::Gpu;
use crate::KernelError;

// SAFETY: these are the signatures of `allocator.cpp`. They take plain numbers, only compare the stream, and throw nothing.
unsafe extern "C" {
    safe fn rlhf_kernels_pool_begin(gpu: i8, pool: u64, stream: CUstream) -> bool;
    safe fn rlhf_kernels_pool_end(gpu: i8, pool: u64) -> bool;
    safe fn rlhf_kernels_pool_release(gpu: i8, pool: u64) -> bool;
    safe fn rlhf_kernels_pool_empty(pool: u64) -> bool;
}

/// The id of libtorch's default memory pool.
const DEFAULT_POOL: u64 = 0;

/// The memory of the temporaries of a GPU's graphs. Dropping it returns that memory to the driver.
pub(super) struct GraphMemory {
    gpu: Gpu,
    id: u64,
    /// The allocator counts a reference for each capture.
    references: AtomicUsize,
}

/// While this lives, allocations on one stream come from a [`GraphMemory`].
pub(super) struct AllocationGuard<'a>(&'a GraphMemory);

impl Gpu {
    /// Returns the allocator's unused blocks to the driver, as `torch.cuda.empty_cache` does.
    pub fn empty_cache(&self) {
        // After a failure the blocks stay cached.
        rlhf_kernels_pool_empty(DEFAULT_POOL);
    }
}

impl GraphMemory {
    pub(super) fn new(gpu: &Gpu) -> GraphMemory {
        static NEXT: AtomicU64 = AtomicU64::new(DEFAULT_POOL + 1);
        GraphMemory { gpu: gpu.clone(), id: NEXT.fetch_add(1, Ordering::Relaxed), references: AtomicUsize::new(0) }
    }

    /// Serves the allocations on `stream`. The GPU must have had a tensor, which initialises the allocator.
    pub(super) fn serve(&self, stream: CUstream) -> Result<AllocationGuard<'_>, KernelError> {
        // The temporaries and the graph take their memory from the driver, and during a capture the allocator cannot give cached
        // blocks back to it. So they are given back first, as `torch.cuda.graph` does.
        if !rlhf_kernels_pool_empty(DEFAULT_POOL) || !rlhf_kernels_pool_begin(self.device(), self.id, stream) {
            return Err(KernelError::unsupported("libtorch's allocator refuses a private pool"));
        }
        self.references.fetch_add(1, Ordering::Relaxed);
        Ok(AllocationGuard(self))
    }

    fn device(&self) -> i8 {
        self.gpu.ordinal() as i8
    }
}

impl Drop for AllocationGuard<'_> {
    fn drop(&mut self) {
        rlhf_kernels_pool_end(self.0.device(), self.0.id);
    }
}

impl Drop for GraphMemory {
    fn drop(&mut self) {
        // Before it unmaps memory, the allocator waits for the capture stream, but graphs are replayed on the current one.
        // After a failure the memory stays allocated.
        if self.gpu.synchronize().is_ok() {
            for _ in 0..*self.references.get_mut() {
                rlhf_kernels_pool_release(self.device(), self.id);
            }
            rlhf_kernels_pool_empty(self.id);
        }
    }
}
