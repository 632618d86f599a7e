//! The error of a kernel, or of the CUDA software that runs it.

use std::fmt;
use std::panic::Location;

/// The phrases with which CUDA and libtorch's allocators report that memory has run out.
const OUT_OF_MEMORY: [&str; 2] = ["out of memory", "can't allocate memory"];

/// The parts of an assertion that takes the place of that report. libtorch's allocator asks NVML for the GPU's processes only to
/// write that report, and NVML refuses on a MIG instance.
const HIDDEN_OUT_OF_MEMORY: [&str; 2] = ["NVML_SUCCESS ==", "CUDACachingAllocator"];

/// A failure to prepare or to run a kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelError {
    pub kind: KernelErrorKind,
    pub message: String,
}

/// The cause of a [`KernelError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KernelErrorKind {
    /// The caller has broken a precondition, which is checked at this location. It is a bug.
    InvalidArgument(&'static Location<'static>),
    /// A library is missing or unfit, or a size exceeds the kernel's limits.
    Unsupported,
    /// An allocation has failed, on a GPU or on the host.
    OutOfMemory,
    /// Any other error of CUDA, libtorch or another library.
    Backend,
}

impl KernelError {
    /// Converts another library's error, without its C++ stack trace. libtorch reports errors as text only, so the kind is
    /// read from the text.
    pub fn backend(error: impl fmt::Display) -> Self {
        let text = error.to_string();
        if HIDDEN_OUT_OF_MEMORY.iter().all(|part| text.contains(part)) {
            let message = "CUDA out of memory; NVML gives no details on this GPU, as under MIG".into();
            return KernelError { kind: KernelErrorKind::OutOfMemory, message };
        }
        let is_out_of_memory = OUT_OF_MEMORY.iter().any(|phrase| text.contains(phrase));

        KernelError {
            kind: if is_out_of_memory { KernelErrorKind::OutOfMemory } else { KernelErrorKind::Backend },
            message: text.lines().next().unwrap_or("unknown failure").into(),
        }
    }

    #[track_caller]
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        KernelError { kind: KernelErrorKind::InvalidArgument(Location::caller()), message: message.into() }
    }

    pub(crate) fn unsupported(message: impl Into<String>) -> Self {
        KernelError { kind: KernelErrorKind::Unsupported, message: message.into() }
    }

    /// Prefixes the message with the operation that failed.
    pub(crate) fn context(self, operation: impl fmt::Display) -> Self {
        KernelError { message: format!("{operation}: {}", self.message), ..self }
    }
}

impl fmt::Display for KernelError {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

impl std::error::Error for KernelError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_error_keeps_its_kind_under_a_context_and_drops_the_stack_trace() {
        let error = KernelError::backend("CUDA out of memory\nframe #0: malloc").context("attention");

        assert_eq!(error.kind, KernelErrorKind::OutOfMemory);
        assert_eq!(error.message, "attention: CUDA out of memory");
        assert_eq!(KernelError::backend("illegal address").context("out of memory").kind, KernelErrorKind::Backend);
    }

    #[test]
    fn backend_error_recognises_running_out_of_memory_under_mig() {
        let assertion = |file| format!("NVML_SUCCESS == r INTERNAL ASSERT FAILED at \"/pytorch/c10/cuda/{file}\":1154");
        assert_eq!(KernelError::backend(assertion("CUDACachingAllocator.cpp")).kind, KernelErrorKind::OutOfMemory);
        assert_eq!(KernelError::backend(assertion("PeerToPeerAccess.cpp")).kind, KernelErrorKind::Backend);
    }
}
