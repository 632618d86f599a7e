//! The schema of a model family: configuration keys, defaults and tensor names. The table is in
//! [`families`](crate::families).

use crate::fields::Fields;
pub use crate::fields::{Flag, Size};
use crate::names::Names;
use crate::{Activation, Config, NormKind, Result};

/// The layers with sliding-window attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Windows {
    /// None; `sliding_window` is ignored.
    Never,
    /// All, if `sliding_window` is a number.
    All,
    /// All, if `use_sliding_window` is true.
    AllIfUsed,
    /// Layers from `max_window_layers` on, if `use_sliding_window` is true; `layer_types` overrides.
    FromLayer,
    /// Every second layer, starting with the first; `layer_types` overrides.
    Alternating,
    /// All but every `sliding_window_pattern`-th, with this default; `layer_types` overrides.
    AllButEvery(usize),
    /// The NoPE layers, which have no RoPE, if `use_sliding_window` is true; `layer_types` overrides.
    NoRope,
}

/// A family's position embedding.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Encoding {
    /// RoPE on the whole head.
    Rotary,
    /// RoPE on a fraction of the head: `partial_rotary_factor`, else this legacy key, else this default.
    PartialRotary(&'static str, f64),
    /// RoPE with separate options for sliding-window layers, whose theta has this default.
    RotaryByWindow(f64),
    /// RoPE in layers with a 1 in `no_rope_layers`; by default every n-th layer is NoPE.
    RotaryButEvery(usize),
    /// RoPE if `position_embedding_type` is `rope`, else NoPE.
    RotaryIfNamed,
    /// Learned absolute positions, added to the token embedding.
    Learned,
}

/// A family's convention for `rope_scaling`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scaling {
    /// transformers' standard `rope_type`s.
    Named,
    /// Only `longrope`, formerly `su` or `yarn`. `original_max_position_embeddings` is a top-level key, with this
    /// default.
    LongRope(usize),
    /// Standard types. Beyond the original context length queries are scaled too (Llama 4), so sequences end there.
    ScaledQueries,
}

/// The arrangement of attention and MLP on the residual.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Residual {
    /// The MLP follows attention.
    Sequential,
    /// Set by `use_parallel_residual`; parallel by default.
    Config,
}

/// The multiplier of token embeddings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EmbedScale {
    /// No scaling.
    One,
    /// √hidden.
    SqrtHidden,
}

/// The softmax scale of attention scores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryScale {
    /// 1 / √head_dim.
    HeadDim,
    /// 1 / √`query_pre_attn_scalar`.
    Config,
    /// 1 / √head_dim, or 1 if `scale_attn_weights` is false.
    Optional,
    /// No scaling.
    One,
}

/// Intermediate size of the MLP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Width {
    /// A size with a fixed default.
    Own(Size),
    /// The value of this key, by default 4 · hidden.
    FourTimes(&'static str),
}

/// The layout of attention heads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heads {
    /// Multi-head attention (MHA): one KV head per query head, and head_dim = hidden / heads.
    MultiHead,
    /// Grouped-query attention (GQA), by `num_key_value_heads` and `head_dim`.
    Grouped {
        /// Default of `num_key_value_heads`; `None` for the number of query heads.
        kv_heads: Option<usize>,
        /// Default of `head_dim`; `None` for hidden / heads.
        head_dim: Option<usize>,
    },
}

/// Sizes in `config.json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Vocabulary size.
    pub vocab: Size,
    /// Hidden size.
    pub hidden: Size,
    /// Intermediate size of the MLP.
    pub intermediate: Width,
    /// Decoder layers.
    pub layers: Size,
    /// Query heads.
    pub heads: Size,
    /// Maximum sequence length.
    pub positions: Size,
}

