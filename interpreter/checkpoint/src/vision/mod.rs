//! The description of a vision tower: a patch embedding, bidirectional transformer blocks, and projectors into the decoder's
//! residual. Loading, the forward pass and the planner's sizes derive from it.

pub(crate) mod families;
pub mod processor;

use crate::Activation;
use crate::norm::Norm;

/// A vision tower with its projectors. Module names omit the `model.` that some checkpoints put before them.
#[derive(Clone, Debug, PartialEq)]
pub struct Tower {
    /// Side of a patch in pixels.
    pub patch: usize,
    /// Frames of a patch. An image is repeated for each.
    pub frames: usize,
    /// Side of the square of patches that becomes one token.
    pub merge: usize,
    /// Side of a tile in pixels, if images are split into tiles. Otherwise an image has any grid of tokens.
    pub tile: Option<usize>,
    pub hidden: usize,
    pub heads: usize,
    pub norm: Norm,
    pub activation: Activation,
    pub patch_embedding: Linear,
    pub positions: Option<PositionTable>,
    /// Base of the 2-D RoPE, if the blocks have one.
    pub theta: Option<f64>,
    pub blocks: Vec<TowerBlock>,
    /// The first gives the embeddings. Projector `i + 1` is added after the decoder's layer `i` (DeepStack).
    pub projectors: Vec<Projector>,
    /// M-RoPE of the decoder: the coordinate that each frequency reads. Empty without M-RoPE.
    pub rope_axes: Vec<RopeAxis>,
}

/// A coordinate of an M-RoPE position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RopeAxis {
    Time,
    Row,
    Column,
}

/// A linear layer, or a convolution whose stride is its size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Linear {
    pub name: String,
    pub inputs: usize,
    pub outputs: usize,
    pub has_bias: bool,
}

/// A norm over `width` features.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NormLayer {
    pub name: String,
    pub width: usize,
}

/// Learned position embeddings of `side × side` patches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PositionTable {
    pub name: &'static str,
    pub side: usize,
}

/// A pre-norm transformer block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TowerBlock {
    pub attention_norm: NormLayer,
    /// One fused projection, or three.
    pub qkv: Vec<Linear>,
    /// Side of an attention window in tokens; `None` for full attention.
    pub window: Option<usize>,
    pub out: Linear,
    pub mlp_norm: NormLayer,
    /// The projection before the activation; in a GLU, the gate projection.
    pub up: Linear,
    /// In a GLU, the projection that multiplies the activation's output.
    pub multiplier: Option<Linear>,
    pub down: Linear,
}

/// A norm of patches or of tokens, then linear layers on tokens with GELU between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Projector {
    /// The block whose output it reads.
    pub block: usize,
    pub norm: NormLayer,
    pub linears: Vec<Linear>,
}

impl Tower {
    /// The name and the shape of every tensor. A convolution's weight is flattened to a matrix.
    pub fn tensors(&self) -> Vec<(String, Vec<i64>)> {
        let mut linears = vec![&self.patch_embedding];
        let mut norms = vec![];
        for block in &self.blocks {
            linears.extend(block.qkv.iter().chain(&block.multiplier).chain([&block.out, &block.up, &block.down]));
            norms.extend([&block.attention_norm, &block.mlp_norm]);
        }
        for projector in &self.projectors {
            linears.extend(&projector.linears);
            norms.push(&projector.norm);
        }

        let tensor = |module: &str, part: &str, shape: &[usize]| {
            (format!("{module}.{part}"), shape.iter().map(|n| *n as i64).collect())
        };
        let mut tensors = Vec::from_iter(
            self.positions.iter().map(|table| tensor(table.name, "weight", &[table.side.pow(2), self.hidden])),
        );
        for Linear { name, inputs, outputs, has_bias } in linears {
            tensors.push(tensor(name, "weight", &[*outputs, *inputs]));
            if *has_bias {
                tensors.push(tensor(name, "bias", &[*outputs]));
            }
        }
        for NormLayer { name, width } in norms {
            tensors.push(tensor(name, "weight", &[*width]));
            if self.norm.kind == crate::NormKind::Layer {
                tensors.push(tensor(name, "bias", &[*width]));
            }
        }
        tensors
    }

    /// Side of a token in pixels.
    pub fn token_side(&self) -> usize {
        self.patch * self.merge
    }
}
