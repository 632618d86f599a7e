//! A model on a GPU against the same one on the CPU, then its speed on the GPU:
//! `cargo run --profile quick -p rlhf-runtime --example gpu_model -- MODEL_DIR [--quick]`.
//!
//! A directory with only a `config.json` gets random weights. The last column compares with the roofline: memory bandwidth for
//! decoding, a large GEMM for training.

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use rlhf_plan::job;
use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::device::{first, settle};
use rlhf_runtime::generate::{GenerationRequest, SampleKey, Sampling, TokenizerInfo, generate};
use rlhf_runtime::model::{AdamW, Dtype, HeadKind, LivePass, Model, ModelPart, WeightInit};
use tch::{Device, Kind, Tensor};

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

/// Problem sizes of the benchmark.
struct Sizes {
    /// Tokens of greedy responses that are compared.
    greedy: usize,
    /// Decoding batch sizes.
    rows: &'static [usize],
    /// Tokens per response.
    response: usize,
    /// Prompts of a training step, with eight responses each.
    prompts: usize,
    /// Side of the square GEMM that training is compared with.
    matrix: i64,
}

const WHOLE: Sizes = Sizes { greedy: 64, rows: &[1, 16, 64, 256], response: 257, prompts: 16, matrix: 8192 };
const QUICK: Sizes = Sizes { greedy: 4, rows: &[2], response: 17, prompts: 1, matrix: 64 };

fn main() -> Outcome<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let dir = Path::new(arguments.first().ok_or("which model directory?")?);
    let sizes = if arguments.iter().any(|a| a == "--quick") { QUICK } else { WHOLE };
    let gpu = first(job::DeviceType::Cuda)?;
    compare(dir, gpu, &sizes)?;
    decoding(dir, gpu, &sizes)?;
    training(dir, gpu, &sizes)
}

fn load(dir: &Path, dtype: Dtype, device: Device) -> Outcome<Model> {
    let part = ModelPart { device, ..ModelPart::whole() };
    if dir.join("model.safetensors").is_file() {
        return Ok(Model::load_part(dir, dtype, &part)?);
    }
    let draws = WeightInit { seed: 0, model: "policy" };
    Ok(Model::draw_part(dir, HeadKind::Language, dtype, &draws, &part)?)
}

fn ids(seed: usize, len: usize) -> Vec<u32> {
    let id = |i: usize| ((seed * 7919 + i * 104_729) % 40_000) as u32;
    (0..len).map(id).collect()
}

fn rows(prompts: usize, prompt: usize, response: usize) -> TokenBatch {
    TokenBatch {
        prompts: (0..prompts).map(|p| ids(p, prompt).into()).collect(),
        group: 8,
        responses: (0..8 * prompts).map(|r| ids(r + 99, response)).collect(),
        env_tokens: vec![],
        routing: vec![],
    }
}

/// Decodes `rows` responses; returns their tokens and the seconds per step.
fn decode(model: &Model, rows: usize, sampling: &Sampling) -> Outcome<(Vec<Vec<u32>>, f64)> {
    let prompts: Vec<Arc<[u32]>> = (0..rows).map(|r| ids(r, 44).into()).collect();
    let numbers: Vec<u64> = (0..rows as u64).collect();
    let key = SampleKey { seed: 0, call: 1, iteration: 0 };
    let request = GenerationRequest::new(&prompts, &numbers, 1, sampling, key);
    let tokenizer = TokenizerInfo { eos: &[], padding_ids: &[], decode: &|_| String::new() };

    let start = Instant::now();
    let mut polls = vec![];
    let generated = generate(model, tokenizer, &request, &mut |progress| {
        polls.push((start.elapsed().as_secs_f64(), progress.tokens / rows));
        true
    })?;

    // The first poll follows prefill, the second follows CUDA graph capture.
    let (start_time, start_step) = polls.get(1).or(polls.first()).copied().unwrap_or_default();
    let (end_time, end_step) = polls.last().copied().unwrap_or_default();
    let steps = (end_step - start_step).max(1) as f64;
    Ok((generated.responses, (end_time - start_time) / steps))
}

/// The results of one device that are compared.
struct DeviceResults {
    /// Greedy tokens before and after an optimizer step.
    tokens: Vec<Vec<u32>>,
    logp: Tensor,
    /// The gradient norm.
    norm: f64,
    /// The weights after the step.
    weights: Tensor,
}

