//! Times packed forward and backward passes, and the optimizer step.

use std::sync::Arc;

use rlhf_plan::estimate::profile::{Op, Point};
use rlhf_plan::estimate::work::Batch;
use tch::{Kind, Tensor};

use super::timing::Stopwatch;
use super::{FEW, MORE, ProfiledModel, layer};
use crate::batch::TokenBatch;
use crate::fault::Result;
use crate::model::{AdamW, HeadKind, LivePass, Model, ScalarPass, ValuedStates};

/// Tokens of the measured passes. Beyond the last, a layer's time per token is constant.
const TOKENS: [usize; 4] = [32, 128, 512, 1024];
/// Response tokens of the passes whose LM head is measured. It computes longer ones in chunks.
const SCORED: [usize; 3] = [16, 96, 384];
/// Tokens of a prompt with its responses, at most.
const TREE: usize = 128;
/// Responses to a prompt.
const GROUP: usize = 3;

/// Seconds of a layer, of the head and of the optimizer.
pub fn measure(subject: &ProfiledModel, stopwatch: &Stopwatch) -> Result<Vec<Point>> {
    let mut points = vec![];
    let mut few = subject.model(FEW, HeadKind::Scalar)?;
    let mut more = subject.model(MORE, HeadKind::Scalar)?;
    for tokens in TOKENS {
        let (batch, rows) = rows(tokens);
        let a = body(&mut few, &rows, stopwatch)?;
        let b = body(&mut more, &rows, stopwatch)?;
        let context = batch.pairs() / batch.tokens();
        for (i, op) in [Op::Forward, Op::Backward].into_iter().enumerate() {
            let seconds = layer(a[i], b[i]);
            points.push(subject.point(op, batch.tokens(), context, seconds));
        }
    }
    drop(more);
    let mut whole = subject.model(FEW, HeadKind::Language)?;
    for tokens in SCORED {
        let (batch, rows) = rows(tokens * (GROUP + 1) / GROUP);
        let a = body(&mut few, &rows, stopwatch)?;
        let b = head(&mut whole, &rows, stopwatch)?;
        let scored = batch.prompts * batch.group * batch.response;
        for (i, op) in [Op::Head, Op::HeadBackward].into_iter().enumerate() {
            points.push(subject.point(op, scored, 0.0, b[i] - a[i]));
        }
    }
    let mut optimizer = AdamW::new(&whole, (0.9, 0.999), 1e-8, 0.0);
    let seconds = stopwatch.sustained_of(|| Ok(optimizer.step(&mut whole, 1e-9, Some(1.0))))?;
    let parameters = whole.flat().numel() as f64;
    points.push(subject.point(Op::Optimizer, parameters, 0.0, seconds));
    Ok(points)
}

/// Prompts with responses, in all about so many tokens.
fn rows(tokens: usize) -> (Batch, TokenBatch) {
    let prompts = tokens.div_ceil(TREE);
    let part = (tokens / prompts / (GROUP + 1)).max(2);
    // No two share a prefix, so every token is computed.
    let ids = |seed: usize| (0..part).map(move |i| ((seed + 3 * i) % 11) as u32);
    let rows = TokenBatch {
        prompts: (0..prompts).map(|p| ids(p).collect::<Arc<[u32]>>()).collect(),
        group: GROUP,
        responses: (0..prompts * GROUP).map(|r| ids(r).collect()).collect(),
        env_tokens: vec![],
        routing: vec![],
    };
    let batch = Batch { prompts: prompts as f64, group: GROUP as f64, prompt: part as f64, response: part as f64 };
    (batch, rows)
}

/// Seconds of a scalar model's forward pass, and those that training adds.
fn body(model: &mut Model, rows: &TokenBatch, stopwatch: &Stopwatch) -> Result<[f64; 2]> {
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

/// Seconds of a language model's forward pass, and those that training adds.
fn head(model: &mut Model, rows: &TokenBatch, stopwatch: &Stopwatch) -> Result<[f64; 2]> {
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
