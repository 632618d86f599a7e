//! The projections around absorbed MLA, on panels of rows.
//!
//! Multi-head latent attention (MLA) caches one latent of `rank` features and one RoPE key of `rope` features per
//! token. An up projection turns the latent into each head's `nope` key features, which have no RoPE, and its `value`
//! features. The *absorbed* form avoids that expansion: it multiplies the queries by the keys' up projection, attends
//! over the latents themselves, and applies the values' up projection to the result.

use std::ops::Range;

use rlhf_checkpoint::layers::{AttentionConfig, LatentOp};
use rlhf_kernels::linear::{Linear, project};
use rlhf_kernels::panel::Panels;
use rlhf_kernels::storage::{Elements, Matrix};
use tch::Kind;

use super::params::{CpuParams, vector};
use crate::fault::Result;
use crate::ops::linear::{LoraTerm, Weight};

/// The up projection of each head's keys, transposed and with its LoRA term merged, `[heads, rank, nope]`.
pub(super) fn absorption(op: &LatentOp, weights: &[Weight]) -> Result<Vec<f32>> {
    let Weight { matrix, term } = &weights[op.up.weight];
    let mut up = matrix.dense().to_kind(Kind::Float);
    if let Some(LoraTerm { a, b }) = term {
        up = up.addmm(&b.to_kind(Kind::Float), &a.to_kind(Kind::Float));
    }
    let keys = up.unflatten(0, [-1, (op.nope + op.value) as i64]).narrow(1, 0, op.nope as i64);
    vector(&keys.transpose(1, 2).contiguous(), 0.0)
}

/// Builds the queries, the key and the value for attention over the latent cache. `values` are the block's activations.
pub(super) fn absorb(op: &LatentOp, shape: &AttentionConfig, params: &CpuParams, values: &[Panels]) -> Panels {
    let LatentOp { nope, rope, rank, .. } = *op;
    let queries = &values[op.queries];

    // Interleaved RoPE pairs are reordered into two halves, as the kernels expect.
    let rope_features =
        |first: usize| (0..rope).map(move |i| first + if op.is_interleaved { 2 * i % rope + 2 * i / rope } else { i });

    let mut qkv = Panels::new(shape.qkv());
    qkv.resize(queries.rows());
    // Each query head is its RoPE features, followed by its other features projected into the latent space.
    for (head, elements) in params.absorption.chunks(rank * nope).enumerate() {
        let weight = Matrix { elements: Elements::F32(elements), rows: rank, columns: nope };
        let first = head * (nope + rope);
        qkv.copy_features(head * shape.dim, queries, rope_features(first + nope));
        qkv.copy_features(
            head * shape.dim + rope,
            &projected(queries, first..first + nope, &Linear::new(weight, None)),
            0..rank,
        );
    }

    // All heads share one key and one value. Both hold the latent, and the key begins with its RoPE features.
    let rope_key = &values[op.rope_key];
    qkv.copy_features(shape.queries(), rope_key, rope_features(rope_key.features() - rope));
    for first in [shape.queries(), shape.queries() + shape.keys()] {
        qkv.copy_features(first + rope, &values[op.latent], 0..rank);
    }
    qkv
}

/// The heads' values, from the output of attention over the cache.
pub(super) fn project_values(op: &LatentOp, shape: &AttentionConfig, params: &CpuParams, attended: &Panels) -> Panels {
    let mut values = Panels::new(shape.heads * op.value);
    values.resize(attended.rows());
    for head in 0..shape.heads {
        let end = (head + 1) * (op.nope + op.value);
        let up = params.features(&op.up, 0, end - op.value..end);
        let first = head * shape.dim + op.rope;
        values.copy_features(head * op.value, &projected(attended, first..first + op.rank, &up), 0..op.value);
    }
    values
}

/// A linear layer applied to some features of `x`.
fn projected(x: &Panels, features: Range<usize>, linear: &Linear) -> Panels {
    let mut input = Panels::new(features.len());
    input.resize(x.rows());
    input.copy_features(0, x, features);
    let mut output = Panels::new(linear.weight.rows);
    project(&input, linear, &mut output);
    output
}
