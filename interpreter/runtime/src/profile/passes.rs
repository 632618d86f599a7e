//! Times packed forward and backward passes, and the optimizer step.

use std::sync::Arc;

use rlhf_plan::estimate::profile::{Op, Point};
use rlhf_plan::estimate::work::Batch;
use tch::{Kind, Tensor};

use super::timing::Stopwatch;
use super::{DEEP_LAYERS, ProfiledModel, SHALLOW_LAYERS, seconds_per_layer};
use crate::batch::TokenBatch;
use crate::fault::Result;
use crate::model::{AdamW, HeadKind, LivePass, Model, ScalarPass, ValuedStates};

/// Tokens of the measured passes. Beyond the last, a layer's time per token is constant.
const TOKENS: [usize; 4] = [32, 128, 512, 1024];
/// Response tokens of the passes whose LM head is measured. It computes longer ones in chunks.
const SCORED: [usize; 3] = [16, 96, 384];
/// Tokens of a prompt with its responses, at most.
const GROUP_TOKENS: usize = 128;
/// Responses to a prompt.
const GROUP: usize = 3;

/// Seconds of a layer, of the head and of the optimizer.
pub fn measure(subject: &ProfiledModel, stopwatch: &Stopwatch) -> Result<Vec<Point>> {
    let mut points = vec![];
    let mut shallow = subject.model(SHALLOW_LAYERS, HeadKind::Scalar)?;
    let mut deep = subject.model(DEEP_LAYERS, HeadKind::Scalar)?;
    for tokens in TOKENS {
        let (batch, rows) = synthetic_batch(tokens);
        let shallow_seconds = time_scalar_model(&mut shallow, &rows, stopwatch)?;
        let deep_seconds = time_scalar_model(&mut deep, &rows, stopwatch)?;
        let context = batch.pairs() / batch.tokens();
        for (i, op) in [Op::Forward, Op::Backward].into_iter().enumerate() {
            let seconds = seconds_per_layer(shallow_seconds[i], deep_seconds[i]);
            points.push(subject.point(op, batch.tokens(), context, seconds));
        }
    }
    drop(deep);

    let mut language_model = subject.model(SHALLOW_LAYERS, HeadKind::Language)?;
    for tokens in SCORED {
        let (batch, rows) = synthetic_batch(tokens * (GROUP + 1) / GROUP);
        let without_head = time_scalar_model(&mut shallow, &rows, stopwatch)?;
        let with_head = time_language_model(&mut language_model, &rows, stopwatch)?;
        let scored = batch.prompts * batch.group * batch.response;
        for (i, op) in [Op::Head, Op::HeadBackward].into_iter().enumerate() {
            points.push(subject.point(op, scored, 0.0, with_head[i] - without_head[i]));
        }
    }

    let mut optimizer = AdamW::new(&language_model, (0.9, 0.999), 1e-8, 0.0);
    let seconds = stopwatch.sustained_of(|| Ok(optimizer.step(&mut language_model, 1e-9, Some(1.0))))?;
    let parameters = language_model.flat().numel() as f64;
    points.push(subject.point(Op::Optimizer, parameters, 0.0, seconds));
    Ok(points)
}

/// A batch of about `tokens` tokens: its sizes for the planner, and its token ids.
fn synthetic_batch(tokens: usize) -> (Batch, TokenBatch) {
    let prompts = tokens.div_ceil(GROUP_TOKENS);
    let length = (tokens / prompts / (GROUP + 1)).max(2);

    // No two share a prefix, so every token is computed.
    let ids = |seed: usize| (0..length).map(move |i| ((seed + 3 * i) % 11) as u32);
    let rows = TokenBatch {
        prompts: (0..prompts).map(|prompt| ids(prompt).collect::<Arc<[u32]>>()).collect(),
        group: GROUP,
        responses: (0..prompts * GROUP).map(|response| ids(response).collect()).collect(),
        env_tokens: vec![],
        routing: vec![],
    };
    let batch = Batch { prompts: prompts as f64, group: GROUP as f64, prompt: length as f64, response: length as f64 };
    (batch, rows)
}

/// Seconds of a scalar model's forward pass, and the additional seconds of training.
fn time_scalar_model(model: &mut Model, rows: &TokenBatch, stopwatch: &Stopwatch) -> Result<[f64; 2]> {
    stopwatch.sustained(|| {
        let (_, scoring) = stopwatch.time(|| model.values(rows, ValuedStates::Before));
        let (_, training) = stopwatch.time(|| {
            let pass = ScalarPass::forward(model, rows, ValuedStates::Before);
            let mut gradients = pass.values();
            gradients.before = gradients.before.ones_like() * GRADIENT;
            pass.backward(model, &gradients);
        });
        Ok([scoring, training - scoring])
    })
}

/// Seconds of a language model's forward pass, and the additional seconds of training.
fn time_language_model(model: &mut Model, rows: &TokenBatch, stopwatch: &Stopwatch) -> Result<[f64; 2]> {
    stopwatch.sustained(|| {
        let (_, scoring) = stopwatch.time(|| model.score(rows, 1.0, false));
        let (_, training) = stopwatch.time(|| {
            let pass = LivePass::forward(model, rows, 1.0, false);
            let gradients: Tensor = pass.logp().ones_like().to_kind(Kind::Float) * GRADIENT;
            pass.backward(model, &gradients, None);
        });
        Ok([scoring, training - scoring])
    })
}

/// An output gradient of typical size.
const GRADIENT: f64 = 1e-3;
