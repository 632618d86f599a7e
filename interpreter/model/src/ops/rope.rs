//! Rotary position embedding (RoPE; Su et al., 2021): tables of cosines and sines for packed passes and for decoding.
//! Frequencies and scaling are in `rlhf_checkpoint::rope`, the rotation in `rlhf_kernels::rotary`.

use rlhf_checkpoint::Config;
use rlhf_checkpoint::layers::AttentionOp;
use rlhf_checkpoint::rope::Rope;
use rlhf_checkpoint::vision::RopeAxis;
use rlhf_kernels::rotary::Rotary;
use tch::{Device, Tensor};

use crate::ops::{expect_kernel, variant};
use crate::vision::ImageRows;

/// Cosines and sines at the positions of packed tokens, f32 `[tokens, width / 2]`, for each of the model's RoPE settings.
#[derive(Debug)]
pub struct RopeTables(Vec<[Tensor; 2]>);

impl RopeTables {
    pub fn new(config: &Config, positions: &[i64], device: Device) -> RopeTables {
        RopeTables::with_images(config, positions, &[], device)
    }

    /// The tables of tokens of which some belong to images.
    pub(crate) fn with_images(config: &Config, positions: &[i64], images: &ImageRows, device: Device) -> RopeTables {
        let table = |rope: &Rope| {
            let angles = angles(config, rope, positions, images);
            let angles = Tensor::from_slice(&angles).view([positions.len() as i64, rope.width as i64 / 2]);
            [angles.cos(), angles.sin()].map(|part| (part * rope.attention).to_device(device))
        };
        RopeTables(config.ropes().iter().map(table).collect())
    }

    /// The cosines and sines of an op, if it has RoPE.
    pub fn angles(&self, op: &AttentionOp) -> Option<&[Tensor; 2]> {
        op.rope.map(|index| &self.0[index])
    }

    /// The cosines, then the sines, of one of the model's RoPE settings.
    pub(crate) fn concatenated(&self, rope: usize) -> Tensor {
        Tensor::cat(&self.0[rope], 1)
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

/// The decoding kernels' tables with a row for each of these tokens, of which some belong to images.
pub(crate) fn tables_by_token(config: &Config, positions: &[i64], images: &ImageRows) -> Vec<Rotary> {
    let table = |rope: &Rope| {
        Rotary::of_angles(&angles(config, rope, positions, images), rope.width / 2, rope.attention as f32)
    };
    config.ropes().iter().map(table).collect()
}

/// Angles `[tokens, width / 2]`. Under M-RoPE, some frequencies of an image's token add its row or its column to the position.
fn angles(config: &Config, rope: &Rope, positions: &[i64], images: &ImageRows) -> Vec<f32> {
    let frequencies = rope.frequencies();
    let mut angles = Vec::with_capacity(positions.len() * frequencies.len());
    for position in positions {
        angles.extend(frequencies.iter().map(|frequency| *position as f32 * frequency));
    }

    let axes = config.tower.as_ref().map_or(&[][..], |tower| &tower.rope_axes);
    for (index, token) in images {
        let [row, column] = token.offsets();
        for ((angle, frequency), axis) in angles[index * frequencies.len()..].iter_mut().zip(&frequencies).zip(axes) {
            let offset = match axis {
                RopeAxis::Time => 0,
                RopeAxis::Row => row,
                RopeAxis::Column => column,
            };
            *angle = (positions[*index] + offset as i64) as f32 * frequency;
        }
    }
    angles
}
