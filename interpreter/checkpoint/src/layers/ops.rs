//! The ops of a layer. They are as coarse as the fused kernels that compute them, and their sizes are those of one rank.

use std::ops::Range;

use super::{Function, ParamId, ValueId};
use crate::config::delta::Delta;
use crate::config::routing::RouterRule;
use crate::config::{Gate, Indexer, Norm};

/// An op inside a residual block, or on the residual.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a layer has only a few ops, and they are built once")]
pub enum Op {
    /// A column-parallel or replicated linear layer.
    Linear(LinearOp),
    /// Causal attention. Its state per sequence is the KV cache.
    Attention(AttentionOp),
    /// Gated DeltaNet. Its state per sequence is a matrix per head.
    GatedDelta(DeltaOp),
    /// A function of each token's values and of these vector parameters.
    Function(Function, Vec<ParamId>),
    /// A value from the host.
    Input(PassInput),
    /// A value at the last few tokens. Its state per sequence is that value at those tokens.
    Unfold(UnfoldOp),
    /// The identity, which also keeps its input for later layers.
    Share(SharedValue),
    /// Some columns of what an earlier layer has shared.
    ReadShared { value: SharedValue, first_column: usize },
}

/// The last op of a residual block, which is row-parallel.
#[derive(Clone, Debug)]
pub enum Output {
    /// An output projection.
    Linear(LinearOp),
    /// A dense MLP.
    Mlp(MlpOp),
    /// An MoE, which reads the block's input.
    Moe(Box<MoeOp>),
}

/// A value that the host supplies for each token of a pass. It has no gradient.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum PassInput {
    /// The token's rows of one of [`Config::frozen_tables`](crate::Config::frozen_tables). Only ops on the residual read it.
    TableRows(usize),
    /// The cosines, then the sines, of one of [`Config::ropes`](crate::Config::ropes). Only ops in a block read it.
    RopeAngles(usize),
}

/// A value that one layer computes and later layers read. They must all be on one pipeline stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SharedValue {
    /// A layer's keys before RoPE, then its values.
    KeysAndValues { layer: usize },
    /// The per-layer inputs of all layers.
    LayerInputs,
}

/// Concatenates a value at `count` tokens that are `stride` apart, the oldest first and the token itself last. Before
/// the sequence's start the value is zeros.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct UnfoldOp {
    pub count: usize,
    pub stride: usize,
}

/// `x Wᵀ + b`. The weights and biases of experts are stacked along their rows.
#[derive(Clone, Copy, Debug)]
pub struct LinearOp {
    /// `[outputs, inputs]`.
    pub weight: ParamId,
    /// `[outputs]`.
    pub bias: Option<ParamId>,
    /// Output features; of one expert where several are stacked.
    pub outputs: usize,
    /// Whether this rank's partial output includes the bias. Of ranks whose outputs are summed, only one does.
    pub owns_bias: bool,
}

/// RMSNorm or LayerNorm.
#[derive(Clone, Copy, Debug)]
pub struct NormOp {
    pub rule: Norm,
    /// Columns that are normalised together.
    pub width: usize,
    pub weight: ParamId,
    pub bias: Option<ParamId>,
}

/// Grouped-query attention over fused queries, keys and values: QK norm, RoPE, softmax, output gate.
///
/// It overwrites its input, which no other op may read.
#[derive(Clone, Copy, Debug)]
pub struct AttentionOp {
    pub shape: AttentionConfig,
    /// Index into [`Config::ropes`](crate::Config::ropes). RoPE rotates the first elements of each head.
    pub rope: Option<usize>,
    /// Norms of queries and of keys: per head, or over all heads at once.
    pub qk_norm: Option<[NormOp; 2]>,
    /// Whether each head's query is followed by a gate, whose sigmoid multiplies that head's output.
    pub is_gated: bool,
    /// A second output: the log-sum-exp of each head's scores, f32 at least, `[tokens, heads]`. Its gradient must vanish
    /// wherever that of the head's output does, as when it rescales the output.
    pub lse: Option<ValueId>,
    /// The latents from which its keys and values were expanded, if the KV cache holds those in their place.
    pub latent: Option<LatentOp>,
    /// The indexer that selects the keys. The op's second input is then the index value.
    pub indexer: Option<Indexer>,
    /// The earlier layer that has the same keys and values, and so the same part of the KV cache.
    pub kv_source: Option<usize>,
}

