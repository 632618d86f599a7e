//! libtorch's part for GPUs, which is opened when it is first asked for: executables link the part for processors alone.

use std::sync::OnceLock;

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW, Symbol};

/// Opens libtorch's part for GPUs and says how many there are.
///
/// To be called before libtorch is asked for GPUs in any other way: it looks for that part only once.
pub fn libtorch() -> Result<usize, String> {
    Libtorch::open()?;
    super::nvtx::enable();
    Ok(usize::try_from(tch::Cuda::device_count()).unwrap_or(0))
}

/// `c10::cuda::CUDAStream`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(super) struct Stream {
    device: u64,
    /// The address of a `CUstream` that libtorch did not make, 0 for the default one, and odd for its own.
    pub(super) id: i64,
}

/// The functions that say on which stream libtorch queues its operators. Each thread has its own.
#[derive(Debug)]
pub(super) struct Libtorch {
    current: Symbol<unsafe extern "C" fn(i8) -> Stream>,
    set_current: Symbol<unsafe extern "C" fn(Stream)>,
}

impl Libtorch {
    pub(super) fn open() -> Result<&'static Self, String> {
        static OPEN: OnceLock<Result<Libtorch, String>> = OnceLock::new();
        let open = OPEN.get_or_init(|| {
            // SAFETY: the library adds its operators to the part that runs already, as it is made to.
            let library =
                unsafe { Library::open(Some("libtorch_cuda.so"), RTLD_NOW | RTLD_GLOBAL) };
            let library = library.map_err(|e| {
                format!(
                    "libtorch has no part for GPUs here, which comes with PyTorch for CUDA: {e}"
                )
            })?;
            let found = Libtorch::find(&library);
            // Operators stay where they are.
            std::mem::forget(library);
            found.map_err(|e| format!("libtorch is not the one this was made for: {e}"))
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

    /// The stream that this thread's operators are queued on, on one of the GPUs that there are.
    pub(super) fn stream(&self, gpu: usize) -> Stream {
        // SAFETY: libtorch has a stream for every GPU, and numbers them in 8 bits.
        unsafe { (self.current)(gpu as i8) }
    }

    /// Queues what follows in this thread on `stream`, one of a GPU that there is.
    pub(super) fn set_stream(&self, stream: Stream) {
        // SAFETY: the stream is there.
        unsafe { (self.set_current)(stream) }
    }
}
