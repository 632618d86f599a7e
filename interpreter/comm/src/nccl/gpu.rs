//! A rank's GPU: its CUDA context and streams, shared with libtorch.

use std::ffi::c_void;
use std::fmt;
use std::ptr::null_mut;
use std::sync::Arc;

use cudarc::driver::sys::{self, CUstreamCaptureMode, CUstreamCaptureStatus};
use cudarc::driver::{CudaContext, CudaStream, DriverError};
use tch::{Device, Tensor};

use crate::{CommError, Result};

// SAFETY: this is the signature of `bridge/stream.cpp`.
unsafe extern "C" {
    fn rlhf_comm_current_stream(gpu: i8, out: *mut *mut c_void) -> bool;
}

/// One GPU. The context is the device's primary one, which libtorch uses too.
#[derive(Clone)]
pub(super) struct Gpu(Arc<CudaContext>);

impl fmt::Debug for Gpu {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "Gpu({})", self.0.ordinal())
    }
}

impl From<DriverError> for CommError {
    fn from(error: DriverError) -> Self {
        CommError::from_gpu("CUDA", error)
    }
}

impl Gpu {
    /// Opens the GPU with this CUDA device ordinal.
    pub(super) fn open(ordinal: usize) -> Result<Self> {
        // SAFETY: NVIDIA's library runs nothing on loading that depends on this process.
        if !unsafe { sys::is_culib_present() } {
            return Err(CommError::new("NVIDIA's driver is not installed: there is no libcuda.so"));
        }

        let context = CudaContext::new(ordinal)
            .map_err(|error| CommError::from_gpu(&format!("GPU {ordinal} cannot be used"), error))?;
        // SAFETY: only memory that cudarc allocates is tracked, and there is none. Otherwise the first new stream would
        // wait for the whole GPU.
        unsafe { context.disable_event_tracking() };
        Ok(Gpu(context))
    }

    pub(super) fn ordinal(&self) -> usize {
        self.0.ordinal()
    }

    /// Binds the GPU to this thread, which may then query events while another thread captures a CUDA graph.
    pub(super) fn bind_thread(&self) -> Result<()> {
        self.0.bind_to_thread()?;
        let mut mode = CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_RELAXED;
        // SAFETY: the call reads and writes the mode.
        unsafe { sys::cuThreadExchangeStreamCaptureMode(&mut mode) }.result()?;
        Ok(())
    }

    /// Whether a tensor is on this GPU and not on the CPU. One on another GPU is an error.
    pub(super) fn holds(&self, tensor: &Tensor) -> Result<bool> {
        match tensor.device() {
            Device::Cpu => Ok(false),
            Device::Cuda(ordinal) if ordinal == self.0.ordinal() => Ok(true),
            device => Err(CommError::invalid(format!(
                "a tensor is on {device:?}, and this rank uses GPU {}",
                self.0.ordinal()
            ))),
        }
    }

    /// A new non-blocking side stream. Its priority is above that of libtorch's streams: otherwise a matrix product that starts first
    /// keeps NCCL's kernel waiting until all its thread blocks are scheduled.
    pub(super) fn side_stream(&self) -> Result<Arc<CudaStream>> {
        Ok(self.0.new_stream_with_priority(-1)?)
    }

    /// libtorch's current stream on this thread.
    pub(super) fn stream(&self) -> Result<Arc<CudaStream>> {
        self.0.bind_to_thread()?;
        let ordinal = self.0.ordinal();
        let mut stream = null_mut();
        // SAFETY: the call writes the pointer if it succeeds.
        if !unsafe { rlhf_comm_current_stream(ordinal as i8, &mut stream) } {
            return Err(CommError::new(format!("libtorch has not opened GPU {ordinal}")));
        }
        // SAFETY: the stream belongs to the primary context. libtorch keeps its own streams alive, and the owner of an external
        // one keeps it while it is current.
        Ok(unsafe { self.0.wrap_borrowed_stream(stream.cast()) })
    }
}

/// Whether the stream is being captured into a CUDA graph. The default stream cannot be captured.
pub(super) fn is_capturing(stream: &CudaStream) -> Result<bool> {
    const NONE: CUstreamCaptureStatus = CUstreamCaptureStatus::CU_STREAM_CAPTURE_STATUS_NONE;
    Ok(!stream.cu_stream().is_null() && stream.capture_status()? != NONE)
}
