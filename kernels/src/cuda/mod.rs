//! The operators on NVIDIA GPUs: what all of them share.
//!
//! An operator's folder has its kernels in `kernel.cu` and their launcher in `gpu.rs`.
//! CUDA's libraries are opened when a [`Gpu`] is, so building needs none and a machine without them runs
//! everything else. Tests run the same launchers and the kernels' own text on the CPU.
//!
//! # Why launching is safe
//!
//! A launch returns before the GPU has begun. Kernels reach the memory of their GPU alone, which holds nothing but
//! numbers, and no further than their [`Span`]s go: sizes are checked before, and the tables by which they find their way
//! are made and kept by their operator. They are queued on the stream that libtorch uses, in whose order its memory is
//! given away again, so a tensor may be dropped right after.

mod compile;
mod driver;
mod gpu;
mod graph;
#[cfg(test)]
pub(crate) mod host;
mod libtorch;
mod memory;
mod nvrtc;
pub mod nvtx;
mod pinned;
pub(crate) mod sources;

use std::ffi::c_void;

pub use compile::{cubin, ptx};
pub use driver::{uuids, why_no_gpu};
pub use gpu::{Gpu, gpu};
pub use graph::Graph;
pub use libtorch::libtorch;
pub use memory::{Element, Moment, Moved, Out, Real, Span};
pub(crate) use memory::{Floats, Numbers, Step, number};
pub use pinned::Pinned;
use sources::SOURCES;

/// A function that a grid of threads runs.
#[derive(Debug)]
pub struct Kernel {
    /// Its name in `source`.
    pub name: &'static str,
    /// The CUDA C++ text it is in.
    pub source: &'static Source,
    /// Threads per block.
    pub threads: u32,
}

/// A text in CUDA C++ with its path under `src`.
#[derive(Debug)]
pub struct Source {
    /// Where it is, for messages.
    pub path: &'static str,
    /// What it says.
    pub text: &'static str,
}

impl Source {
    /// The names of its kernels.
    fn names(&self) -> impl Iterator<Item = &'static str> {
        self.text
            .lines()
            .filter_map(|line| line.strip_prefix("KERNEL(")?.split(',').next())
    }

    /// A kernel of this text.
    pub(crate) const fn kernel(&'static self, name: &'static str, threads: u32) -> Kernel {
        Kernel {
            name,
            source: self,
            threads,
        }
    }
}

/// What runs kernels: a stream of a GPU.
pub trait Machine {
    /// Runs `kernel` with `blocks` along three axes; `arguments` points to the struct that it takes.
    ///
    /// # Safety
    /// `arguments` is laid out as the kernel reads it, and the addresses in it are of memory that is there.
    unsafe fn run(
        &self,
        kernel: &Kernel,
        blocks: [u32; 3],
        arguments: *const c_void,
        size: usize,
    ) -> Result<(), String>;
}

/// Runs `kernel` on `machine`, which has nothing to do for no blocks.
///
/// # Safety
/// `A` is `repr(C)` and mirrors the kernel's argument, whose addresses are of memory that is there.
pub(crate) unsafe fn launch<A: Copy>(
    machine: &impl Machine,
    kernel: &Kernel,
    blocks: [usize; 3],
    arguments: &A,
) -> Result<(), String> {
    let Some(blocks) = grid(blocks) else {
        return Err(format!(
            "{blocks:?} blocks are more than a GPU runs at once"
        ));
    };
    if blocks.contains(&0) {
        return Ok(());
    }
    // SAFETY: by the caller's promise.
    unsafe {
        machine.run(
            kernel,
            blocks,
            (&raw const *arguments).cast(),
            size_of::<A>(),
        )
    }
}

/// Blocks along three axes as a launch takes them, if that many may be.
fn grid([x, y, z]: [usize; 3]) -> Option<[u32; 3]> {
    let within = |n: usize, most: u32| u32::try_from(n).ok().filter(|n| *n <= most);
    Some([
        within(x, i32::MAX as u32)?,
        within(y, 65_535)?,
        within(z, 65_535)?,
    ])
}

#[cfg(test)]
mod tests;
