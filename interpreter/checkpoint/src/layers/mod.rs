//! The one description of a transformer layer: its parameters and a list of coarse ops, for one rank's shard.
//!
//! Training, CPU decoding and CUDA decoding execute this list and know no model family. The flat parameter buffer and the
//! planner's sizes are folds over it.

mod attention;
mod builder;
mod function;
mod gated_delta;
mod layer_inputs;
mod mlp;
mod ops;
mod params;
mod streams;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

use crate::Config;
use crate::config::Branches;
use crate::config::kv_heads::KvHeads;
use crate::shard::ModelShard;

pub use crate::config::Indexer;
pub(crate) use builder::{Builder, Split};
pub use function::{Function, HeadFunction, LayerInputFunction, StreamFunction};
pub use ops::{
    ActivationOp, AttentionConfig, AttentionOp, DeltaOp, LatentOp, LinearOp, MlpOp, MoeOp, NormOp, Op, Output,
    PassInput, SharedValue, UnfoldOp,
};
pub use params::{ExpertStack, Extent, Init, Param, Replication, Role, RowRange, Scope, StoredParam};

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
    /// The ops that replace the residual before the blocks. Most families have none.
    pub prologue: ResidualOps,
    /// The token mixer, then the MLP.
    pub blocks: [Block; 2],
    /// The ops that replace the residual after the blocks.
    pub epilogue: ResidualOps,
    /// Whether both blocks read the layer's input, as in GPT-NeoX. Such blocks have no post-norm.
    pub is_parallel: bool,
}

/// A residual block: `residual += post_norm(all_reduce(output(ops(norm(residual)))))`.
///
/// Between the norms each tensor-parallel rank computes on its own shard. Gradients of values are partial sums there.
#[derive(Clone, Debug)]
pub struct Block {
    /// With several residual streams, the ops that replace the pre-norm and the addition to the residual.
    pub streams: Option<StreamMixing>,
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

/// Ops on the residual, which is their [`INPUT`]. Tensor-parallel ranks replicate their parameters, and run them on the
/// tokens of their own residual. A backward pass recomputes their values.
#[derive(Clone, Debug)]
pub struct ResidualOps {
    /// Ops in the order of execution; neither attention nor gated DeltaNet.
    pub ops: Vec<Node>,
    /// Columns of each value.
    pub widths: Vec<usize>,
    pub result: ValueId,
}

/// The connection of a block to several residual streams.
#[derive(Clone, Debug)]
pub struct StreamMixing {
    /// The ops from the streams to the block's input.
    pub read: ResidualOps,
    /// The value of `read` that has the logits of [`StreamFunction::Write`].
    pub write_logits: ValueId,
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

        let input_width = if index == 0 { config.hidden } else { config.residual_width() };
        let prologue = b.residual_ops(input_width, prologue);

        let mut mixer = b.block(names.input_norm, names.attention_norm, |b| {
            match (&config.mixer, config.delta(index).zip(names.delta.as_ref())) {
                (Some(custom), _) => custom.0.describe(b),
                (None, Some((shape, names))) => gated_delta::describe(b, shape, names),
                (None, None) => attention::describe(b),
            }
        });

        let mut mlp = b.block(names.post_norm, names.mlp_norm, |b| {
            let experts = config.experts(index).zip(names.experts.as_ref());
            match (&config.mlp, experts) {
                (Some(custom), _) => custom.0.describe(b),
                (None, Some((routing, names))) => mlp::moe(b, routing, names),
                (None, None) => b.dense_mlp(config.intermediate),
            }
        });

        if let Some(streams) = config.streams {
            mixer.streams = Some(streams::mixing(&mut b, streams, "attn_hyper_connection"));
            mlp.streams = Some(streams::mixing(&mut b, streams, "mlp_hyper_connection"));
        }

        let epilogue = b.residual_ops(config.residual_width(), epilogue);
        Layer {
            params: b.finish(),
            prologue,
            blocks: [mixer, mlp],
            epilogue,
            is_parallel: config.branches == Branches::Parallel,
        }
    }

