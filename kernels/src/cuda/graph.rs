//! Work that is recorded once and launched as a whole. A decoding step is hundreds of kernels that take less time than
//! queueing them does.

use std::fmt;
use std::sync::PoisonError;

use cudarc::driver::{DriverError, result, sys};
use tch::{Device, Kind, Tensor};

use super::Gpu;
use super::libtorch::Stream;

/// Recorded work of one GPU.
///
/// It remembers addresses: whenever it is launched it reads what is there by then, and writes where it wrote before. So
/// the tensors it was recorded with are kept, and stay where they are, while it is used.
pub struct Graph {
    gpu: Gpu,
    work: sys::CUgraphExec,
}

// SAFETY: a graph may be used from every thread that its context is bound to, and each method binds it.
unsafe impl Send for Graph {}

impl fmt::Debug for Graph {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Graph on {:?}", self.gpu)
    }
}

impl Gpu {
    /// Records what `work` queues, kernels and libtorch's operators alike, and runs none of it.
    ///
    /// The work waits for nothing, copies nothing from or to the host, and writes to tensors that it did not make.
    /// Operators that prepare something when they first run have run in this thread before; matrix products need not.
    pub fn capture<T>(
        &self,
        work: impl FnOnce(&Gpu) -> Result<T, String>,
    ) -> Result<(Graph, T), String> {
        let failed = |e| format!("work on {self:?} cannot be recorded: {e}");
        self.bind().map_err(failed)?;
        self.load_all()?;
        let recorder = self.recorder.lock();
        let mut recorder = recorder.unwrap_or_else(PoisonError::into_inner);
        let stream = recorder.stream().map_err(failed)?;
        let recording = Recording::begin(self, stream)?;
        let made = work(self)?;
        let graph = recording.end().map_err(failed)?;
        // SAFETY: the graph was recorded, and is not needed by what is made of it.
        let work = unsafe {
            let work = result::graph::instantiate(graph, sys::CUgraphInstantiate_flags(0));
            result::graph::destroy(graph).and(work)
        };
        let graph = Graph {
            gpu: self.clone(),
            work: work.map_err(failed)?,
        };
        recorder.graphs += 1;
        Ok((graph, made))
    }

    /// Graphs that were recorded so far.
    pub fn recorded(&self) -> usize {
        let recorder = self.recorder.lock();
        recorder.unwrap_or_else(PoisonError::into_inner).graphs
    }
}

impl Graph {
    /// Queues the work where libtorch queues its own now.
    pub fn launch(&self) -> Result<(), String> {
        let failed = |e| format!("{self:?} cannot run: {e}");
        self.gpu.bind().map_err(failed)?;
        let stream = self.gpu.stream()?;
        // SAFETY: the graph and the stream are there.
        unsafe { result::graph::launch(self.work, stream) }.map_err(failed)
    }
}

impl Drop for Graph {
    fn drop(&mut self) {
        // SAFETY: nobody else has the graph. Where it still runs, CUDA ends it after that. A failure changes nothing.
        let _ = self
            .gpu
            .bind()
            .and_then(|()| unsafe { result::graph::exec_destroy(self.work) });
    }
}

/// What records graphs.
#[derive(Default)]
pub(super) struct Recorder {
    /// There is one for all graphs of a GPU, since libtorch keeps memory for every stream that it multiplied matrices on,
    /// which graphs use too; so it is never given back either.
    stream: Option<sys::CUstream>,
    graphs: usize,
}

impl Recorder {
    fn stream(&mut self) -> Result<sys::CUstream, DriverError> {
        match self.stream {
            Some(stream) => Ok(stream),
            // It waits for no other stream, and none for it: others work on meanwhile.
            None => {
                let stream = result::stream::create(result::stream::StreamKind::NonBlocking)?;
                Ok(*self.stream.insert(stream))
            }
        }
    }
}

/// While it lives, this thread's work is recorded.
struct Recording<'a> {
    gpu: &'a Gpu,
    stream: sys::CUstream,
    /// What libtorch used before.
    before: Stream,
}

impl<'a> Recording<'a> {
    fn begin(gpu: &'a Gpu, stream: sys::CUstream) -> Result<Self, String> {
        let before = gpu.libtorch.stream(gpu.ordinal());
        let mut now = before;
        now.id = stream as i64;
        gpu.libtorch.set_stream(now);
        // With a thread's first matrix product on a stream cuBLAS gets memory, which it keeps: not while work is recorded.
        let device = Device::Cuda(gpu.ordinal());
        let product = Tensor::f_ones([8, 8], (Kind::Float, device)).and_then(|x| x.f_matmul(&x));
        // Relaxed: what others in this process do meanwhile, allocate for example, spoils nothing.
        let mode = sys::CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_RELAXED;
        let begun = product.map_err(|e| e.to_string()).and_then(|_| {
            // SAFETY: the stream is there, and nothing else records on it.
            unsafe { result::stream::begin_capture(stream, mode) }.map_err(|e| e.to_string())
        });
        if let Err(error) = begun {
            gpu.libtorch.set_stream(before);
            return Err(format!("{gpu:?} cannot record work: {error}"));
        }
        Ok(Recording {
            gpu,
            stream,
            before,
        })
    }

    fn end(self) -> Result<sys::CUgraph, DriverError> {
        let graph = self.stop();
        std::mem::forget(self);
        graph
    }

    fn stop(&self) -> Result<sys::CUgraph, DriverError> {
        self.gpu.libtorch.set_stream(self.before);
        // SAFETY: the stream records since `begin`.
        unsafe { result::stream::end_capture(self.stream) }
    }
}

/// After work that failed.
impl Drop for Recording<'_> {
    fn drop(&mut self) {
        if let Ok(graph) = self.stop() {
            // SAFETY: nobody else has the graph.
            let _ = unsafe { result::graph::destroy(graph) };
        }
    }
}
