//! Benchmark of every CUDA kernel: its error against libtorch in f64, and its bandwidth beside a plain copy's.
//! `cargo run --release -p rlhf-kernels --example gpu -- [--quick]`; quick shapes are tiny and tell nothing of speed.
//!
//! Shapes are those of a model with 8 billion weights. Bytes are those that each kernel's README counts.

mod decoding;
mod training;

use std::time::{Duration, Instant};

use rlhf_kernels::cuda::{Gpu, libtorch};
use tch::{Device, Kind, Tensor};

/// Measuring time per kernel.
const DURATION: Duration = Duration::from_millis(300);

/// The GPU under test, and the results so far.
struct Bench {
    gpu: Gpu,
    device: Device,
    quick: bool,
    /// Bytes per second of a copy.
    copy: f64,
    /// Kernels whose results are wrong.
    wrong: Vec<&'static str>,
}

impl Bench {
    /// One of two sizes.
    fn size<T>(&self, quick: T, real: T) -> T {
        if self.quick { quick } else { real }
    }

    fn random(&self, sizes: &[i64], kind: Kind) -> Tensor {
        Tensor::randn(sizes, (Kind::Float, self.device)).to_kind(kind)
    }

    fn zeros(&self, sizes: &[i64], kind: Kind) -> Tensor {
        Tensor::zeros(sizes, (kind, self.device))
    }

    /// Runs `work` once, checks that its largest error is at most `bound`, and then times it.
    fn case(
        &mut self,
        name: &'static str,
        bytes: usize,
        mut work: impl FnMut(&Gpu) -> Result<(), String>,
        error: impl FnOnce() -> f64,
        bound: f64,
    ) -> Result<(), String> {
        work(&self.gpu)?;
        self.gpu.synchronize()?;
        let error = error();
        // NaN is wrong too.
        let right = error <= bound;
        if !right {
            self.wrong.push(name);
        }
        let seconds = self.measure(work)?;
        let speed = bytes as f64 / seconds;
        println!(
            "{name:<28}{error:>11.1e}{}{:>11.1}{:>10.0}{:>9.0} %",
            if right { ' ' } else { '!' },
            seconds * 1e6,
            speed / 1e9,
            100.0 * speed / self.copy
        );
        Ok(())
    }

    /// Seconds that `work` takes. Many launches form one CUDA graph, so that launch overhead does not count.
    fn measure(&self, mut work: impl FnMut(&Gpu) -> Result<(), String>) -> Result<f64, String> {
        let launches = self.size(1, 20);
        let all = |gpu: &Gpu| (0..launches).try_for_each(|_| work(gpu));
        let (graph, ()) = self.gpu.capture(all)?;
        let mut best = f64::INFINITY;
        let start = Instant::now();
        while start.elapsed() < DURATION {
            let begin = Instant::now();
            graph.launch()?;
            self.gpu.synchronize()?;
            best = best.min(begin.elapsed().as_secs_f64());
        }
        Ok(best / f64::from(launches))
    }
}

/// The largest error, relative to 1 + |expected|.
fn max_error(ours: &Tensor, expected: &Tensor) -> f64 {
    let (ours, expected) = (ours.to_kind(Kind::Double), expected.to_kind(Kind::Double));
    let max_error = (ours.view_as(&expected) - &expected).abs() / (expected.abs() + 1.0);
    max_error.max().double_value(&[])
}

fn main() -> Result<(), String> {
    let quick = std::env::args().any(|argument| argument == "--quick");
    let gpus = libtorch()?;
    let gpu = Gpu::open(0)?;
    let (free, total) = gpu.memory()?;
    let mut bench = Bench {
        gpu,
        device: Device::Cuda(0),
        quick,
        copy: 0.0,
        wrong: Vec::new(),
    };
    let from = bench.zeros(&[bench.size(1 << 12, 1 << 30)], Kind::Uint8);
    let mut to = from.empty_like();
    let seconds = bench.measure(|_| {
        to.copy_(&from);
        Ok(())
    })?;
    bench.copy = 2.0 * from.numel() as f64 / seconds;
    println!(
        "The first of {gpus} GPUs, {:.0} of {:.0} GB free; a copy moves {:.0} GB/s.\n",
        free as f64 / 1e9,
        total as f64 / 1e9,
        bench.copy / 1e9
    );
    println!(
        "{:<28}{:>11} {:>11}{:>10}{:>11}",
        "", "error", "µs", "GB/s", "of a copy"
    );
    drop((from, to));
    decoding::run(&mut bench)?;
    training::run(&mut bench)?;
    if bench.wrong.is_empty() {
        Ok(())
    } else {
        Err(format!("wrong results: {}", bench.wrong.join(", ")))
    }
}
