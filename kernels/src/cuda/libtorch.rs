//! libtorch's CUDA library and its current stream. The library is loaded on first use: executables link only the CPU one.

use std::error::Error;
use std::path::Path;
use std::sync::OnceLock;

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW, Symbol};

use crate::KernelError;

/// Loads libtorch's CUDA library and returns the number of GPUs.
///
/// Call it before any other CUDA query of libtorch, which looks for that library only once.
pub fn libtorch() -> Result<usize, KernelError> {
    Libtorch::open()?;
    super::nvtx::enable();
    Ok(usize::try_from(tch::Cuda::device_count()).unwrap_or(0))
}

/// Loads the NCCL in `RLHF_CUDA`, if there is one. libtorch finds its own by an RPATH, which precedes the library path,
/// but it accepts a library of that name that is already loaded.
fn load_named_nccl() {
    if let Some(folder) = std::env::var_os("RLHF_CUDA").filter(|folder| !folder.is_empty()) {
        // SAFETY: NVIDIA's library runs nothing on loading that depends on this process.
        std::mem::forget(unsafe { Library::new(Path::new(&folder).join("libnccl.so.2")) }.ok());
    }
}

/// `c10::cuda::CUDAStream`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct TorchStream {
    device: u64,
    /// The address of an external `CUstream`; 0 for the default stream, and odd for libtorch's own.
    pub(super) id: i64,
}

/// libtorch's getter and setter of the current stream, which is thread-local.
#[derive(Debug)]
pub(super) struct Libtorch {
    current: Symbol<unsafe extern "C" fn(i8) -> TorchStream>,
    set_current: Symbol<unsafe extern "C" fn(TorchStream)>,
}

impl Libtorch {
    pub(super) fn open() -> Result<&'static Self, KernelError> {
        static OPEN: OnceLock<Result<Libtorch, KernelError>> = OnceLock::new();
        let open = OPEN.get_or_init(|| {
            load_named_nccl();
            // SAFETY: the library registers its ops with the loaded CPU library, as it is designed to.
            let library = unsafe { Library::open(Some("libtorch_cuda.so"), RTLD_NOW | RTLD_GLOBAL) };
            let library = library.map_err(|e| {
                // The loader's message, which names the missing library, is the error's source.
                let reason = e.source().unwrap_or(&e);
                KernelError::unsupported(format!(
                    "this libtorch has no CUDA support, which comes with PyTorch's CUDA build: {reason}"
                ))
            })?;

            let functions = Libtorch::find(&library);
            // The registered ops must stay loaded.
            std::mem::forget(library);
            functions.map_err(|e| {
                KernelError::unsupported(format!("libtorch is not the version that rlhf was built for: {e}"))
            })
        });
        open.as_ref().map_err(Clone::clone)
    }

    fn find(library: &Library) -> Result<Self, libloading::Error> {
        // SAFETY: the types are those of c10/cuda/CUDAStream.h, whose stream is two words to C as well.
        unsafe {
            Ok(Libtorch {
                current: library.get("_ZN3c104cuda20getCurrentCUDAStreamEa")?,
                set_current: library.get("_ZN3c104cuda20setCurrentCUDAStreamENS0_10CUDAStreamE")?,
            })
        }
    }

    /// This thread's current stream on an existing GPU.
    pub(super) fn stream(&self, gpu: usize) -> TorchStream {
        // SAFETY: libtorch has a stream for every GPU, and numbers them in 8 bits.
        unsafe { (self.current)(gpu as i8) }
    }

    /// Makes `stream`, which belongs to an existing GPU, this thread's current stream.
    pub(super) fn set_stream(&self, stream: TorchStream) {
        // SAFETY: the stream is live.
        unsafe { (self.set_current)(stream) }
    }
}
