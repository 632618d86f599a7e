//! Rotary position embedding (RoPE; Su et al., 2021): tables of cosines and sines for packed passes and for decoding.
//! Frequencies and scaling are in `rlhf_checkpoint::rope`, the rotation in `rlhf_kernels::rotary`.

use rlhf_checkpoint::Config;
use rlhf_checkpoint::layers::AttentionOp;
use rlhf_checkpoint::rope::Rope;
use rlhf_kernels::rotary::Rotary;
use tch::{Device, Kind, Tensor};

use crate::ops::{expect_kernel, variant};

/// Cosines and sines at the positions of packed tokens, f32 `[tokens, width / 2]`, for each of the model's RoPE settings.
#[derive(Debug)]
pub struct RopeTables(Vec<[Tensor; 2]>);

impl RopeTables {
    pub fn new(config: &Config, positions: &[i64], device: Device) -> RopeTables {
        let table = |rope: &Rope| {
            let frequencies = Tensor::from_slice(&rope.frequencies());
            let angles = Tensor::from_slice(positions).to_kind(Kind::Float).outer(&frequencies);
            [angles.cos(), angles.sin()].map(|part| (part * rope.attention).to_device(device))
        };
        RopeTables(config.ropes().iter().map(table).collect())
    }

    /// The cosines and sines of an op, if it has RoPE.
    pub fn angles(&self, op: &AttentionOp) -> Option<&[Tensor; 2]> {
        op.rope.map(|index| &self.0[index])
    }

    /// Rotates the queries and keys of `qkv` in place. `direction` −1 is the inverse rotation, and so the backward pass.
    pub fn rotate(&self, op: &AttentionOp, qkv: &mut Tensor, direction: f64) {
        if let Some([cos, sin]) = self.angles(op) {
            let heads = [op.shape.heads + op.shape.kv_heads, op.shape.dim].map(|n| n as i64);
            expect_kernel(variant(qkv).rotate(qkv, heads, cos, &(sin * direction)));
        }
    }
}

/// The decoding kernels' tables of the first `positions` positions, for each of the model's RoPE settings.
pub fn decoding_tables(config: &Config, positions: usize) -> Vec<Rotary> {
    let table = |rope: &Rope| Rotary::scaled(&rope.frequencies(), rope.attention as f32, positions);
    config.ropes().iter().map(table).collect()
}
