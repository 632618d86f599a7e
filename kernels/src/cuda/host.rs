//! The CUDA emulator of `host.cpp` as a [`Machine`]: launchers run on it unchanged.

use std::ffi::{CString, c_char, c_int, c_void};

use super::{Kernel, Machine};
use crate::KernelError;

// Links the library.
use rlhf_emulator as _;

unsafe extern "C" {
    fn rlhf_kernels_run(
        name: *const c_char,
        grid: *const u32,
        threads: u32,
        shared_bytes: u32,
        arguments: *const c_void,
        size: usize,
    ) -> c_int;
}

/// Runs a grid block by block, and the threads of a block in turns from barrier to barrier.
pub(crate) struct Host;

impl Machine for Host {
    unsafe fn run(
        &self,
        kernel: &Kernel,
        blocks: [u32; 3],
        arguments: *const c_void,
        size: usize,
    ) -> Result<(), KernelError> {
        let name = CString::new(kernel.name).map_err(KernelError::backend)?;
        // SAFETY: `arguments` has `size` bytes, which are checked against the kernel's; the rest is promised.
        let code = unsafe {
            rlhf_kernels_run(name.as_ptr(), blocks.as_ptr(), kernel.threads, kernel.shared_bytes, arguments, size)
        };
        match code {
            0 => Ok(()),
            1 => Err(KernelError::invalid(format!("there is no kernel {}", kernel.name))),
            2 => Err(KernelError::invalid(format!("{} got the wrong block size or argument size", kernel.name))),
            4 => Err(KernelError::invalid(format!(
                "{} has a misaligned address or too little shared memory",
                kernel.name
            ))),
            _ => Err(KernelError::invalid(format!("a barrier of {} is not reached by all threads", kernel.name))),
        }
    }
}
