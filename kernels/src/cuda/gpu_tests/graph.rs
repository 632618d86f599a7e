//! Capture and replay of CUDA graphs.

use tch::{Device, Kind, Tensor};

use super::{GPU, has_gpu, numbers};
use crate::KernelError;
use crate::activation::{self, Activation};
use crate::cuda::{Gpu, Out};

/// `1 / (1 + e^-x) · x`, as the kernel computes it.
fn silu(gpu: &Gpu, x: &mut Tensor) -> Result<(), KernelError> {
    activation::gpu::apply(gpu, Activation::Silu, Out::of(x)?)
}

#[test]
fn cuda_graph_replays_operators_and_kernels() -> Result<(), KernelError> {
    if !has_gpu() {
        return Ok(());
    }

    let gpu = Gpu::open(0)?;
    let weights = numbers(&[8, 8]);
    let on_gpu = weights.to_device(GPU);
    let mut x = Tensor::zeros([4, 8], (Kind::Float, GPU));
    let mut y = Tensor::ones_like(&x);
    let mut steps = Tensor::zeros([1], (Kind::Int64, GPU));

    let (graph, ()) = gpu.capture::<_, KernelError>(|gpu| {
        let _ = x.f_matmul_out(&y, &on_gpu).map_err(KernelError::backend)?;
        silu(gpu, &mut y)?;
        let _ = steps.g_add_scalar_(1);
        Ok(())
    })?;
    // Capture runs nothing.
    assert_eq!((steps.int64_value(&[0]), y.min().double_value(&[])), (0, 1.0));

    for seed in 1..4 {
        let input = numbers(&[4, 8]) * seed;
        x.copy_(&input);
        graph.launch()?;
        let difference = y.to_device(Device::Cpu) - input.matmul(&weights).silu();
        assert!(difference.abs().max().double_value(&[]) < 1e-5);
    }
    assert_eq!(steps.int64_value(&[0]), 3);
    Ok(())
}

#[test]
fn cuda_graph_is_captured_after_failed_capture() -> Result<(), KernelError> {
    if !has_gpu() {
        return Ok(());
    }

    let gpu = Gpu::open(0)?;
    let x = numbers(&[4, 4]).to_device(GPU);
    gpu.capture(Gpu::synchronize).expect_err("a capture cannot wait for its stream");

    // The result is allocated in the graph's pool, and outlives the graph.
    let (graph, negated) = gpu.capture(|_| x.f_neg().map_err(KernelError::backend))?;
    graph.launch()?;
    drop(graph);
    assert!(negated.equal(&x.neg()));
    Ok(())
}
