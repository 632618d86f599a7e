//! Times generation: prefill, decode steps and sampling.

use std::sync::Arc;
use std::time::Instant;

use rlhf_plan::estimate::profile::{Op, Point};
use tch::Device;

use super::timing::Stopwatch;
use super::{FEW, MORE, ProfiledModel, layer};
use crate::fault::Result;
use crate::generate::{GenerationRequest, SampleKey, Sampling, TokenizerInfo, generate};
use crate::model::{HeadKind, Model};

/// Batch sizes of decode steps. Beyond the last, the time per response is constant.
const TOGETHER: [usize; 4] = [1, 4, 16, 64];
/// Batch sizes of prefill passes.
const PROMPTS: [usize; 3] = [1, 4, 16];
/// Tokens of each prompt.
const PROMPT: usize = 32;
/// Decode steps that are timed.
const STEPS: usize = 8;
/// Decode steps on a GPU, which runs several between two host syncs.
const GPU_STEPS: usize = 32;

/// Seconds per layer in prefill and in a decode step, and seconds to sample a token.
pub fn measure(subject: &ProfiledModel, stopwatch: &Stopwatch) -> Result<Vec<Point>> {
    let few = subject.model(FEW, HeadKind::Language)?;
    let more = subject.model(MORE, HeadKind::Language)?;
    let mut points = vec![];
    for prompts in PROMPTS {
        let prefill = |model: &Model| stopwatch.sustained_of(|| steps(model, prompts, 1, 1));
        let seconds = layer(prefill(&few)?, prefill(&more)?);
        let tokens = (prompts * PROMPT) as f64;
        points.push(subject.point(Op::Prefill, tokens, PROMPT as f64 / 2.0, seconds));
    }
    for together in TOGETHER {
        // As many prompts as responses to each, about.
        let group = 1 << (together.ilog2() / 2);
        let taken = match few.device() {
            Device::Cpu => STEPS,
            _ => GPU_STEPS,
        };
        let step = |model: &Model| {
            stopwatch.sustained(|| {
                let mut seconds = steps(model, together / group, group, taken + 1)?;
                if model.device() == Device::Cpu {
                    return Ok([seconds.iter().sum::<f64>() / seconds.len() as f64]);
                }

                // The median leaves out the capture of CUDA graphs.
                seconds.sort_by(f64::total_cmp);
                Ok([seconds[seconds.len() / 2]])
            })
        };
        let a = step(&few)?[0];
        let b = step(&more)?[0];
        let rows = together as f64;
        let context = (PROMPT + taken / 2) as f64;
        let seconds = layer(a, b);
        points.push(subject.point(Op::Decode, rows, context, seconds));
        let rest = a - FEW as f64 * seconds;
        points.push(subject.point(Op::Sample, rows, 0.0, rest));
    }
    Ok(points)
}

/// Samples responses of so many tokens; seconds of every step but the first.
fn steps(model: &Model, prompts: usize, group: usize, tokens: usize) -> Result<Vec<f64>> {
    // Equal prompts would be computed once.
    let prompt = |row: usize| (0..PROMPT).map(|i| (row + i % 7) as u32 % model.config.vocab as u32).collect();
    let sampling = Sampling { max_tokens: tokens, ignore_eos: true, ..Sampling::default() };
    let rows: Vec<u64> = (0..prompts as u64).collect();
    let prompts: Vec<Arc<[u32]>> = (0..prompts).map(prompt).collect();
    let key = SampleKey { seed: 0, call: 0, iteration: 0 };
    let request = GenerationRequest::new(&prompts, &rows, group, &sampling, key);
    let ending = TokenizerInfo { eos: &[], padding_ids: &[], decode: &|_| String::new() };
    // A GPU takes several steps between two polls.
    let start = Instant::now();
    let mut marks = vec![];
    generate(model, ending, &request, &mut |progress| {
        let now = start.elapsed().as_secs_f64();
        marks.push((now, progress.tokens / progress.rows));
        true
    })?;
    let step = |pair: &[(f64, usize)]| (pair[1].0 - pair[0].0) / (pair[1].1 - pair[0].1) as f64;
    Ok(marks.windows(2).map(step).collect())
}
