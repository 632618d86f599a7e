//! Tests that the emulator cannot run, since they need CUDA's driver or libtorch's CUDA operators.
//!
//! They take the real GPU under `RLHF_TEST_DEVICE=cuda`, and otherwise the stand-in of `tests/gpu`. Each has a process of its
//! own, since freeing GPU memory on one thread would invalidate a graph capture on another.

mod attention;
mod graph;

use std::process::Command;

use rlhf_test_support::child;
use tch::{Device, Kind, Tensor};

use crate::KernelError;
use crate::cuda::test_device::{self, device};
use crate::cuda::{self, ColdTimer, Pinned};

const GPU: Device = Device::Cuda(0);

/// The command that runs the current test in a process whose test device is a GPU.
fn command_with_gpu() -> Command {
    if device().is_cuda() {
        child::command()
    } else {
        rlhf_test_support::gpu::command(&[(test_device::VARIABLE, "cuda")])
    }
}

/// Whether this process has a GPU for this test alone. If not, the test has passed in a child process that has one.
fn has_gpu() -> bool {
    if !child::is_child() {
        child::assert_passes(&mut command_with_gpu());
        return false;
    }
    assert_eq!(device(), GPU);
    true
}

/// Pseudo-random f32 values within ±1, on the CPU.
fn numbers(shape: &[i64]) -> Tensor {
    let indices = Tensor::arange(shape.iter().product::<i64>(), tch::kind::DOUBLE_CPU);
    ((indices * 12.9898).sin() * 43758.5453).frac().to_kind(Kind::Float).reshape(shape)
}

/// Runs a few tests as on a machine with a GPU: on several threads of one process, and beside a backward pass on the CPU.
#[test]
fn test_device_cuda_runs_kernel_tests_on_gpu() {
    if child::is_child() {
        assert_eq!(device(), GPU);
        assert!(cuda::Span::<f32>::of(&numbers(&[1])).is_err(), "a tensor on the CPU must not reach a kernel");
        return;
    }

    let tests = [
        "cuda::tests::device_exp_matches_cpu",
        "cuda::tests::tensor_cores_multiply_plain_and_transposed_tiles",
        "norm::training::tests::norm_variants_match_libtorch_forward_and_backward",
        "tiles::gpu_tests::move_tiles_gpu_handles_rows_longer_than_a_block",
    ];
    let output = command_with_gpu().args(tests).arg("--test-threads=2").output().expect("the tests start");
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(printed.contains(&format!("ok. {} passed;", tests.len() + 1)), "{printed}");
}

#[test]
fn pinned_tensors_share_no_page() -> Result<(), KernelError> {
    if !has_gpu() {
        return Ok(());
    }

    let gpu = cuda::gpu(0)?;
    let small = (0..8).map(|_| Pinned::new(3, Kind::Float, &gpu));
    for pinned in small.collect::<Result<Vec<_>, _>>()? {
        let tensor = pinned.tensor();
        assert_eq!((tensor.numel(), tensor.data_ptr().addr() % 4096), (3, 0));
    }
    Ok(())
}

#[test]
fn cold_timer_runs_work_once_and_passes_on_its_error() -> Result<(), KernelError> {
    if !has_gpu() {
        return Ok(());
    }

    let timer = ColdTimer::new(&cuda::gpu(0)?)?;
    let error = KernelError::unsupported("the work fails");
    assert_eq!(timer.seconds(|| Err::<(), _>(error.clone())), Err(error));

    let mut runs = Tensor::zeros([1], (Kind::Int64, GPU));
    let seconds = timer.seconds(|| runs.f_add_scalar_(1).map_err(KernelError::backend))?;
    assert_eq!(runs.int64_value(&[0]), 1);
    assert!(seconds.is_finite() && seconds >= 0.0, "{seconds}");
    Ok(())
}
