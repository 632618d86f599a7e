//! Cases for the ops of scoring and training, each forward and backward.

use rlhf_checkpoint::layers::{ActivationOp, AttentionOp, Output};
use rlhf_kernels::logp::Distributions;
use rlhf_kernels::tree_attention::Branch;
use tch::{Kind, Tensor};

use super::Built;
use crate::doctor::subject::{Case, Subject, bytes};
use crate::model::ops::attention::{PackedAttention, qk_norm};
use crate::model::ops::linear::{GradBuffer, Matrix, Weight};
use crate::model::ops::rope::RopeTables;
use crate::model::ops::{Mode, logits_kind, variant};

pub fn norm(s: &Subject) -> Built<'_> {
    let (rule, width) = (s.config.norm, s.config.hidden as i64);
    let [x, d_y, mut d_x] = [(); 3].map(|()| s.random(&[s.tokens, width]));
    let [weight, bias] = [(); 2].map(|()| s.random(&[width]));
    let wide_x = x.to_kind(tch::Kind::Float);
    let moved = 7 * bytes(&x) + bytes(&wide_x);
    let case = s.case(move || {
        let y = variant(&x).norm(&rule, &x, &weight, Some(&bias))?;
        let d_weights = variant(&x).norm_backward(&rule, &x, &weight, &d_y, &mut d_x)?;
        let of_f32_residual = variant(&x).norm_as(x.kind(), &rule, &wide_x, &weight, Some(&bias))?;
        Ok(vec![y, of_f32_residual, d_weights, d_x.shallow_clone()])
    });
    Ok(Some(case.moving(moved)))
}

pub fn activation(s: &Subject) -> Built<'_> {
    let mut mlps = s.blocks().filter_map(|block| match &block.output {
        Output::Mlp(op) => Some(op),
        Output::Moe(op) => Some(&op.experts),
        Output::Linear(_) => None,
    });
    let Some((ActivationOp::Fused(gate), width)) = mlps.next().map(|op| (op.activation, op.width)) else {
        return Ok(None);
    };
    let x = s.random(&[s.tokens, gate.columns(width) as i64]);
    let d_out = s.random(&[s.tokens, width as i64]);
    let moved = 3 * (bytes(&x) + bytes(&d_out));
    let case = s.case(move || {
        let out = variant(&x).gate(gate, &x)?;
        let (d_x, recomputed) = variant(&x).gate_backward(gate, &x, d_out.shallow_clone())?;
        Ok(vec![out, d_x, recomputed])
    });
    Ok(Some(case.moving(moved)))
}

pub fn rotary(s: &Subject) -> Built<'_> {
    let Some(op) = s.attention().filter(|op| op.rope.is_some()) else {
        return Ok(None);
    };
    let positions: Vec<i64> = (0..s.tokens).collect();
    let tables = RopeTables::new(&s.config, &positions, s.device);
    let mut qkv = s.random(&[s.tokens, op.shape.qkv() as i64]);
    Ok(Some(s.case(move || {
        tables.rotate(&op, &mut qkv, 1.0);
        Ok(vec![qkv.shallow_clone()])
    })))
}

pub fn qk_norm_rope(s: &Subject) -> Built<'_> {
    let is_fused = |op: &AttentionOp| {
        s.gpu().is_some() && s.kind == Kind::BFloat16 && op.qk_norm.is_some() && !op.norms_all_heads()
    };
    let Some(mut op) = s.attention().filter(is_fused) else {
        return Ok(None);
    };
    for (id, norm) in op.qk_norm.iter_mut().flatten().enumerate() {
        (norm.weight, norm.bias) = (id, None);
    }
    let positions: Vec<i64> = (0..s.tokens).collect();
    let tables = RopeTables::new(&s.config, &positions, s.device);
    let dim = op.shape.dim as i64;
    // The kernel takes four elements at a time.
    let half = tables.angles(&op).map_or(0, |[cos, _]| cos.size()[1]);
    if dim % 4 != 0 || half % 4 != 0 {
        return Ok(None);
    }
    let params = [(); 2].map(|()| Weight { matrix: Matrix::Dense(s.random(&[dim])), term: None });
    let grads = [(); 2].map(|()| GradBuffer::Dense(s.random_as(Kind::Float, &[dim])));
    let [mut qkv, mut d_qkv] = [(); 2].map(|()| s.random(&[s.tokens, op.shape.qkv() as i64]));
    Ok(Some(s.case(move || {
        let unnormed = qk_norm::forward(&op, &params, &tables, &mut qkv, Mode::Training);
        let layer = (&params[..], &grads[..]);
        qk_norm::backward(&op, layer, &tables, unnormed.as_ref(), &mut d_qkv);
        let results = [&qkv, &d_qkv].map(Tensor::shallow_clone).into_iter();
        Ok(results.chain(grads.iter().map(GradBuffer::dense)).collect())
    })))
}