/// Multi-head latent attention (MLA) in the absorbed form, which decoding uses (DeepSeek-V2, arXiv:2405.04434, section 2.1).
///
/// The keys' up projection is applied to the queries, and that of the values to the output. In between is attention with one KV
/// head, whose key and value are both the RoPE key followed by the latent.
#[derive(Clone, Copy, Debug)]
pub struct LatentOp {
    /// Queries, `[nope, rope]` per head.
    pub queries: ValueId,
    /// A value that ends in the RoPE key.
    pub rope_key: ValueId,
    /// The normed latent, `[rank]`.
    pub latent: ValueId,
    /// The up projection of the latent to `[nope, value]` per head.
    pub up: LinearOp,
    pub rank: usize,
    pub nope: usize,
    pub rope: usize,
    pub value: usize,
    /// Whether RoPE rotates adjacent elements, instead of the two halves.
    pub is_interleaved: bool,
}

/// Heads and score options of attention. Layers that agree in these share one plan of a batch.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AttentionConfig {
    pub heads: usize,
    pub kv_heads: usize,
    /// Width of a head.
    pub dim: usize,
    /// Factor of `q · k`.
    pub scale: f64,
    /// Soft cap c of the scaled scores x, which become c · tanh(x / c).
    pub cap: Option<f64>,
    /// Sliding window: the keys that a query sees at most, its own included.
    pub window: Option<usize>,
}

/// Gated DeltaNet between its projections: short convolution, delta rule, gated RMSNorm.
#[derive(Clone, Copy, Debug)]
pub struct DeltaOp {
    pub shape: Delta,
    /// The convolution's taps, `A_log`, `dt_bias` and the norm's weight.
    pub params: [ParamId; 4],
}

/// `down(activation(up(x)))`; with a gated activation, such as SwiGLU, `up` is the fused gate and up projection.
#[derive(Clone, Copy, Debug)]
pub struct MlpOp {
    pub up: LinearOp,
    pub activation: ActivationOp,
    /// Input features of `down`.
    pub width: usize,
    pub down: LinearOp,
}

/// The activation of an MLP.
#[derive(Clone, Copy, Debug)]
pub enum ActivationOp {
    /// An activation that the kernels fuse.
    Fused(Gate),
    /// An activation without a kernel or parameters.
    Function(Function),
}

/// A mixture of experts (MoE) with top-k routing.
#[derive(Clone, Debug)]
pub struct MoeOp {
    /// The index among the MoE layers of the whole model.
    pub layer: usize,
    pub router: RouterRule,
    /// Router logits, replicated.
    pub logits: LinearOp,
    /// Added to the scores for top-k selection only; empty for zeros.
    pub selection_bias: Vec<f32>,
    /// Experts of which this rank holds a shard.
    pub local: Range<usize>,
    /// The local experts, stacked.
    pub experts: MlpOp,
    /// The shared expert, and the linear layer whose sigmoid gates its output.
    pub shared: Option<(MlpOp, Option<LinearOp>)>,
}

impl UnfoldOp {
    /// The distance from a token to the oldest one that it reads.
    pub fn reach(self) -> usize {
        (self.count - 1) * self.stride
    }
}

impl AttentionOp {
    /// The op over the KV cache in decoding: the absorbed form of MLA, and otherwise the op itself.
    pub fn cached(&self) -> AttentionOp {
        let Some(latent) = self.latent else {
            return *self;
        };
        // The tensor-core kernels take multiples of 8.
        let dim = (latent.rope + latent.rank).next_multiple_of(8);
        AttentionOp { shape: AttentionConfig { kv_heads: 1, dim, ..self.shape }, ..*self }
    }

    /// Whether its QK norms go over all heads at once, as in OLMo 2. Tensor parallelism cannot shard those.
    pub fn norms_all_heads(&self) -> bool {
        self.qk_norm.is_some_and(|[q, _]| q.width != self.shape.dim)
    }
}

impl AttentionConfig {
    /// Columns of all queries, and of the output.
    pub fn queries(&self) -> usize {
        self.heads * self.dim
    }

    /// Columns of all keys, and of all values.
    pub fn keys(&self) -> usize {
        self.kv_heads * self.dim
    }

    /// Columns of fused queries, keys and values.
    pub fn qkv(&self) -> usize {
        self.queries() + 2 * self.keys()
    }
}
