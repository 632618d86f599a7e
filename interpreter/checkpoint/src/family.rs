//! What a family of checkpoints is: its options with their names and defaults, and what its tensors are
//! called. The families themselves are in [`families`](crate::families).

use crate::fields::Fields;
use crate::names::Names;
use crate::{Activation, Config, NormKind, Result};

/// Whether a projection has a bias.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bias {
    /// Never.
    Never,
    /// Always.
    Always,
    /// As this boolean of `config.json` says; the second is what holds where it says nothing.
    Config(&'static str, Otherwise),
}

/// What a boolean option is where `config.json` does not have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Otherwise {
    /// As if it were `true`.
    Yes,
    /// As if it were `false`.
    No,
}

/// Which layers attend within `sliding_window` only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Windows {
    /// None; `sliding_window` means nothing.
    Never,
    /// All, where `sliding_window` is a number.
    All,
    /// All, where `use_sliding_window` is true.
    AllIfUsed,
    /// Those from `max_window_layers` on, where `use_sliding_window` is true; or as `layer_types` says.
    FromLayer,
    /// Every second, beginning with the first; or as `layer_types` says.
    Alternating,
    /// All but every `sliding_window_pattern`-th, by default every this many; or as `layer_types` says.
    AllButEvery(usize),
    /// Those without rotary positions, where `use_sliding_window` is true; or as `layer_types` says.
    Unturned,
}

/// How a token's position enters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Encoding {
    /// Queries and keys are turned whole.
    Rotary,
    /// Of each query and key a fraction is turned: `partial_rotary_factor`, or the field of the older
    /// configurations named here, or this fraction.
    PartRotary(&'static str, f64),
    /// Turned whole; in layers with a sliding window by options of their own, whose base is this by default.
    RotaryByWindow(f64),
    /// Turned whole where `no_rope_layers` has a 1; by default in all layers but every this many.
    RotaryButEvery(usize),
    /// Rotary where `position_embedding_type` is `rope`; otherwise there are no positions.
    RotaryIfNamed,
    /// A learned vector a position is added to the embedding.
    Learned,
}

/// How the scaling of rotary positions is described.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scaling {
    /// By the word that it has in transformers.
    Named,
    /// `longrope` is the only one: `su` and `yarn` are its earlier names. The positions of pre-training
    /// stand outside of its options; where `config.json` does not say them they are this many.
    LongRope(usize),
    /// By its word; beyond the positions of pre-training queries grow as well, so sequences end there.
    GrowingQueries,
}

/// What the two branches of a layer read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Residual {
    /// The MLP reads what attention has added to.
    Sequential,
    /// As `use_parallel_residual` says, by default both read the layer's input.
    Config,
}

/// What the embedding is multiplied by.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EmbedScale {
    /// Nothing.
    One,
    /// The root of the residual stream's width.
    RootHidden,
}

/// The product before the softmax of attention is multiplied by this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueryScale {
    /// One over the root of the head's width.
    Width,
    /// One over the root of `query_pre_attn_scalar`.
    Config,
    /// One over the root of the head's width, or 1 where `scale_attn_weights` is false.
    Optional,
}

/// A size in `config.json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// What it is called: the first of these that is there.
    pub names: &'static [&'static str],
    /// What it is where `config.json` does not say.
    pub default: usize,
}

/// Width of the MLP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Width {
    /// A size of its own.
    Own(Size),
    /// What this key says, by default four times the residual stream's.
    FourTimes(&'static str),
}

/// How attention is divided among heads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Heads {
    /// Each query has a key and a value of its own, and together the heads are as wide as the residual
    /// stream.
    Even,
    /// `num_key_value_heads` and `head_dim` may say otherwise.
    Grouped {
        /// Key and value heads where `config.json` has no such key; else as many as query heads.
        shared: Option<usize>,
        /// Width of a head where `config.json` has none; else the residual stream's over the heads.
        width: Option<usize>,
    },
}

/// Sizes in `config.json`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// Rows of the embedding and of the head.
    pub vocab: Size,
    /// Width of the residual stream.
    pub hidden: Size,
    /// Width of the MLP.
    pub intermediate: Width,
    /// Layers.
    pub layers: Size,
    /// Query heads.
    pub heads: Size,
    /// Longest sequence.
    pub positions: Size,
}

