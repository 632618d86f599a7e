//! NVTX ranges, by which profilers such as Nsight Systems name the phases of a run. Without NVIDIA's library they do nothing.

use std::ffi::{CString, c_char, c_int};
use std::marker::PhantomData;
use std::sync::OnceLock;

use libloading::Library;

/// The library of CUDA 13 that exports NVTX's functions; PyTorch's wheel brings it.
const LIBRARY: &str = "libnvtx3interop.so.1";

#[derive(Debug)]
struct Nvtx {
    push: unsafe extern "C" fn(*const c_char) -> c_int,
    pop: unsafe extern "C" fn() -> c_int,
    _library: Library,
}

static NVTX: OnceLock<Option<Nvtx>> = OnceLock::new();

/// An open range, which ends when it is dropped. Ranges of a thread nest.
#[derive(Debug)]
#[must_use = "the range ends when this is dropped"]
pub struct Range(Option<&'static Nvtx>, PhantomData<*const ()>);

/// Enables ranges, if the library is installed.
pub(super) fn enable() {
    // SAFETY: the library has no initialisers, the types are those of nvToolsExt.h, and the functions are kept with it.
    NVTX.get_or_init(|| unsafe {
        let library = Library::new(LIBRARY).ok()?;
        Some(Nvtx {
            push: *library.get("nvtxRangePushA").ok()?,
            pop: *library.get("nvtxRangePop").ok()?,
            _library: library,
        })
    });
}

/// Opens a range with this name.
pub fn range(name: &str) -> Range {
    let nvtx = NVTX.get().and_then(Option::as_ref);
    if let Some(nvtx) = nvtx {
        let name = CString::new(name).unwrap_or_default();
        // SAFETY: the string is NUL-terminated, and NVTX copies it.
        unsafe { (nvtx.push)(name.as_ptr()) };
    }
    Range(nvtx, PhantomData)
}

impl Drop for Range {
    fn drop(&mut self) {
        if let Some(nvtx) = self.0 {
            // SAFETY: it ends the range that this thread opened last.
            unsafe { (nvtx.pop)() };
        }
    }
}
