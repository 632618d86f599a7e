//! CUDA graph capture and replay. A decoding step is hundreds of kernels that run faster than the host can launch them.

use std::fmt;
use std::sync::{Arc, PoisonError, Weak};

use cudarc::driver::{DriverError, result, sys};
use tch::{Device, Kind, Tensor};

use super::Gpu;
use super::allocator::{AllocationGuard, GraphMemory};
use super::libtorch::TorchStream;
use crate::KernelError;

/// A captured CUDA graph of one GPU.
///
/// The graph holds addresses: each replay reads their current contents and writes to the same memory. So the tensors that
/// existed before the capture must stay alive and in place while it is used.
pub struct CudaGraph {
    gpu: Gpu,
    executable: sys::CUgraphExec,
    _memory: Arc<GraphMemory>,
}

// SAFETY: a graph may be used from every thread that its context is bound to, and each method binds it.
unsafe impl Send for CudaGraph {}

impl fmt::Debug for CudaGraph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Graph on {:?}", self.gpu)
    }
}

impl Gpu {
    /// Captures the kernels and libtorch ops that `work` launches into a CUDA graph, without running them.
    ///
    /// `work` must not synchronise, copy from or to the host, or use libtorch's random numbers. Ops with lazy initialisation
    /// need a warm-up run on this thread; matrix products do not.
    ///
    /// `work` may allocate tensors. All graphs of a GPU share the memory for them, which is freed with the last graph. So graphs
    /// must not run concurrently, and a tensor that `work` returns is valid from its graph's replay until that of another.
    pub fn capture<T, E: From<KernelError>>(
        &self,
        work: impl FnOnce(&Gpu) -> Result<T, E>,
    ) -> Result<(CudaGraph, T), E> {
        let failed = |error| KernelError::backend(error).context(format!("work on {self:?} cannot be captured"));
        self.bind().map_err(failed)?;
        self.load_all()?;

        let captures = self.captures.lock();
        let mut captures = captures.unwrap_or_else(PoisonError::into_inner);
        let stream = captures.stream().map_err(failed)?;
        let memory = captures.memory(self);

        let capture = Capture::begin(self, stream, &memory)?;
        let output = work(self)?;
        let graph = capture.end().map_err(failed)?;

        // SAFETY: the graph was captured, and its executable instance does not need it.
        let executable = unsafe {
            let executable = result::graph::instantiate(graph, sys::CUgraphInstantiate_flags(0));
            result::graph::destroy(graph).and(executable)
        };
        let graph = CudaGraph { gpu: self.clone(), executable: executable.map_err(failed)?, _memory: memory };
        captures.graphs += 1;
        Ok((graph, output))
    }

    /// Number of CUDA graphs captured so far.
    pub fn captured_graphs(&self) -> usize {
        let captures = self.captures.lock();
        captures.unwrap_or_else(PoisonError::into_inner).graphs
    }
}

impl CudaGraph {
    /// Replays the graph on libtorch's current stream.
    pub fn launch(&self) -> Result<(), KernelError> {
        let failed = |error| KernelError::backend(error).context(format!("{self:?} cannot run"));
        self.gpu.bind().map_err(failed)?;
        let stream = self.gpu.stream()?;
        // SAFETY: the graph and the stream are live.
        unsafe { result::graph::launch(self.executable, stream) }.map_err(failed)
    }
}

impl Drop for CudaGraph {
    fn drop(&mut self) {
        // SAFETY: the graph has no other owner; CUDA frees a running graph when it ends. A failure changes nothing.
        let _ = self.gpu.bind().and_then(|()| unsafe { result::graph::exec_destroy(self.executable) });
    }
}

/// A GPU's capture stream, its graphs' memory and its count of captured graphs.
#[derive(Default)]
pub(super) struct CaptureState {
    /// One stream for all graphs of a GPU, never destroyed: libtorch keeps a cuBLAS workspace for every stream that ran a
    /// matrix product, and graphs use it too.
    stream: Option<sys::CUstream>,
    memory: Weak<GraphMemory>,
    graphs: usize,
}

impl CaptureState {
    fn memory(&mut self, gpu: &Gpu) -> Arc<GraphMemory> {
        let memory = self.memory.upgrade();
        let memory = memory.unwrap_or_else(|| Arc::new(GraphMemory::new(gpu)));
        self.memory = Arc::downgrade(&memory);
        memory
    }

    fn stream(&mut self) -> Result<sys::CUstream, DriverError> {
        match self.stream {
            Some(stream) => Ok(stream),
            // Non-blocking: other streams keep running during capture.
            None => {
                let stream = result::stream::create(result::stream::StreamKind::NonBlocking)?;
                Ok(*self.stream.insert(stream))
            }
        }
    }
}

/// A stream capture in progress: while it lives, this thread's launches are captured.
struct Capture<'a> {
    gpu: &'a Gpu,
    stream: sys::CUstream,
    /// libtorch's previous stream.
    previous_stream: TorchStream,
    /// `None` once the capture has ended.
    allocations: Option<AllocationGuard<'a>>,
}

impl<'a> Capture<'a> {
    fn begin(gpu: &'a Gpu, stream: sys::CUstream, memory: &'a GraphMemory) -> Result<Self, KernelError> {
        let previous_stream = gpu.libtorch.stream(gpu.ordinal());
        let mut capture_stream = previous_stream;
        capture_stream.id = stream as i64;
        gpu.libtorch.set_stream(capture_stream);

        // cuBLAS allocates a workspace at a thread's first matrix product on a stream, and keeps it. Run a product
        // before the capture, so that the workspace does not come from the graphs' memory pool, which is freed earlier.
        let device = Device::Cuda(gpu.ordinal());
        let product = Tensor::f_ones([8, 8], (Kind::Float, device)).and_then(|x| x.f_matmul(&x));

        // Relaxed mode: calls of other threads, such as allocations, do not invalidate the capture.
        let mode = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_RELAXED;
        let begun = product.map_err(KernelError::backend).and_then(|_| {
            let allocations = memory.serve(stream)?;
            // SAFETY: the stream is live, and no other capture uses it.
            unsafe { result::stream::begin_capture(stream, mode) }.map_err(KernelError::backend)?;
            Ok(allocations)
        });
        let allocations = begun.map_err(|error| {
            gpu.libtorch.set_stream(previous_stream);
            error.context(format!("{gpu:?} cannot capture work"))
        })?;
        Ok(Capture { gpu, stream, previous_stream, allocations: Some(allocations) })
    }

    fn end(mut self) -> Result<sys::CUgraph, DriverError> {
        let graph = self.stop();
        // `Drop` would stop the capture a second time.
        std::mem::forget(self);
        graph
    }

    fn stop(&mut self) -> Result<sys::CUgraph, DriverError> {
        self.gpu.libtorch.set_stream(self.previous_stream);
        // SAFETY: the stream has been capturing since `begin`.
        let graph = unsafe { result::stream::end_capture(self.stream) };
        self.allocations = None;
        graph
    }
}

/// Ends the capture after `work` failed.
impl Drop for Capture<'_> {
    fn drop(&mut self) {
        if let Ok(graph) = self.stop() {
            // SAFETY: the graph has no other owner.
            let _ = unsafe { result::graph::destroy(graph) };
        }
    }
}
