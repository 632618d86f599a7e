//! Decoding time per layer at 512 tokens of context: Qwen3.5's gated DeltaNet against a Qwen3 attention layer of equal width.

use std::sync::Arc;
use std::time::Instant;

use rlhf_runtime::generate::{GenerationRequest, SampleKey, Sampling, TokenizerInfo, generate};
use rlhf_runtime::model::{Config, Dtype, Model};
use serde_json::{Value, json};
use tch::Device;

type Outcome<T> = Result<T, Box<dyn std::error::Error>>;

const LAYERS: usize = 6;
const STEPS: usize = 24;
const THREADS: usize = 2;

fn main() -> Outcome<()> {
    tch::set_num_threads(THREADS as i32);
    rlhf_kernels::parallel::set_threads(THREADS)?;

    // The heads of Qwen3-0.6B and of Qwen3.5-0.8B.
    let attention =
        model(json!({ "model_type": "qwen3", "num_attention_heads": 16, "num_key_value_heads": 8, "head_dim": 128 }))?;
    let delta = model(json!({
        "model_type": "qwen3_5_text", "layer_types": vec!["linear_attention"; LAYERS], "linear_num_key_heads": 16, "linear_num_value_heads": 16,
    }))?;

    println!("prompts × responses   Qwen3, ms   gated delta, ms   ratio");
    for (prompts, group) in [(1, 1), (8, 1), (4, 8)] {
        let mut attention_ms = f64::MAX;
        let mut delta_ms = f64::MAX;
        for _ in 0..3 {
            attention_ms = attention_ms.min(step(&attention, prompts, group)?);
            delta_ms = delta_ms.min(step(&delta, prompts, group)?);
        }
        println!("{prompts:7} × {group:<9} {attention_ms:11.2} {delta_ms:17.2} {:7.2}", delta_ms / attention_ms);
    }
    Ok(())
}

fn model(mut config: Value) -> Outcome<Model> {
    for (key, size) in
        [("hidden_size", 1024), ("intermediate_size", 3584), ("num_hidden_layers", LAYERS), ("vocab_size", 256)]
    {
        config[key] = size.into();
    }
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("config.json"), config.to_string())?;
    Ok(Model::noise(&Config::load(folder.path())?, Dtype::F32, Device::Cpu)?)
}

/// Milliseconds per layer of the median step.
fn step(model: &Model, prompts: usize, group: usize) -> Outcome<f64> {
    let prompt = |p: usize| (0..512 - STEPS / 2).map(|i| ((37 * p + 11 * i) % 256) as u32).collect();
    let rows = Vec::from_iter(0..prompts as u64);
    let prompts: Vec<Arc<[u32]>> = (0..prompts).map(prompt).collect();
    let sampling = Sampling { max_tokens: STEPS, ignore_eos: true, ..Sampling::default() };
    let key = SampleKey { seed: 0, call: 0, iteration: 0 };
    let request = GenerationRequest::new(&prompts, &rows, group, &sampling, key);
    let tokenizer = TokenizerInfo { eos: &[], padding_ids: &[], decode: &|_| String::new() };

    let mut poll_times = vec![];
    generate(model, tokenizer, &request, &mut |_| {
        poll_times.push(Instant::now());
        true
    })?;

    let mut steps: Vec<_> = poll_times.windows(2).map(|pair| pair[1] - pair[0]).collect();
    steps.sort();
    Ok(steps[steps.len() / 2].as_secs_f64() * 1e3 / LAYERS as f64)
}