    /// One unsharded layer of each size that the model has, with the number of such layers.
    pub fn distinct(config: &Config) -> Vec<(Layer, usize)> {
        let mut kinds = BTreeMap::new();
        for index in 0..config.layers {
            let first = || (Layer::of(config, &ModelShard::WHOLE, index), 0);
            let (_, count) = kinds.entry(LayerKind::of(config, index)).or_insert_with(first);
            *count += 1;
        }
        kinds.into_values().collect()
    }

    /// The short names of the linear layers that LoRA can adapt, such as `q_proj`, in the order of the model.
    pub fn adaptable_modules(config: &Config) -> Vec<String> {
        Layer::linear_modules(config, |param| !param.is_frozen)
    }

    /// The short names of the linear layers that no gradient reaches.
    pub fn frozen_modules(config: &Config) -> Vec<String> {
        Layer::linear_modules(config, |param| param.is_frozen)
    }

    fn linear_modules(config: &Config, is_listed: impl Fn(&Param) -> bool) -> Vec<String> {
        let mut names: Vec<String> = vec![];
        let params = Layer::distinct(config).into_iter().flat_map(|(layer, _)| layer.params);
        for part in params.filter(|param| param.role == Role::Linear && is_listed(param)).flat_map(|param| param.parts)
        {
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

    /// All ops in the order of execution, without the blocks' outputs.
    pub fn ops(&self) -> impl Iterator<Item = &Op> {
        self.op_lists().flat_map(|(nodes, _)| nodes).map(|node| &node.op)
    }

    /// All lists of ops in the order of execution, each with the widths of its values.
    pub fn op_lists(&self) -> impl Iterator<Item = (&[Node], &[usize])> {
        let blocks = self.blocks.iter().flat_map(|block| {
            let read = block.streams.iter().map(|streams| streams.read.op_list());
            read.chain([(&block.ops[..], &block.widths[..])])
        });
        [self.prologue.op_list()].into_iter().chain(blocks).chain([self.epilogue.op_list()])
    }
}

impl ResidualOps {
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty()
    }

    fn op_list(&self) -> (&[Node], &[usize]) {
        (&self.ops, &self.widths)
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

/// The properties that decide a layer's size.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LayerKind {
    is_delta: bool,
    is_moe: bool,
    kv_heads: KvHeads,
    reuses_kv: bool,
    /// The layer's index, if it has ops that no other layer has.
    unique_index: Option<usize>,
}

impl LayerKind {
    fn of(config: &Config, index: usize) -> LayerKind {
        let has_end_ops = config.streams.is_some() || config.layer_embeddings.is_some();
        let is_end = index == 0 || index + 1 == config.layers;
        let has_table = config.ngrams.as_ref().is_some_and(|ngrams| ngrams.table_of(index).is_some());
        LayerKind {
            is_delta: config.delta(index).is_some(),
            is_moe: config.experts(index).is_some(),
            kv_heads: config.kv_heads_of(index),
            reuses_kv: config.kv_source(index).is_some(),
            unique_index: ((has_end_ops && is_end) || has_table || config.is_kv_source(index)).then_some(index),
        }
    }
}

fn prologue(b: &mut Builder) -> ValueId {
    let config = b.config;
    let mut residual = INPUT;
    if b.index == 0 {
        if let Some(embeddings) = config.layer_embeddings {
            layer_inputs::compute(b, embeddings, residual);
        }
        if let Some(streams) = config.streams {
            residual = streams::open(b, streams, residual);
        }
    }

    if let Some(ngrams) = &config.ngrams
        && let Some(table) = ngrams.table_of(b.index)
    {
        residual = streams::add_ngrams(b, ngrams, table, residual);
    }
    residual
}

fn epilogue(b: &mut Builder) -> ValueId {
    let config = b.config;
    let mut residual = INPUT;
    if let Some(embeddings) = config.layer_embeddings {
        residual = layer_inputs::add(b, embeddings, residual);
    }
    if let Some(name) = config.family.names.layer_scalar {
        residual = b.frozen(|b| {
            let scalar = b.vector(name, b.replicated(1, Replication::Replicated), Init::Constant(1.0));
            b.function(Function::Scale, &[residual], &[scalar], config.hidden)
        });
    }

    match config.streams {
        Some(streams) if b.index + 1 == config.layers => streams::close(b, streams, residual),
        _ => residual,
    }
}
