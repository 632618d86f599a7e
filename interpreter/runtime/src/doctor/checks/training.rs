//! Cases for the ops of scoring and training, each forward and backward.
//!
//! Each function makes random inputs and returns a closure that runs the op. The worker builds it once with the fast
//! path and once without. `moved` counts the bytes that the op reads and writes, which give its bandwidth, and
//! `flops` counts the operations of its matrix products.

use rlhf_checkpoint::layers::{ActivationOp, AttentionOp, Output};
use rlhf_kernels::logp::Distributions;
use rlhf_kernels::tree_attention::Branch;
use tch::{Kind, Tensor};

use super::BuiltCase;
use crate::doctor::subject::{Case, Subject, bytes};
use crate::model::ops::attention::{AttentionInputs, PackedAttention, qk_norm};
use crate::model::ops::linear::{GradBuffer, Matrix, Weight};
use crate::model::ops::rope::RopeTables;
use crate::model::ops::{Mode, logits_kind, variant};

pub fn norm(subject: &Subject) -> BuiltCase<'_> {
    let rule = subject.config.norm;
    let width = subject.config.hidden as i64;
    let [x, d_y, mut d_x] = [(); 3].map(|()| subject.random(&[subject.tokens, width]));
    let [weight, bias] = [(); 2].map(|()| subject.random(&[width]));
    let wide_x = x.to_kind(tch::Kind::Float);
    let moved = 7 * bytes(&x) + bytes(&wide_x);

    let case = subject.case(move || {
        let y = variant(&x).norm(&rule, &x, &weight, Some(&bias))?;
        let d_weights = variant(&x).norm_backward(&rule, &x, &weight, &d_y, &mut d_x)?;
        let of_f32_residual = variant(&x).norm_as(x.kind(), &rule, &wide_x, &weight, Some(&bias))?;
        Ok(vec![y, of_f32_residual, d_weights, d_x.shallow_clone()])
    });
    Ok(Some(case.moving(moved)))
}

pub fn activation(subject: &Subject) -> BuiltCase<'_> {
    let mut mlps = subject.blocks().filter_map(|block| match &block.output {
        Output::Mlp(op) => Some(op),
        Output::Moe(op) => Some(&op.experts),
        Output::Linear(_) => None,
    });
    let Some((ActivationOp::Fused(gate), width)) = mlps.next().map(|op| (op.activation, op.width)) else {
        return Ok(None);
    };

    let x = subject.random(&[subject.tokens, gate.columns(width) as i64]);
    let d_out = subject.random(&[subject.tokens, width as i64]);
    let moved = 3 * (bytes(&x) + bytes(&d_out));

    let case = subject.case(move || {
        let out = variant(&x).gate(gate, &x)?;
        let (d_x, recomputed) = variant(&x).gate_backward(gate, &x, d_out.shallow_clone())?;
        Ok(vec![out, d_x, recomputed])
    });
    Ok(Some(case.moving(moved)))
}

pub fn rotary(subject: &Subject) -> BuiltCase<'_> {
    let Some(op) = subject.attention().filter(|op| op.rope.is_some()) else {
        return Ok(None);
    };

    let positions: Vec<i64> = (0..subject.tokens).collect();
    let tables = RopeTables::new(&subject.config, &positions, subject.device);
    let mut qkv = subject.random(&[subject.tokens, op.shape.qkv() as i64]);
    let pairs = tables.angles(&op).map_or(0, |[cos, _]| cos.numel()) * (op.shape.heads + op.shape.kv_heads);
    let moved = 4 * pairs * subject.kind.elt_size_in_bytes();

    let case = subject.case(move || {
        tables.rotate(&op, &mut qkv, 1.0);
        Ok(vec![qkv.shallow_clone()])
    });
    Ok(Some(case.moving(moved)))
}

pub fn qk_norm_rope(subject: &Subject) -> BuiltCase<'_> {
    let is_fused = |op: &AttentionOp| {
        subject.gpu().is_some() && subject.kind == Kind::BFloat16 && op.qk_norm.is_some() && !op.norms_all_heads()
    };
    let Some(mut op) = subject.attention().filter(is_fused) else {
        return Ok(None);
    };
    // Make the two norms refer to the entries 0 and 1 of `params` below.
    for (id, norm) in op.qk_norm.iter_mut().flatten().enumerate() {
        (norm.weight, norm.bias) = (id, None);
    }

    let positions: Vec<i64> = (0..subject.tokens).collect();
    let tables = RopeTables::new(&subject.config, &positions, subject.device);
    let dim = op.shape.dim as i64;
    // The kernel takes four elements at a time.
    let half = tables.angles(&op).map_or(0, |[cos, _]| cos.size()[1]);
    if dim % 4 != 0 || half % 4 != 0 {
        return Ok(None);
    }

    let params = [(); 2].map(|()| Weight { matrix: Matrix::Dense(subject.random(&[dim])), term: None });
    let grads = [(); 2].map(|()| GradBuffer::Dense(subject.random_as(Kind::Float, &[dim])));
    let [mut qkv, mut d_qkv] = [(); 2].map(|()| subject.random(&[subject.tokens, op.shape.qkv() as i64]));
    // Each pass reads and writes the queries and keys, and writes or reads their unnormed copy.
    let moved = 6 * bytes(&qkv) / op.shape.qkv() * (op.shape.queries() + op.shape.keys());

    let case = subject.case(move || {
        let unnormed = qk_norm::forward(&op, &params, &tables, &mut qkv, Mode::Training);
        let layer = (&params[..], &grads[..]);
        qk_norm::backward(&op, layer, &tables, unnormed.as_ref(), &mut d_qkv);
        let results = [&qkv, &d_qkv].map(Tensor::shallow_clone).into_iter();
        Ok(results.chain(grads.iter().map(GradBuffer::dense)).collect())
    });
    Ok(Some(case.moving(moved)))
}

