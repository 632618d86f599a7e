//! A GPU through the CUDA driver API: its context, loaded modules and kernel launches.

use std::collections::HashMap;
use std::ffi::{CString, c_void};
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use cudarc::driver::{CudaContext, DriverError, result, sys};

use super::graph::CaptureState;
use super::libtorch::Libtorch;
use super::{Kernel, Machine, SOURCES, Source, compile};
use crate::KernelError;

/// One GPU. Kernels launch on libtorch's current stream, so they are ordered with its ops.
#[derive(Clone)]
pub struct Gpu {
    /// The device's primary context, which libtorch uses too.
    context: Arc<CudaContext>,
    pub(super) libtorch: &'static Libtorch,
    loaded: Arc<Mutex<Loaded>>,
    pub(super) captures: Arc<Mutex<CaptureState>>,
}

/// Loaded modules. A source is compiled at the first launch of one of its kernels, and never unloaded.
#[derive(Default)]
struct Loaded {
    /// By path.
    modules: HashMap<&'static str, sys::CUmodule>,
    /// By entry name, which is unique.
    functions: HashMap<&'static str, sys::CUfunction>,
}

// SAFETY: streams and modules may be used from every thread that their context is bound to, and each method binds it.
unsafe impl Send for Gpu {}
// SAFETY: as above; CUDA locks streams itself, and the rest is behind locks.
unsafe impl Sync for Gpu {}

impl fmt::Debug for Gpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GPU {}", self.ordinal())
    }
}

/// The process-wide handle of a GPU, with its compiled kernels; opened on first use.
pub fn gpu(ordinal: usize) -> Result<Gpu, KernelError> {
    static OPEN: Mutex<Vec<Gpu>> = Mutex::new(Vec::new());
    let mut open = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(gpu) = open.iter().find(|gpu| gpu.ordinal() == ordinal) {
        return Ok(gpu.clone());
    }

    let gpu = Gpu::open(ordinal)?;
    open.push(gpu.clone());
    Ok(gpu)
}

/// Whether a device is a GPU of compute capability 8.0 or higher.
pub fn is_ampere_or_later(device: tch::Device) -> bool {
    let capability = |ordinal| gpu(ordinal)?.capability();
    matches!(device, tch::Device::Cuda(ordinal) if capability(ordinal).is_ok_and(|c| c >= (8, 0)))
}

impl Gpu {
    /// Opens the GPU with this CUDA device ordinal.
    pub fn open(ordinal: usize) -> Result<Self, KernelError> {
        // SAFETY: NVIDIA's library runs nothing on loading that depends on this process.
        if !unsafe { sys::is_culib_present() } {
            return Err(KernelError::unsupported("NVIDIA's driver is not installed: there is no libcuda.so"));
        }

        let libtorch = Libtorch::open()?;
        let context = CudaContext::new(ordinal);
        Ok(Gpu {
            context: context
                .map_err(|error| KernelError::backend(error).context(format!("GPU {ordinal} cannot be used")))?,
            libtorch,
            loaded: Arc::default(),
            captures: Arc::default(),
        })
    }

    /// Free and total memory in bytes; memory reserved by libtorch's caching allocator is not free.
    pub fn memory(&self) -> Result<(usize, usize), KernelError> {
        let memory = self.bind().and_then(|()| result::mem_get_info());
        memory.map_err(|error| KernelError::backend(error).context(format!("{self:?} does not report its memory")))
    }

