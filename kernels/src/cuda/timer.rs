//! The time of work on a GPU, between two CUDA events and with a cold L2 cache.

use cudarc::driver::sys::{self, CUevent, CUresult};
use cudarc::driver::{DriverError, result};
use tch::{Device, Kind, Tensor};

use super::Gpu;
use crate::KernelError;

/// The size of the buffer that evicts the L2 cache, as a multiple of the cache's.
const EVICTION_FACTOR: usize = 4;

/// Reads of that buffer before a measurement. One would evict the cache. The others keep the GPU busy, for about a
/// millisecond on an H100, while the host queues the work. Otherwise a short kernel's time would be that of its launch.
const EVICTION_PASSES: usize = 16;

type ElapsedTime = unsafe extern "C" fn(*mut f32, CUevent, CUevent) -> CUresult;

/// A timer for work whose inputs must come from the GPU's memory, as they do between the layers of a model.
pub struct ColdTimer {
    gpu: Gpu,
    /// It is only read: written lines would go back to memory during the measurement.
    eviction_buffer: Tensor,
    elapsed_time: ElapsedTime,
}

impl ColdTimer {
    /// Allocates several times the size of the L2 cache on the GPU.
    pub fn new(gpu: &Gpu) -> Result<ColdTimer, KernelError> {
        let len = EVICTION_FACTOR * gpu.l2_cache_bytes()? / size_of::<f32>();
        let eviction_buffer = Tensor::f_zeros([len as i64], (Kind::Float, Device::Cuda(gpu.ordinal())));

        // cudarc calls `cuEventElapsedTime_v2`, which drivers before CUDA 12.8 lack.
        // SAFETY: the driver is loaded and stays so, and the signature is that of cuda.h.
        let elapsed_time = unsafe { sys::culib().get::<ElapsedTime>(b"cuEventElapsedTime\0") };
        Ok(ColdTimer {
            gpu: gpu.clone(),
            eviction_buffer: eviction_buffer.map_err(KernelError::backend)?,
            elapsed_time: *elapsed_time.map_err(KernelError::backend)?,
        })
    }

    /// Runs `work` once, waits for it, and returns the seconds that it took on libtorch's current stream. If `work`
    /// synchronises, they include the time in which the GPU then waits for the host.
    pub fn seconds<T, E: From<KernelError>>(&self, work: impl FnOnce() -> Result<T, E>) -> Result<f64, E> {
        let failed = |error| KernelError::backend(error).context(format!("work on {:?} cannot be timed", self.gpu));
        self.gpu.bind().map_err(failed)?;
        let stream = self.gpu.stream()?;
        let start = Event::new().map_err(failed)?;
        let end = Event::new().map_err(failed)?;

        for _ in 0..EVICTION_PASSES {
            drop(self.eviction_buffer.f_sum(Kind::Float).map_err(KernelError::backend)?);
        }
        // SAFETY: the event and the stream are live.
        unsafe { result::event::record(start.0, stream) }.map_err(failed)?;
        let _output = work()?;
        // SAFETY: as above.
        unsafe { result::event::record(end.0, stream) }.map_err(failed)?;
        self.gpu.synchronize()?;

        let mut milliseconds = 0.0;
        // SAFETY: both events are live, and the call writes one number.
        unsafe { (self.elapsed_time)(&raw mut milliseconds, start.0, end.0) }.result().map_err(failed)?;
        Ok(f64::from(milliseconds) / 1e3)
    }
}

/// A CUDA event that records a time.
struct Event(CUevent);

impl Event {
    fn new() -> Result<Event, DriverError> {
        result::event::create(sys::CUevent_flags::CU_EVENT_DEFAULT).map(Event)
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: the event has no other owner, and CUDA frees it once it has occurred. A failure changes nothing.
        let _ = unsafe { result::event::destroy(self.0) };
    }
}