/// Routing of a mixture of experts: names in `config.json` and what holds where it says nothing.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ExpertFields {
    /// Number of experts.
    pub experts: Size,
    /// Experts that a token goes through: `num_experts_per_tok`.
    pub chosen: usize,
    /// Width of an expert; none where it is that of the MLP.
    pub width: Option<Size>,
    /// Whether the chosen probabilities are made to sum to 1.
    pub normalised: Bias,
    /// How experts are chosen.
    pub router: Router,
    /// The expert that every token goes through.
    pub shared: SharedExpert,
}

/// How a router's logits become scores.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Router {
    /// By a softmax.
    Softmax,
    /// By sigmoids, with group-limited routing as in DeepSeek-V3.
    Sigmoid(SigmoidRouter),
}

/// Defaults of `n_group`, `topk_group`, `routed_scaling_factor` and `first_k_dense_replace`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SigmoidRouter {
    pub groups: usize,
    pub kept: usize,
    pub factor: f64,
    pub dense_layers: usize,
}

/// The width of the expert that every token goes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SharedExpert {
    /// There is none.
    Absent,
    /// A size of its own.
    Wide(Size),
    /// That of so many other experts.
    Count(Size),
}

/// What norms of queries and keys go over, where the family has names for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QkNorm {
    /// Each head by itself.
    Head,
    /// All heads at once.
    Whole,
}

/// A family of checkpoints: one entry of the table.
#[derive(Debug)]
pub struct Family {
    /// The name in `architectures` of `config.json`.
    pub architecture: &'static str,
    /// The family's `model_type`.
    pub model_type: &'static str,
    /// Its sizes.
    pub sizes: Sizes,
    /// Its heads.
    pub heads: Heads,
    /// Biases of the query, key and value projections.
    pub qkv_bias: Bias,
    /// Bias of the attention's output projection.
    pub o_bias: Bias,
    /// Biases of the projections of the MLP.
    pub mlp_bias: Bias,
    /// Layers with a sliding window.
    pub windows: Windows,
    /// Tokens within the window where `config.json` has no `sliding_window`.
    pub window: Option<usize>,
    /// Which norm.
    pub norm: NormKind,
    /// Whether queries and keys have the norms that [`Names`] has names for, and what those go over.
    pub qk_norm: (Bias, QkNorm),
    /// Field of the norms' ε, and what it is where `config.json` has none.
    pub eps: (&'static str, f64),
    /// Added to the weights of norms.
    pub norm_offset: f64,
    /// How positions enter.
    pub encoding: Encoding,
    /// Base of rotary wavelengths where `config.json` has none.
    pub theta: f64,
    /// How rotary positions are scaled.
    pub scaling: Scaling,
    /// What the branches of a layer read.
    pub residual: Residual,
    /// What the embedding is multiplied by.
    pub embed_scale: EmbedScale,
    /// What attention's products are multiplied by.
    pub query_scale: QueryScale,
    /// Field of the bound c of attention's products x, c · tanh(x / c), and its default.
    pub attention_cap: Option<(&'static str, Option<f64>)>,
    /// The same of logits.
    pub logit_cap: Option<(&'static str, Option<f64>)>,
    /// The field that names the activation.
    pub activation_field: &'static str,
    /// The activation where `config.json` names none.
    pub activation: Activation,
    /// What the word `gelu` means.
    pub gelu: Activation,
    /// Whether the head is the embedding where `config.json` does not say.
    pub tied: Otherwise,
    /// A mixture of experts in place of the MLP.
    pub experts: Option<ExpertFields>,
    /// Default of `rope_parameters`, as JSON.
    pub rope_parameters: &'static str,
    /// Reads the options that the other fields do not describe. It may give the model its own token mixer or MLP.
    pub(crate) extend: fn(&mut Config, &Fields) -> Result<()>,
    /// Options that change the mathematics in a way that is not written: absent, null, false or 0.
    pub off: &'static [&'static str],
    /// What the tensors are called.
    pub names: &'static Names,
}

impl PartialEq for Family {
    fn eq(&self, other: &Family) -> bool {
        self.model_type == other.model_type
    }
}