/// The MoE keys of `config.json`, with their defaults.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ExpertFields {
    /// Number of routed experts.
    pub experts: Size,
    /// Default of `num_experts_per_tok`.
    pub top_k: usize,
    /// Intermediate size of an expert; `None` if it is the dense MLP's.
    pub width: Option<Size>,
    /// Whether the top-k weights are renormalised to sum to 1.
    pub normalised: Flag,
    /// The router's scoring function.
    pub router: Router,
    /// The shared expert.
    pub shared: SharedExpert,
}

/// The scoring function of a family's router.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Router {
    /// Softmax over all experts.
    Softmax,
    /// Sigmoid, with group-limited routing as in DeepSeek-V3.
    Sigmoid(SigmoidRouter),
}

/// Defaults of `n_group`, `topk_group`, `routed_scaling_factor` and `first_k_dense_replace`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SigmoidRouter {
    pub groups: usize,
    pub top_groups: usize,
    pub factor: f64,
    pub dense_layers: usize,
}

/// Intermediate size of the shared expert, which processes every token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedExpert {
    /// No shared expert.
    Absent,
    /// An explicit size.
    Wide(Size),
    /// A multiple of a routed expert's size.
    Count(Size),
}

/// The scope of QK-norm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QkNorm {
    /// Per head.
    Head,
    /// Across all heads.
    Whole,
}

/// A model family: one entry of the table.
#[derive(Debug)]
pub struct Family {
    /// The name in `architectures` of `config.json`.
    pub architecture: &'static str,
    /// The family's `model_type`.
    pub model_type: &'static str,
    /// Keys and defaults of the sizes.
    pub sizes: Sizes,
    /// MHA or GQA.
    pub heads: Heads,
    /// Biases of the query, key and value projections.
    pub qkv_bias: Flag,
    /// Bias of the attention's output projection.
    pub o_bias: Flag,
    /// Biases of the projections of the MLP.
    pub mlp_bias: Flag,
    /// Layers with a sliding window.
    pub windows: Windows,
    /// Default of `sliding_window`, in tokens.
    pub window: Option<usize>,
    /// RMSNorm or LayerNorm.
    pub norm: NormKind,
    /// Whether the QK-norm listed in [`Names`] is used, and its scope.
    pub qk_norm: (Flag, QkNorm),
    /// Key and default of the norms' ε.
    pub eps: (&'static str, f64),
    /// Offset added to norm weights.
    pub norm_offset: f64,
    /// The position embedding.
    pub encoding: Encoding,
    /// Default of `rope_theta`.
    pub theta: f64,
    /// The convention for `rope_scaling`.
    pub scaling: Scaling,
    /// Sequential or parallel attention and MLP.
    pub residual: Residual,
    /// Multiplier of token embeddings.
    pub embed_scale: EmbedScale,
    /// Softmax scale of attention scores.
    pub query_scale: QueryScale,
    /// Key and default of the soft cap c of attention scores: c · tanh(x / c).
    pub attention_cap: Option<(&'static str, Option<f64>)>,
    /// Key and default of the soft cap of the final logits.
    pub logit_cap: Option<(&'static str, Option<f64>)>,
    /// Key of the activation.
    pub activation_field: &'static str,
    /// The default activation.
    pub activation: Activation,
    /// The variant that `gelu` denotes.
    pub gelu: Activation,
    /// Default of `tie_word_embeddings`.
    pub tied: bool,
    /// The MoE that replaces the MLP.
    pub experts: Option<ExpertFields>,
    /// Default of `rope_parameters`, as JSON.
    pub rope_parameters: &'static str,
    /// Reads the options that the other fields do not describe. It may give the model its own token mixer or MLP.
    pub(crate) extend: fn(&mut Config, &Fields) -> Result<()>,
    /// Unimplemented options that would change the computation. They must be absent, null, false or 0.
    pub unsupported: &'static [&'static str],
    /// Tensor names.
    pub names: &'static Names,
}

impl PartialEq for Family {
    fn eq(&self, other: &Family) -> bool {
        self.model_type == other.model_type
    }
}
