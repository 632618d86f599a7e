//! The stand-in GPUs of `tests/gpu`.

use std::ptr::null_mut;

use cudarc::driver::sys::{CUgraphInstantiate_flags, CUstream, CUstreamCaptureMode};
use cudarc::driver::{CudaContext, CudaGraph};
use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW};
use rlhf_comm::Result;
use rlhf_test_support::gpu;

const EIGHT_GPUS: (&str, &str) = ("RLHF_GPU_COUNT", "8");

/// Starts the test again in a process that has GPUs, or runs `body` if this is that process.
pub fn with_gpus(body: impl FnOnce() -> Result<()>) -> Result<()> {
    if !gpu::is_loaded(&[EIGHT_GPUS]) {
        return Ok(());
    }
    // SAFETY: libtorch's libraries register what they have when they are loaded.
    let opened = unsafe { Library::open(Some("libtorch_cuda.so"), RTLD_NOW | RTLD_GLOBAL) };
    std::mem::forget(opened.expect("the stand-in was built"));
    body()
}

/// Output of the test, run in a process with GPUs and this variable.
pub fn output(variable: (&str, &str)) -> String {
    let out = gpu::command(&[EIGHT_GPUS, variable]).output().expect("the test starts again");
    (String::from_utf8_lossy(&out.stdout) + String::from_utf8_lossy(&out.stderr)).into()
}

/// A stream as libtorch passes it on.
#[derive(Clone, Copy)]
#[repr(C)]
struct Stream {
    device: [i8; 2],
    id: i64,
}

/// Captures the work of `body` into a CUDA graph, and returns its result with the graph.
pub fn captured<T>(gpu: usize, body: impl FnOnce() -> T) -> (T, CudaGraph) {
    let context = CudaContext::new(gpu).expect("the GPU is there");
    let stream = context.new_stream().expect("a stream");
    let relaxed = CUstreamCaptureMode::CU_STREAM_CAPTURE_MODE_RELAXED;
    // SAFETY: these are the functions' signatures; the stream lives until another one is current.
    let use_stream = |handle: CUstream| unsafe {
        type External = unsafe extern "C" fn(CUstream, i8) -> Stream;
        type Current = unsafe extern "C" fn(Stream);
        let library = Library::new("libc10_cuda.so").expect("it is open");
        let symbol = "_ZN3c104cuda21getStreamFromExternalEP11CUstream_sta";
        let external = *library.get::<External>(symbol).expect("libtorch has it");
        let symbol = "_ZN3c104cuda20setCurrentCUDAStreamENS0_10CUDAStreamE";
        let current = *library.get::<Current>(symbol).expect("libtorch has it");
        current(external(handle, gpu as i8));
    };
    use_stream(stream.cu_stream());
    stream.begin_capture(relaxed).expect("it can be captured");
    let result = body();
    let flags = CUgraphInstantiate_flags::CUDA_GRAPH_INSTANTIATE_FLAG_AUTO_FREE_ON_LAUNCH;
    let graph = stream.end_capture(flags).expect("it was captured");
    use_stream(null_mut());
    (result, graph.expect("a graph, perhaps an empty one"))
}

/// Replays a graph of [`captured`]. It runs on its own stream, so the host waits for the GPU before and after.
pub fn replay(gpu: usize, graph: &CudaGraph) {
    let context = CudaContext::new(gpu).expect("the GPU is there");
    context.synchronize().expect("nothing failed");
    graph.launch().expect("it was captured");
    context.synchronize().expect("nothing failed");
}
