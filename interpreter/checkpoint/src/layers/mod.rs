//! The one description of a transformer layer: its parameters and a list of coarse ops, for one rank's shard.
//!
//! Training, CPU decoding and CUDA decoding execute this list and know no model family. The flat parameter buffer and the
//! planner's sizes are folds over it.

mod attention;
mod builder;
mod gated_delta;
mod mlp;
mod ops;
mod params;

use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use crate::Config;
use crate::config::Branches;
use crate::shard::ModelShard;

pub(crate) use builder::{Builder, Split};
pub use ops::{
    ActivationOp, AttentionConfig, AttentionOp, DeltaOp, Function, LatentOp, LinearOp, MlpOp, MoeOp, NormOp, Op, Output,
};
pub use params::{ExpertStack, Extent, Init, Param, Replication, Role, RowRange, StoredParam};

/// Index into [`Layer::params`].
pub type ParamId = usize;

/// Index into [`Block::widths`]: an activation of shape `[tokens, width]`.
pub type ValueId = usize;

/// The value that a block's ops start from: the residual after the block's pre-norm.
pub const INPUT: ValueId = 0;

/// A decoder layer.
#[derive(Clone, Debug)]
pub struct Layer {
    /// Parameters in the order of the flat buffer.
    pub params: Vec<Param>,
    /// The token mixer, then the MLP.
    pub blocks: [Block; 2],
    /// Whether both blocks read the layer's input, as in GPT-NeoX. Such blocks have no post-norm.
    pub is_parallel: bool,
}

/// A residual block: `residual += post_norm(all_reduce(output(ops(norm(residual)))))`.
///
/// Between the norms each tensor-parallel rank computes on its own shard. Gradients of values are partial sums there.
#[derive(Clone, Debug)]
pub struct Block {
    /// Pre-norm.
    pub norm: Option<NormOp>,
    /// Ops in the order of execution.
    pub ops: Vec<Node>,
    /// The last op, which reads [`Block::result`]. Its outputs are summed over the tensor-parallel ranks.
    pub output: Output,
    /// Norm of the summed output.
    pub post_norm: Option<NormOp>,
    /// The block's parameters, including the norms'.
    pub params: Range<ParamId>,
    /// Columns of each value on this rank.
    pub widths: Vec<usize>,
}

/// An op with the values that it reads and the one that it writes.
#[derive(Clone, Debug)]
pub struct Node {
    pub op: Op,
    pub inputs: Vec<ValueId>,
    pub output: ValueId,
}

/// A block that the table of families cannot express, with the sizes that it has read from `config.json`.
pub(crate) trait DescribeBlock: Debug + Send + Sync {
    /// Adds the block's parameters and ops, between its norms.
    fn describe(&self, b: &mut Builder) -> Output;
}

/// A family's own token mixer or MLP.
#[derive(Clone, Debug)]
pub struct CustomBlock(pub(crate) Arc<dyn DescribeBlock>);

impl PartialEq for CustomBlock {
    fn eq(&self, other: &CustomBlock) -> bool {
        format!("{self:?}") == format!("{other:?}")
    }
}

impl Layer {
    /// Describes a rank's shard of layer `index`.
    pub fn of(config: &Config, shard: &ModelShard, index: usize) -> Layer {
        let names = config.family.names;
        let mut b = Builder::new(config, shard, index);

        let mixer = b.block(names.input_norm, names.attention_norm, |b| {
            match (&config.mixer, config.delta(index).zip(names.delta.as_ref())) {
                (Some(custom), _) => custom.0.describe(b),
                (None, Some((shape, names))) => gated_delta::describe(b, shape, names),
                (None, None) => attention::describe(b),
            }
        });

        let mlp = b.block(names.post_norm, names.mlp_norm, |b| {
            let experts = config.experts(index).zip(names.experts.as_ref());
            match (&config.mlp, experts) {
                (Some(custom), _) => custom.0.describe(b),
                (None, Some((routing, names))) => mlp::moe(b, routing, names),
                (None, None) => mlp::dense(b),
            }
        });

        Layer { params: b.finish(), blocks: [mixer, mlp], is_parallel: config.branches == Branches::Parallel }
    }

    /// One unsharded layer of each size that the model has, with the number of such layers.
    pub fn distinct(config: &Config) -> Vec<(Layer, usize)> {
        // A layer's size depends on two choices: attention or DeltaNet, and dense or MoE.
        let mut kinds: [[Option<(Layer, usize)>; 2]; 2] = Default::default();
        for index in 0..config.layers {
            let is_delta = config.delta(index).is_some();
            let is_moe = config.experts(index).is_some();
            let first = || (Layer::of(config, &ModelShard::WHOLE, index), 0);
            let (_, count) = kinds[usize::from(is_delta)][usize::from(is_moe)].get_or_insert_with(first);
            *count += 1;
        }
        kinds.into_iter().flatten().flatten().collect()
    }

    /// The short names of the linear layers that LoRA can adapt, such as `q_proj`, in the order of the model.
    pub fn adaptable_modules(config: &Config) -> Vec<String> {
        let mut names: Vec<String> = vec![];
        let params = Layer::distinct(config).into_iter().flat_map(|(layer, _)| layer.params);
        for part in params.filter(|param| param.role == Role::Linear).flat_map(|param| param.parts) {
            // The `q_proj` of `self_attn.q_proj.weight`.
            let last = part.name.rsplit('.').nth(1).unwrap_or_default();
            if !names.iter().any(|name| name == last) {
                names.push(last.into());
            }
        }
        names
    }

    /// Elements that the KV cache holds per token, if the layer has MLA.
    pub fn latent_width(&self) -> Option<usize> {
        self.blocks[0].latent_attention().map(|(op, _)| op.cached().shape.dim)
    }

    /// The ops of both blocks, without their outputs.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        let nodes = self.blocks.iter().flat_map(|block| &block.ops);
        nodes.map(|node| &node.op)
    }
}

impl Block {
    /// The value that [`Block::output`] reads: that of the last op.
    pub fn result(&self) -> ValueId {
        self.ops.last().map_or(INPUT, |node| node.output)
    }

    /// The block's attention, if it is MLA.
    pub fn latent_attention(&self) -> Option<(&AttentionOp, &LatentOp)> {
        self.ops.iter().find_map(|node| match &node.op {
            Op::Attention(op) => Some((op, op.latent.as_ref()?)),
            _ => None,
        })
    }

    /// The ops that decoding executes unchanged. That is all of them, except with MLA: decoding then stops once the
    /// latent is computed, and continues as [`LatentOp`] describes.
    pub fn decoding_ops(&self) -> impl Iterator<Item = &Node> {
        let last = self.latent_attention().map_or(self.result(), |(_, op)| op.latent);
        self.ops.iter().filter(move |node| node.output <= last)
    }

    /// Whether the backward pass reads a value. Attention saves what it needs itself, and [`INPUT`] is recomputed.
    pub fn saves(&self, value: ValueId) -> bool {
        let saves = |node: &Node| !matches!(node.op, Op::Attention(_)) && node.inputs.contains(&value);
        value != INPUT && (value == self.result() || self.ops.iter().any(saves))
    }

    /// Whether an op after the one at `position`, or the output, reads a value.
    pub fn reads_later(&self, position: usize, value: ValueId) -> bool {
        let later = &self.ops[position + 1..];
        value == self.result() || later.iter().any(|node| node.inputs.contains(&value))
    }
}