/// Compares decoding, scoring and an optimizer step in f32 with the CPU.
fn compare(dir: &Path, gpu: Device, sizes: &Sizes) -> Outcome<()> {
    let greedy = Sampling { temperature: 0.0, max_tokens: sizes.greedy, ignore_eos: true, ..Sampling::default() };
    let mut results = vec![];
    for device in [gpu, Device::Cpu] {
        let mut model = load(dir, Dtype::F32, device)?;
        let mut tokens = decode(&model, 4, &greedy)?.0;
        let rows = rows(1, 44, 32);
        let live = LivePass::forward(&model, &rows, 1.0, false);
        let logp = live.logp();
        live.backward(&mut model, &(logp.ones_like() * -1e-3), None);
        let mut adamw = AdamW::new(&model, (0.9, 0.999), 1e-8, 0.0);
        let norm = adamw.step(&mut model, 1e-3, Some(1.0));
        let weights = model.flat().to_device(Device::Cpu);
        // The CUDA graphs captured before must use the new weights.
        tokens.extend(decode(&model, 4, &greedy)?.0);
        results.push(DeviceResults { tokens, logp, norm, weights });
    }

    let on_gpu = &results[0];
    let on_cpu = &results[1];
    // Responses diverge after a tie that rounding decides.
    let common_prefix = |(a, b): (&Vec<_>, &Vec<_>)| a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let matching: usize = on_gpu.tokens.iter().zip(&on_cpu.tokens).map(common_prefix).sum();
    let total: usize = on_gpu.tokens.iter().map(Vec::len).sum();
    let max_difference = |a: &Tensor, b: &Tensor| (a - b).abs().max().double_value(&[]);

    println!("in f32 against the CPU: {matching} of {total} greedy tokens come before a difference");
    println!("  log-probabilities apart by at most {:.1e}", max_difference(&on_gpu.logp, &on_cpu.logp));
    println!("  gradient norms {:.6} and {:.6}", on_gpu.norm, on_cpu.norm);
    println!("  weights after a step apart by at most {:.1e}", max_difference(&on_gpu.weights, &on_cpu.weights));

    let agrees = 2 * matching >= total
        && max_difference(&on_gpu.logp, &on_cpu.logp) < 1e-2
        && (on_gpu.norm / on_cpu.norm - 1.0).abs() < 1e-3;
    if agrees { Ok(()) } else { Err("the GPU's results differ from the CPU's".into()) }
}

/// Tokens per second, against the time to read the weights once per step.
fn decoding(dir: &Path, gpu: Device, sizes: &Sizes) -> Outcome<()> {
    let model = load(dir, Dtype::Bf16, gpu)?;
    let bytes = 2.0 * model.flat().numel() as f64;

    let source = Tensor::zeros([1 << 28], (Kind::BFloat16, gpu));
    let mut target = source.zeros_like();
    let copy_seconds = best_seconds(gpu, || target.copy_(&source))?;
    // A copy reads and writes.
    let bandwidth = 2.0 * 2.0 * source.numel() as f64 / copy_seconds;
    println!("\nmemory copies {:.0} GB/s", bandwidth / 1e9);

    println!("\n| decoding in bf16, rows | tokens/s | ms per step | of the bandwidth floor |\n|---|---|---|---|");
    let sampling = Sampling { max_tokens: sizes.response, ignore_eos: true, ..Sampling::default() };
    for &rows in sizes.rows {
        let (_, seconds) = decode(&model, rows, &sampling)?;
        println!(
            "| {rows} | {:.0} | {:.2} | {:.0} % |",
            rows as f64 / seconds,
            seconds * 1e3,
            100.0 * bytes / bandwidth / seconds
        );
    }
    Ok(())
}

/// FLOP/s of a training step, against those of a large GEMM.
fn training(dir: &Path, gpu: Device, sizes: &Sizes) -> Outcome<()> {
    let square = Tensor::ones([sizes.matrix, sizes.matrix], (Kind::BFloat16, gpu));
    let gemm_seconds = best_seconds(gpu, || drop(square.matmul(&square)))?;
    let peak_flops = 2.0 * (sizes.matrix as f64).powi(3) / gemm_seconds;

    let mut model = load(dir, Dtype::Bf16, gpu)?;
    let mut adamw = AdamW::new(&model, (0.9, 0.999), 1e-8, 0.0);
    let rows = rows(sizes.prompts, 128, 256);
    let tokens = (sizes.prompts * (128 + 8 * 256)) as f64;
    let seconds = best_seconds(gpu, || {
        let live = LivePass::forward(&model, &rows, 1.0, false);
        let d_logp = live.logp().ones_like() * -1e-3;
        live.backward(&mut model, &d_logp, None);
        adamw.step(&mut model, 1e-6, Some(1.0));
    })?;

    // Two FLOPs per weight forward, four backward, and the recomputed logits.
    let flops = 6.0 * tokens * model.flat().numel() as f64;
    println!("\n| training in bf16 | tokens/s | TFLOP/s | of a large product |\n|---|---|---|---|");
    println!(
        "| {tokens} tokens per step | {:.0} | {:.1} | {:.0} % of {:.0} |",
        tokens / seconds,
        flops / seconds / 1e12,
        100.0 * flops / seconds / peak_flops,
        peak_flops / 1e12
    );
    Ok(())
}

/// The best of a few timings, after a warm-up.
fn best_seconds(device: Device, mut work: impl FnMut()) -> Outcome<f64> {
    let mut best = f64::INFINITY;
    for turn in 0..6 {
        settle(device)?;
        let start = Instant::now();
        work();
        settle(device)?;
        if turn > 0 {
            best = best.min(start.elapsed().as_secs_f64());
        }
    }
    Ok(best)
}