    /// Whether the GPU shares the host's memory, as a GB10 does.
    pub fn is_integrated(&self) -> bool {
        self.context.attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_INTEGRATED).is_ok_and(|flag| flag != 0)
    }

    /// The size of the L2 cache.
    pub(super) fn l2_cache_bytes(&self) -> Result<usize, KernelError> {
        let bytes = self.context.attribute(sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_L2_CACHE_SIZE);
        let failed = |error| KernelError::backend(error).context(format!("{self:?} does not report its L2 cache"));
        Ok(bytes.map_err(failed)? as usize)
    }

    /// Compute capability: 8.0 is an A100, 9.0 an H100.
    pub fn capability(&self) -> Result<(i32, i32), KernelError> {
        let capability = self.context.compute_capability();
        capability
            .map_err(|error| KernelError::backend(error).context(format!("{self:?} does not report its capabilities")))
    }

    /// The GPU's UUID as NVIDIA's tools print it: `GPU-` and 32 digits in five groups.
    pub fn uuid(&self) -> Result<String, KernelError> {
        let uuid = self.context.uuid();
        let uuid =
            uuid.map_err(|error| KernelError::backend(error).context(format!("{self:?} does not report its UUID")))?;
        Ok(format_uuid(uuid.bytes.map(|byte| byte as u8)))
    }

    /// Synchronises the current stream, and reports asynchronous errors.
    pub fn synchronize(&self) -> Result<(), KernelError> {
        let stream = self.stream()?;
        // SAFETY: the stream is live.
        let status = self.bind().and_then(|()| unsafe { result::stream::synchronize(stream) });
        status.map_err(|error| KernelError::backend(error).context(format!("work on {self:?} failed")))
    }

    pub(super) fn ordinal(&self) -> usize {
        self.context.ordinal()
    }

    /// Makes this GPU's context current on the calling thread.
    pub(super) fn bind(&self) -> Result<(), DriverError> {
        self.context.bind_to_thread()
    }

    /// libtorch's current stream on this thread.
    pub(super) fn stream(&self) -> Result<sys::CUstream, KernelError> {
        // An even id is the stream's address, or 0 for the default stream. An odd id names a stream of libtorch's own
        // pool, whose address is unknown here.
        match self.libtorch.stream(self.ordinal()).id {
            id if id % 2 == 0 => Ok(id as sys::CUstream),
            _ => Err(KernelError::unsupported(format!("libtorch uses a private stream of {self:?}"))),
        }
    }

    /// Loads every kernel that a decode step may launch. Drivers before CUDA 12.3 cannot load modules during graph capture.
    pub(super) fn load_all(&self) -> Result<(), KernelError> {
        // No graph has the chunked DeltaNet kernels, which take several seconds to compile.
        let mut kernels = SOURCES
            .iter()
            .filter(|source| source.path != super::sources::FUSED_DELTA.path)
            .flat_map(|source| source.names().map(move |name| (source, name)));
        kernels.try_for_each(|(source, name)| self.function(source, name).map(drop))
    }

    /// Returns a kernel's handle, compiling and loading its source at the first use. The context must be bound.
    fn function(&self, source: &Source, name: &'static str) -> Result<sys::CUfunction, KernelError> {
        let failed = |error| KernelError::backend(error).context(format!("{} cannot be loaded", source.path));
        let loaded = self.loaded.lock();
        let Loaded { modules, functions } = &mut *loaded.unwrap_or_else(PoisonError::into_inner);
        if let Some(function) = functions.get(name) {
            return Ok(*function);
        }

        let module = match modules.get(source.path) {
            Some(module) => *module,
            None => {
                let image = compile::image(source, self.capability()?)?;
                // SAFETY: the image is a whole cubin, or PTX that ends with a zero.
                let module = unsafe { result::module::load_data(image.as_ptr().cast()) };
                let module = module.map_err(failed)?;
                modules.insert(source.path, module);
                module
            }
        };

        let c_name = CString::new(name).map_err(KernelError::backend)?;
        // SAFETY: the module was loaded and is never unloaded.
        let function = unsafe { result::module::get_function(module, c_name) }.map_err(failed)?;
        self.allow_dynamic_shared(function).map_err(failed)?;
        functions.insert(name, function);
        Ok(function)
    }

    /// Raises a kernel's limit of dynamic shared memory from 48 kB to all that its static shared memory leaves.
    fn allow_dynamic_shared(&self, function: sys::CUfunction) -> Result<(), DriverError> {
        use sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN as LIMIT;
        use sys::CUfunction_attribute::{
            CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES as DYNAMIC, CU_FUNC_ATTRIBUTE_SHARED_SIZE_BYTES as STATIC,
        };
        let limit = self.context.attribute(LIMIT)?;
        let mut static_bytes = 0;
        // SAFETY: the function's module is loaded.
        unsafe {
            sys::cuFuncGetAttribute(&raw mut static_bytes, STATIC, function).result()?;
            sys::cuFuncSetAttribute(function, DYNAMIC, limit - static_bytes).result()
        }
    }
}

pub(super) fn format_uuid(uuid: [u8; 16]) -> String {
    let digits = format!("{:032x}", u128::from_be_bytes(uuid));
    let groups = [0..8, 8..12, 12..16, 16..20, 20..32].map(|group| &digits[group]);
    format!("GPU-{}", groups.join("-"))
}

impl Machine for Gpu {
    unsafe fn run(
        &self,
        kernel: &Kernel,
        [x, y, z]: [u32; 3],
        arguments: *const c_void,
        _size: usize,
    ) -> Result<(), KernelError> {
        let failed = |error| KernelError::backend(error).context(format!("{} cannot run", kernel.name));
        self.bind().map_err(failed)?;

        let function = self.function(kernel.source, kernel.name)?;
        let stream = self.stream()?;
        let threads = (kernel.threads, 1, 1);
        let shared = kernel.shared_bytes;
        // The driver copies the arguments before it returns and writes to none.
        let mut arguments = [arguments.cast_mut()];
        // SAFETY: the function's module stays loaded; the rest is the caller's promise.
        unsafe { result::launch_kernel(function, (x, y, z), threads, shared, stream, &mut arguments) }.map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn format_uuid_matches_nvidia_tools() {
        let uuid = std::array::from_fn(|i| 0xa0 + i as u8);
        let expected = "GPU-a0a1a2a3-a4a5-a6a7-a8a9-aaabacadaeaf";
        assert_eq!(super::format_uuid(uuid), expected);
    }
}
