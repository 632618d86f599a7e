//! Milliseconds for the GEMMs of one decoding step of SmolLM2-135M, by libtorch and by the panel kernels: `cargo run --profile quick
//! -p rlhf-kernels --example decode_gemm -- [rows] [threads]`.
//!
//! Every GEMM is timed alone and its best time counts, so that other work on the machine disturbs little.

use rlhf_kernels::KernelError;
use rlhf_kernels::activation::Activation;
use rlhf_kernels::linear::{Linear, accumulate, gated, logits, project};
use rlhf_kernels::panel::Panels;
use rlhf_kernels::storage::Matrix;
use std::time::Instant;
use tch::{Kind, Tensor};

const LAYERS: usize = 30;
const REPEATS: usize = 20;
const HIDDEN: i64 = 576;
const QKV: i64 = 960;
const INNER: i64 = 1536;
const VOCABULARY: i64 = 49_152;

fn linear(weight: &Tensor) -> Result<Linear<'_>, KernelError> {
    Ok(Linear::new(Matrix::of(weight)?, None))
}

fn time(best: &mut f64, work: impl FnOnce()) {
    let start = Instant::now();
    work();
    *best = best.min(start.elapsed().as_secs_f64() * 1e3);
}

fn panels(rows: usize, features: i64) -> Panels {
    let count = rows as i64 * features;
    let values: Vec<f32> = (0..count).map(|i| (i % 7) as f32 * 0.1).collect();
    Panels::from_rows(&values, features as usize)
}

fn main() -> Result<(), KernelError> {
    let mut arguments = std::env::args().skip(1).map(|a| a.parse::<usize>());
    let rows = arguments.next().and_then(Result::ok).unwrap_or(32);
    let threads = arguments.next().and_then(Result::ok).unwrap_or(2);
    tch::set_num_threads(threads as i32);
    rlhf_kernels::parallel::set_threads(threads)?;

    for kind in [Kind::Float, Kind::BFloat16] {
        let random = |out: i64, inputs: i64| (Tensor::randn([out, inputs], tch::kind::FLOAT_CPU) * 0.02).to_kind(kind);
        // Queries, keys and values; output; gate and up; down.
        let shapes = [(QKV, HIDDEN), (HIDDEN, HIDDEN), (2 * INNER, HIDDEN), (HIDDEN, INNER)];
        let layers: Vec<[Tensor; 4]> = (0..LAYERS).map(|_| shapes.map(|(out, inputs)| random(out, inputs))).collect();
        let head = random(VOCABULARY, HIDDEN);

        let x = random(rows as i64, HIDDEN);
        let z = random(rows as i64, INNER);
        let x_panels = panels(rows, HIDDEN);
        let z_panels = panels(rows, INNER);
        let mut residual = x_panels.clone();
        let mut qkv = Panels::new(QKV as usize);
        let mut inner = Panels::new(INNER as usize);
        let mut scores = vec![0f32; rows * VOCABULARY as usize];

        let mut torch = [f64::INFINITY; 5];
        let mut ours = [f64::INFINITY; 5];
        for _ in 0..REPEATS {
            for [w_qkv, out, up, down] in &layers {
                let product = |x: &Tensor, w: &Tensor| drop(x.matmul(&w.tr()));
                time(&mut torch[0], || product(&x, w_qkv));
                time(&mut torch[1], || product(&x, out));
                time(&mut torch[2], || product(&x, up));
                time(&mut torch[3], || product(&z, down));

                let w_qkv = linear(w_qkv)?;
                let out = linear(out)?;
                let down = linear(down)?;
                let up = linear(up)?;
                time(&mut ours[0], || project(&x_panels, &w_qkv, &mut qkv));
                time(&mut ours[1], || accumulate(&x_panels, &out, &mut residual));
                time(&mut ours[2], || gated(&x_panels, Activation::Silu, &up, &mut inner));
                time(&mut ours[3], || accumulate(&z_panels, &down, &mut residual));
            }

            let w = Matrix::of(&head)?;
            time(&mut torch[4], || drop(x.matmul(&head.tr())));
            time(&mut ours[4], || logits(&x_panels, &w, &mut scores));
        }

        let step = |best: [f64; 5]| best[..4].iter().sum::<f64>() * LAYERS as f64 + best[4];
        println!(
            "{kind:?}, {rows} rows, {threads} threads: libtorch {:.1} ms, panels {:.1} ms",
            step(torch),
            step(ours)
        );
    }
    Ok(())
}
