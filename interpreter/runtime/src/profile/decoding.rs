//! Times generation: prefill, decode steps and sampling.

use std::sync::Arc;
use std::time::Instant;

use rlhf_plan::estimate::profile::{Op, Point};
use tch::Device;

use super::timing::Stopwatch;
use super::{DEEP_LAYERS, ProfiledModel, SHALLOW_LAYERS, seconds_per_layer};
use crate::fault::Result;
use crate::generate::{GenerationRequest, SampleKey, Sampling, TokenizerInfo, generate};
use crate::model::{HeadKind, Model};

/// Batch sizes of decode steps. Beyond the last, the time per response is constant.
const DECODE_BATCHES: [usize; 4] = [1, 4, 16, 64];
/// Batch sizes of prefill passes.
const PREFILL_BATCHES: [usize; 3] = [1, 4, 16];
/// Tokens of each prompt.
const PROMPT_TOKENS: usize = 32;
/// Decode steps that are timed.
const STEPS: usize = 8;
/// Decode steps on a GPU, which runs several between two host syncs.
const GPU_STEPS: usize = 32;

/// Seconds per layer in prefill and in a decode step, and seconds to sample a token.
pub fn measure(subject: &ProfiledModel, stopwatch: &Stopwatch) -> Result<Vec<Point>> {
    let shallow = subject.model(SHALLOW_LAYERS, HeadKind::Language)?;
    let deep = subject.model(DEEP_LAYERS, HeadKind::Language)?;

    let mut points = vec![];
    for prompts in PREFILL_BATCHES {
        let prefill = |model: &Model| stopwatch.sustained_of(|| time_steps(model, prompts, 1, 1));
        let seconds = seconds_per_layer(prefill(&shallow)?, prefill(&deep)?);
        let tokens = (prompts * PROMPT_TOKENS) as f64;
        points.push(subject.point(Op::Prefill, tokens, PROMPT_TOKENS as f64 / 2.0, seconds));
    }

    for batch in DECODE_BATCHES {
        // Responses per prompt: the square root of the batch size, so that 16 becomes 4 prompts with 4 responses each.
        let group = 1 << (batch.ilog2() / 2);
        let timed_steps = match shallow.device() {
            Device::Cpu => STEPS,
            _ => GPU_STEPS,
        };
        let step = |model: &Model| {
            stopwatch.sustained(|| {
                let mut seconds = time_steps(model, batch / group, group, timed_steps + 1)?;
                if model.device() == Device::Cpu {
                    return Ok([seconds.iter().sum::<f64>() / seconds.len() as f64]);
                }

                // The median leaves out the capture of CUDA graphs.
                seconds.sort_by(f64::total_cmp);
                Ok([seconds[seconds.len() / 2]])
            })
        };

        let shallow_seconds = step(&shallow)?[0];
        let deep_seconds = step(&deep)?[0];
        let rows = batch as f64;
        let context = (PROMPT_TOKENS + timed_steps / 2) as f64;
        let seconds = seconds_per_layer(shallow_seconds, deep_seconds);
        points.push(subject.point(Op::Decode, rows, context, seconds));
        let sampling_seconds = shallow_seconds - SHALLOW_LAYERS as f64 * seconds;
        points.push(subject.point(Op::Sample, rows, 0.0, sampling_seconds));
    }
    Ok(points)
}

/// Samples responses of length `tokens`, and returns the seconds of every step but the first.
fn time_steps(model: &Model, prompts: usize, group: usize, tokens: usize) -> Result<Vec<f64>> {
    // Equal prompts would be computed once.
    let prompt = |row: usize| (0..PROMPT_TOKENS).map(|i| (row + i % 7) as u32 % model.config.vocab as u32).collect();
    let sampling = Sampling { max_tokens: tokens, ignore_eos: true, ..Sampling::default() };
    let rows: Vec<u64> = (0..prompts as u64).collect();
    let prompts: Vec<Arc<[u32]>> = (0..prompts).map(prompt).collect();
    let key = SampleKey { seed: 0, call: 0, iteration: 0 };
    let request = GenerationRequest::new(&prompts, &rows, group, &sampling, key);
    let tokenizer = TokenizerInfo { eos: &[], padding_ids: &[], decode: &|_| String::new() };

    // A GPU takes several steps between two polls.
    let start = Instant::now();
    let mut polls = vec![];
    generate(model, tokenizer, &request, &mut |progress| {
        let now = start.elapsed().as_secs_f64();
        polls.push((now, progress.tokens / progress.rows));
        true
    })?;

    let step = |pair: &[(f64, usize)]| {
        let (start_time, start_step) = pair[0];
        let (end_time, end_step) = pair[1];
        (end_time - start_time) / (end_step - start_step) as f64
    };
    Ok(polls.windows(2).map(step).collect())
}
