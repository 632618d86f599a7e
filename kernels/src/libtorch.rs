//! The release of libtorch that this crate was compiled against.

use std::ffi::{CStr, c_char};

unsafe extern "C" {
    static rlhf_kernels_libtorch_release: c_char;
}

/// The release of libtorch that the build has linked, such as `2.16`.
pub fn libtorch_release() -> String {
    // SAFETY: the symbol is a string literal of `libtorch.cpp`.
    unsafe { CStr::from_ptr(&raw const rlhf_kernels_libtorch_release) }.to_string_lossy().into()
}
