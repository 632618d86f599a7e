//! CUDA support for all ops: NVRTC compilation, kernel launches, CUDA graphs, pinned memory, timing and NVTX.
//!
//! An op's folder has its kernels in `kernel.cu` and their launcher in `gpu.rs`. CUDA's libraries are loaded when a [`Gpu`] is
//! opened, so building needs none and a machine without them runs everything else. Tests run the same launchers and the same
//! CUDA source, emulated on the CPU or, under `RLHF_TEST_DEVICE=cuda`, on a GPU.
//!
//! # Why launching is safe
//!
//! Launches are asynchronous. Kernels access only their GPU's memory, which holds plain numbers, and stay within their
//! [`Span`]s: sizes are checked before the launch, and each op builds and owns its index tables. Kernels run on libtorch's
//! current stream, and its caching allocator reuses memory in stream order, so a tensor may be dropped right after a launch.

mod allocator;
mod compile;
mod driver;
mod gpu;
#[cfg(all(test, target_os = "linux"))]
mod gpu_tests;
mod graph;
#[cfg(test)]
pub(crate) mod host;
mod libtorch;
mod memory;
mod nvrtc;
pub mod nvtx;
mod pinned;
pub(crate) mod sources;
mod staging;
#[cfg(test)]
pub(crate) mod test_device;
mod timer;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::c_void;

pub use compile::{cubin, ptx};
pub use driver::{Card, card, uuids, version as driver_version, why_no_gpu};
pub use gpu::is_ampere_or_later;
pub use gpu::{Gpu, gpu};
pub use graph::CudaGraph;
pub use libtorch::libtorch;
pub use memory::{Bf16, Element, Moment, Moved, Out, Real, Span};
pub(crate) use memory::{Floats, IndexTable, StepCounter, kind_code};
pub use nvrtc::version as nvrtc_version;
pub use pinned::Pinned;
use sources::SOURCES;
pub use timer::ColdTimer;

use crate::KernelError;

/// A CUDA kernel and its block size.
#[derive(Debug)]
pub struct Kernel {
    /// Entry name in `source`.
    pub name: &'static str,
    /// The source file that defines it.
    pub source: &'static Source,
    /// Threads per block.
    pub threads: u32,
    /// Dynamic shared memory per block.
    pub shared_bytes: u32,
}

impl Kernel {
    /// The most shared memory that a block can have on every GPU from capability 8.0 on; 8.6, 8.9 and 12.0 have no more.
    const MAX_SHARED_BYTES: usize = 99 << 10;

    /// This kernel with dynamic shared memory, which it reaches through `dynamic_shared` of `tensor_core.h`.
    pub const fn with_shared(self, bytes: usize) -> Kernel {
        assert!(bytes <= Kernel::MAX_SHARED_BYTES);
        Kernel { shared_bytes: bytes as u32, ..self }
    }
}

/// A CUDA C++ source file.
#[derive(Debug)]
pub struct Source {
    /// Path under `src`, for messages.
    pub path: &'static str,
    /// Source code.
    pub text: &'static str,
}

impl Source {
    /// Entry names of the file's kernels.
    fn names(&self) -> impl Iterator<Item = &'static str> {
        self.text.lines().filter_map(|line| line.strip_prefix("KERNEL(")?.split(',').next())
    }

    /// A kernel of this file.
    pub(crate) const fn kernel(&'static self, name: &'static str, threads: u32) -> Kernel {
        Kernel { name, source: self, threads, shared_bytes: 0 }
    }
}

/// A target of kernel launches: a GPU's current stream, or the tests' CPU emulator.
pub trait Machine {
    /// Launches `kernel` on a grid of `blocks`; `arguments` points to its argument struct.
    ///
    /// # Safety
    /// `arguments` has the layout that the kernel reads, and its addresses point to live memory.
    unsafe fn run(
        &self,
        kernel: &Kernel,
        blocks: [u32; 3],
        arguments: *const c_void,
        size: usize,
    ) -> Result<(), KernelError>;
}

/// Launches `kernel` on `machine`; an empty grid does nothing.
///
/// # Safety
/// `A` is `repr(C)` and mirrors the kernel's argument struct, whose addresses point to live memory.
pub(crate) unsafe fn launch<A: Copy>(
    machine: &impl Machine,
    kernel: &Kernel,
    blocks: [usize; 3],
    arguments: &A,
) -> Result<(), KernelError> {
    let Some(blocks) = grid(blocks) else {
        return Err(KernelError::unsupported(format!("{blocks:?} blocks are more than a GPU runs at once")));
    };
    if blocks.contains(&0) {
        return Ok(());
    }

    LAUNCHED.with_borrow_mut(|names| {
        if let Some(names) = names {
            names.insert(kernel.name);
        }
    });
    let arguments = (&raw const *arguments).cast();
    // SAFETY: by the caller's promise.
    unsafe { machine.run(kernel, blocks, arguments, size_of::<A>()) }
}

thread_local! {
    /// The kernels that this thread has launched inside [`launched_by`].
    static LAUNCHED: RefCell<Option<BTreeSet<&'static str>>> = const { RefCell::new(None) };
}

/// The result of `work`, and the names of the kernels that it launches.
pub fn launched_by<T>(work: impl FnOnce() -> T) -> (T, BTreeSet<&'static str>) {
    LAUNCHED.set(Some(BTreeSet::new()));
    let result = work();
    (result, LAUNCHED.take().unwrap_or_default())
}

/// Grid dimensions for a launch; `None` beyond CUDA's limits.
fn grid([x, y, z]: [usize; 3]) -> Option<[u32; 3]> {
    let within = |n: usize, limit: u32| u32::try_from(n).ok().filter(|n| *n <= limit);
    Some([within(x, i32::MAX as u32)?, within(y, 65_535)?, within(z, 65_535)?])
}

#[cfg(test)]
mod tests;
