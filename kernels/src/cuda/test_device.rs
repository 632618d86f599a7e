//! The device on which the tests run the CUDA kernels: the emulator, or the first GPU under `RLHF_TEST_DEVICE=cuda`.
//!
//! A test has one body for both. It makes its inputs and its reference on the CPU, uploads what the kernels read, and launches
//! them on [`machine`]. [`Span::of`](super::Span::of) refuses a tensor that was not uploaded.

use std::sync::LazyLock;

use tch::{Device, Kind, Tensor};

use super::Machine;
use super::host::Host;

/// Environment variable that chooses the device: `cpu`, which is the default, or `cuda`.
pub(crate) const VARIABLE: &str = "RLHF_TEST_DEVICE";

/// The device of the kernels' tensors. It is the CPU for the emulator.
pub(crate) fn device() -> Device {
    static DEVICE: LazyLock<Result<Device, String>> = LazyLock::new(choose);
    DEVICE.clone().unwrap_or_else(|reason| panic!("{VARIABLE}: {reason}"))
}

/// The target of the tests' launches.
pub(crate) fn machine() -> Box<dyn Machine + Send + Sync> {
    match device() {
        Device::Cuda(ordinal) => Box::new(super::gpu(ordinal).expect("the GPU opens")),
        _ => Box::new(Host),
    }
}

/// The tolerance on this device, for a result that depends on the hardware: tensor cores truncate their sums, and the
/// emulator has the CPU's `exp2`, `erf` and `tanh`. Other arithmetic is the same, since kernels are compiled without contraction.
pub(crate) fn tolerance(emulated: f64, on_gpu: f64) -> f64 {
    if device().is_cuda() { on_gpu } else { emulated }
}

/// A copy of a tensor on the device.
pub(crate) fn upload(tensor: &Tensor) -> Tensor {
    tensor.detach().to_device_(device(), tensor.kind(), false, true)
}

/// A tensor on the CPU.
pub(crate) fn download(tensor: &Tensor) -> Tensor {
    tensor.to_device(Device::Cpu)
}

/// Zeros on the device.
pub(crate) fn zeros(shape: &[i64], kind: Kind) -> Tensor {
    Tensor::zeros(shape, (kind, device()))
}

/// Standard normal values on the device.
pub(crate) fn randn(shape: &[i64], kind: Kind) -> Tensor {
    upload(&Tensor::randn(shape, tch::kind::FLOAT_CPU).to_kind(kind))
}

/// The elements of a tensor on any device, in f32.
pub(crate) fn to_vec(tensor: &Tensor) -> Vec<f32> {
    Vec::try_from(download(tensor).to_kind(Kind::Float).reshape([-1])).expect("a flat tensor of f32")
}

fn choose() -> Result<Device, String> {
    match std::env::var(VARIABLE).unwrap_or_default().as_str() {
        "" | "cpu" => Ok(Device::Cpu),
        "cuda" => match super::libtorch() {
            Ok(0) => Err(super::why_no_gpu()),
            Ok(_) => Ok(Device::Cuda(0)),
            Err(error) => Err(error.message),
        },
        other => Err(format!("expected `cpu` or `cuda`, found `{other}`")),
    }
}

/// Loads libtorch's CUDA library before `main`. libtorch looks for it only once, so a test on another thread that came first,
/// even with a backward pass on the CPU, would hide the GPU from all others.
#[cfg(target_os = "linux")]
#[used]
#[unsafe(link_section = ".init_array")]
static LOAD_BEFORE_TESTS: extern "C" fn() = {
    extern "C" fn load() {
        if std::env::var_os(VARIABLE).is_some_and(|name| name == "cuda") {
            // A failure is kept, and each test that asks for the device reports it.
            let _ = super::libtorch::Libtorch::open();
        }
    }
    load
};
