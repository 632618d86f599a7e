//! The names and options of the ops that have no kernel.

use super::AttentionConfig;
use crate::Activation;

/// Token-wise ops without a kernel. Each is defined once, on libtorch tensors, in `rlhf-model`'s `ops/function/`:
/// autograd supplies its gradient, and both decoders call it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Function {
    /// RMSNorm of the input's first columns, as many as its weight has.
    RmsNorm {
        eps: f64,
    },
    /// Attention sinks. From attention's output and log-sum-exp, and a sink logit per head: the output of a softmax that has
    /// the sink among its logits.
    AttentionSinks,
    /// gpt-oss's SwiGLU of interleaved gate and up features, (up + 1) · gate · σ(alpha · gate), both clamped to `limit`.
    ClampedSwiGlu {
        alpha: f64,
        limit: f64,
    },
    /// Expands MLA to fused queries, keys and values of `dim` elements each, with the RoPE part first and zeros last. It reads
    /// the queries `[nope, rope]` per head, the keys and values `[nope, value]` per head, and a value that ends in the RoPE key.
    LatentHeads {
        heads: usize,
        nope: usize,
        rope: usize,
        dim: usize,
        is_interleaved: bool,
    },
    /// Keeps the first elements of each head.
    TruncateHeads {
        dim: usize,
        kept: usize,
    },
    /// Multiplies by a parameter of one element.
    Scale,
    Heads(HeadFunction),
    Streams(StreamFunction),
    LayerInputs(LayerInputFunction),
}

/// Functions that prepare the heads of attention or of its [`Indexer`](super::Indexer).
///
/// A *projection* begins with the queries and the keys, and ends with the values, which may be those same keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum HeadFunction {
    /// From a projection: its queries and keys, then its values under an RMSNorm without a weight.
    NormValues { shape: AttentionConfig, eps: f64 },
    /// From a projection and the weight of the keys' norm: the normed keys, then the normed values.
    NormKeysAndValues { shape: AttentionConfig, eps: f64 },
    /// From a projection, normed keys and values, and the weight of the queries' norm: all three, fused.
    PrependQueries { shape: AttentionConfig, eps: f64 },
    /// From the indexer's projection and RoPE's angles: the key, which is the last `dim` columns, then those angles.
    IndexKey { dim: usize },
    /// From the indexer's projection, [`HeadFunction::IndexKey`] unfolded over a block, and the zero-centred weights of
    /// the queries' and the key's norm: the index value.
    IndexValue { block: usize, eps: f64 },
}

/// Functions of a residual that consists of `count` streams.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum StreamFunction {
    /// Copies its input to all streams.
    Repeat { count: usize },
    /// RMSNorm of each stream, with a zero-centred weight for all of them.
    Norm { hidden: usize, eps: f64 },
    /// SiLU(x / count).
    ScaledSilu { count: usize },
    /// From logits and the streams: the mean over the streams of σ(logit) · stream.
    GatedMean { count: usize },
    /// From the streams, a block's output and a logit per stream: stream + 2σ(logit / count) · output.
    Write,
    /// From a value, and a key and a query per stream: σ(±√|key · query / √hidden|) · value for each stream.
    GateValue,
    /// From the streams, a term, an unfolded value and a depthwise kernel: streams + term + SiLU(convolution).
    AddWithConvolution,
}

/// Functions of per-layer embeddings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LayerInputFunction {
    /// From the projected embedding, the table's row and a norm's weight of one layer's `width`:
    /// (RMSNorm(projected / √hidden) + row · √width) / √2.
    Combine { hidden: usize, eps: f64 },
    /// From a gate and a layer's input: activation(gate) · input.
    Gate(Activation),
    /// From the residual, a term and a norm's weight: residual + RMSNorm(term).
    AddNormed { eps: f64 },
}

impl From<HeadFunction> for Function {
    fn from(function: HeadFunction) -> Function {
        Function::Heads(function)
    }
}

impl From<StreamFunction> for Function {
    fn from(function: StreamFunction) -> Function {
        Function::Streams(function)
    }
}

impl From<LayerInputFunction> for Function {
    fn from(function: LayerInputFunction) -> Function {
        Function::LayerInputs(function)
    }
}