pub fn efficient_attention(s: &Subject) -> Built<'_> {
    if s.gpu().is_none() {
        return Ok(None);
    }
    attention(s)
}

pub fn flash_attention(s: &Subject) -> Built<'_> {
    if s.gpu().is_some() && s.kind == Kind::Float {
        return Ok(None);
    }
    attention(s)
}

/// Two groups of two responses and a lone sequence between them, with long prompts, which are shared, and with short ones, which
/// are copied. A model with a sliding window has layers without one too.
fn attention(s: &Subject) -> Built<'_> {
    let Some(op) = s.attention() else {
        return Ok(None);
    };
    let op = AttentionOp { rope: None, qk_norm: None, is_gated: false, lse: None, ..op };
    if s.gpu().is_some() && op.shape.cap.is_some() {
        return Ok(None);
    }
    let at = |part: usize| s.tokens as usize * part / 24;
    let packing = |prompt: usize| {
        let group = |first: usize| {
            let shared = at(first)..at(first + prompt);
            let parts = [(0, prompt), (prompt, 9), (9, 10)];
            parts.map(|(from, to)| Branch {
                before: Vec::from_iter((from > 0).then(|| shared.clone())),
                tokens: at(first + from)..at(first + to),
            })
        };
        let lone = Branch { before: vec![], tokens: at(10)..at(14) };
        Vec::from_iter(group(0).into_iter().chain([lone]).chain(group(14)))
    };
    let mut full = op;
    full.shape.window = None;
    let windowed = op.shape.window.map(|_| (op, 7));
    let packed = |(op, prompt): (AttentionOp, usize)| {
        let attention = PackedAttention::new(op.shape, &packing(prompt), None, (s.kind, s.device));
        (op, attention)
    };
    let kinds = [(full, 7), (full, 1)].into_iter().chain(windowed);
    let kinds: Vec<_> = kinds.map(packed).collect();
    let rope = RopeTables::new(&s.config, &[0], s.device);
    let qkv = s.random(&[s.tokens, op.shape.qkv() as i64]);
    let d_out = s.random(&[s.tokens, op.shape.queries() as i64]);
    Ok(Some(s.case(move || {
        let mut results = vec![];
        for (op, attention) in &kinds {
            let (out, _, saved) = attention.forward(op, &[], &rope, qkv.copy(), Mode::Training, |_| None);
            let d_qkv = attention.backward(op, (&[], &[]), &rope, &saved, d_out.copy(), None);
            results.extend([out, d_qkv]);
        }
        Ok(results)
    })))
}

/// Two chunks of the vocabulary, joined with another rank's shard that has larger logits.
pub fn logp(s: &Subject) -> Built<'_> {
    let (rows, width) = (s.tokens / 8, s.config.vocab as i64 / 2);
    let chunks = [(); 2].map(|()| s.random_as(logits_kind(s.kind, s.device), &[rows, width]) * 4.0);
    let targets: Vec<i64> = (0..rows).map(|row| row * 2 * width / rows).collect();
    let targets = Tensor::from_slice(&targets).to_device(s.device);
    let [d_logp, d_entropy] = [(); 2].map(|()| s.random_as(Kind::Float, &[rows]));
    let moved = 4 * bytes(&chunks[0]);
    let case = s.case(move || {
        let mut known = Distributions::new(&targets, 0.7);
        known.fold(&chunks[0], 0)?;
        known.fold(&chunks[1], width)?;
        let add_one = |own: &Tensor| drop(own.shallow_clone().g_add_scalar_(1.0));
        known.join(add_one, add_one)?;
        let [logp, entropy] = known.scores()?;
        let d_logits = known.gradient(&chunks[1], width, &d_logp, Some(&d_entropy), Kind::Float)?;
        Ok(vec![logp, entropy, d_logits])
    });
    Ok(Some(case.within(Case::F32_TOLERANCE).moving(moved)))
}