pub fn efficient_attention(subject: &Subject) -> BuiltCase<'_> {
    if subject.gpu().is_none() {
        return Ok(None);
    }
    attention(subject)
}

pub fn flash_attention(subject: &Subject) -> BuiltCase<'_> {
    if subject.gpu().is_some() && subject.kind == Kind::Float {
        return Ok(None);
    }
    attention(subject)
}

/// Packs two groups of two responses, with a lone sequence between them. It runs with long prompts, which are shared, and
/// with short ones, which are copied. A model with a sliding window is checked with and without the window.
fn attention(subject: &Subject) -> BuiltCase<'_> {
    let Some(op) = subject.attention() else {
        return Ok(None);
    };
    let op = AttentionOp { rope: None, qk_norm: None, is_gated: false, lse: None, indexer: None, ..op };
    if subject.gpu().is_some() && op.shape.cap.is_some() {
        return Ok(None);
    }

    // Positions and lengths are in 24ths of the tokens. The groups take 0..10 and 14..24, and the lone sequence takes
    // 10..14. Within a group the prompt comes first, then one response up to 9, and another up to 10.
    let offset = |part: usize| subject.tokens as usize * part / 24;
    let packing = |prompt: usize| {
        let group = |first: usize| {
            let shared = offset(first)..offset(first + prompt);
            let parts = [(0, prompt), (prompt, 9), (9, 10)];
            parts.map(|(from, to)| Branch {
                before: if from == 0 { vec![] } else { vec![shared.clone()] },
                tokens: offset(first + from)..offset(first + to),
            })
        };
        let lone = Branch { before: vec![], tokens: offset(10)..offset(14) };
        Vec::from_iter(group(0).into_iter().chain([lone]).chain(group(14)))
    };

    let long_prompt = 7;
    let short_prompt = 1;
    let mut full = op;
    full.shape.window = None;
    let windowed = op.shape.window.map(|_| (op, long_prompt));
    let packed = |(op, prompt): (AttentionOp, usize)| {
        let attention = PackedAttention::new(&op, &packing(prompt), None, (subject.kind, subject.device));
        (op, attention)
    };
    let variants = [(full, long_prompt), (full, short_prompt)].into_iter().chain(windowed);
    // As FlashAttention counts them: two products in the forward pass, and five in the backward pass.
    let scores: usize = variants.clone().map(|(op, prompt)| unmasked_scores(&packing(prompt), op.shape.window)).sum();
    let flops = 7 * 2 * scores * op.shape.queries();
    let variants: Vec<_> = variants.map(packed).collect();

    let rope = RopeTables::new(&subject.config, &[0], subject.device);
    let qkv = subject.random(&[subject.tokens, op.shape.qkv() as i64]);
    let d_out = subject.random(&[subject.tokens, op.shape.queries() as i64]);

    let case = subject.case(move || {
        let mut results = vec![];
        for (op, attention) in &variants {
            let (out, _, saved) = attention.forward(
                op,
                &[],
                &rope,
                AttentionInputs { projected: qkv.copy(), index_values: None },
                Mode::Training,
                |_| None,
            );
            let d_qkv = attention.backward(op, (&[], &[]), &rope, &saved, d_out.copy(), None);
            results.extend([out, d_qkv]);
        }
        Ok(results)
    });
    Ok(Some(case.computing(flops)))
}

/// The pairs of a query and a key that it attends to, for one head.
fn unmasked_scores(branches: &[Branch], window: Option<usize>) -> usize {
    let keys = branches.iter().flat_map(|branch| branch.position() + 1..=branch.position() + branch.tokens.len());
    keys.map(|count| count.min(window.unwrap_or(count))).sum()
}

/// Two chunks of the vocabulary, joined with another rank's shard that has larger logits.
pub fn logp(subject: &Subject) -> BuiltCase<'_> {
    let rows = subject.tokens / 8;
    let width = subject.config.vocab as i64 / 2;
    let chunks = [(); 2].map(|()| subject.random_as(logits_kind(subject.kind, subject.device), &[rows, width]) * 4.0);
    let targets: Vec<i64> = (0..rows).map(|row| row * 2 * width / rows).collect();
    let targets = Tensor::from_slice(&targets).to_device(subject.device);
    let [d_logp, d_entropy] = [(); 2].map(|()| subject.random_as(Kind::Float, &[rows]));
    let moved = 4 * bytes(&chunks[0]);

    let case = subject.case(move || {
        let mut distributions = Distributions::new(&targets, 0.7);
        distributions.fold(&chunks[0], 0)?;
        distributions.fold(&chunks[1], width)?;
        // Adding 1 stands in for the all-reduces with the other rank.
        let add_one = |tensor: &Tensor| drop(tensor.shallow_clone().g_add_scalar_(1.0));
        distributions.join(add_one, add_one)?;
        let [logp, entropy] = distributions.scores()?;
        let d_logits = distributions.gradient(&chunks[1], width, &d_logp, Some(&d_entropy), Kind::Float)?;
        Ok(vec![logp, entropy, d_logits])
    });
    Ok(Some(case.within(Case::F32_TOLERANCE).moving(moved)))
}
