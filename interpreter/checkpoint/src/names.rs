//! What families call their tensors, and how they lie in the file.

/// How a stored matrix or bias relates to the decoder's `[out, in]` or `[out]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// The same.
    Plain,
    /// Stored `[in, out]`.
    Transposed,
    /// Queries, keys and values stored head by head, for as many heads.
    Interleaved(i64),
    /// The taps of a convolution, `[channels, taps]`, stored `[channels, 1, taps]`.
    Taps,
}

impl Form {
    /// The shape in the file of what has this shape in the decoder.
    pub fn shape(self, shape: &[i64]) -> Vec<i64> {
        match (self, shape) {
            (Form::Transposed, &[rows, columns]) => vec![columns, rows],
            (Form::Taps, &[channels, taps]) => vec![channels, 1, taps],
            _ => shape.to_vec(),
        }
    }
}

/// Names of the query, key and value projections.
#[derive(Debug, PartialEq, Eq)]
pub enum QkvNames {
    /// A tensor each.
    Separate([&'static str; 3]),
    /// A tensor each; behind each head's query stands a gate, whose sigmoid multiplies that head's output.
    Gated([&'static str; 3]),
    /// One tensor: queries, then keys, then values.
    Fused(&'static str),
    /// One tensor with each head's query, key and value as neighbours.
    Interleaved(&'static str),
}

/// Names of an MLP's projections.
#[derive(Debug, PartialEq, Eq)]
pub enum MlpNames {
    /// Gate, up and down.
    Gated([&'static str; 3]),
    /// Gate and up as one, and down.
    FusedGated([&'static str; 2]),
    /// Up and down, without a gate.
    Plain([&'static str; 2]),
}

/// Names of a mixture of experts.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpertNames {
    /// The router, `[experts, hidden]`.
    pub router: &'static str,
    /// What comes before an expert's number.
    pub expert: &'static str,
    /// Gate, up and down of an expert.
    pub projections: [&'static str; 3],
    /// What is added to the router's scores to choose experts, `[experts]`. It is no parameter.
    pub choice_bias: Option<&'static str>,
    /// What comes before the projections of the expert that every token goes through.
    pub shared: Option<&'static str>,
    /// `[1, hidden]`; its sigmoid multiplies that expert's output.
    pub shared_gate: Option<&'static str>,
    /// Whether PEFT converts adapters that have a module for each expert, as transformers 4 had for this family.
    pub peft_converts: bool,
}

/// Names of a gated delta layer.
#[derive(Debug, PartialEq, Eq)]
pub struct DeltaNames {
    /// The projections to queries, keys and values; to the output's gate; to the strength of writing; to that of forgetting.
    pub inputs: [&'static str; 4],
    /// The convolution.
    pub taps: &'static str,
    /// The whole name of the logarithms of the rates of forgetting.
    pub log_rate: &'static str,
    /// The whole name of the biases of the strength of forgetting.
    pub bias: &'static str,
    /// The norm of each head's output.
    pub norm: &'static str,
    /// The output projection.
    pub out: &'static str,
}

/// Where checkpoints have layers that predict further ahead, which are not computed.
#[derive(Debug, PartialEq, Eq)]
pub enum Ahead {
    /// Nowhere.
    Nowhere,
    /// Under names that begin so.
    Under(&'static str),
    /// As so many more layers as this key of `config.json` says, by default one.
    Behind(&'static str),
}

/// Tensor names. Those of a layer follow `layer` and the layer's number.
#[derive(Debug, PartialEq, Eq)]
pub struct Names {
    /// What every name of the body begins with; some checkpoints leave it out.
    pub body: &'static str,
    /// Token embedding, `[vocabulary, hidden]`.
    pub embed: &'static str,
    /// Learned positions, `[positions, hidden]`.
    pub positions: Option<&'static str>,
    /// Last norm, `[hidden]`.
    pub norm: &'static str,
    /// Language model head, `[vocabulary, hidden]`; absent where it is tied to the embedding.
    pub head: &'static str,
    /// What comes before a layer's number.
    pub layer: &'static str,
    /// Norm before attention.
    pub input_norm: Option<&'static str>,
    /// Query, key and value projections.
    pub qkv: QkvNames,
    /// Norms of queries and of keys.
    pub qk_norm: Option<[&'static str; 2]>,
    /// Output projection of attention.
    pub o: &'static str,
    /// The gated delta layer that some layers have in the place of attention.
    pub delta: Option<DeltaNames>,
    /// Norm of attention's output.
    pub attention_norm: Option<&'static str>,
    /// Norm before the MLP.
    pub post_norm: Option<&'static str>,
    /// The MLP.
    pub mlp: MlpNames,
    /// The mixture of experts that some layers have in its place.
    pub experts: Option<ExpertNames>,
    /// Norm of the MLP's output.
    pub mlp_norm: Option<&'static str>,
    /// How matrices of a layer are stored.
    pub matrices: Form,
    /// Stored by some checkpoints and not a parameter.
    pub ignored: &'static [&'static str],
    /// Layers that are stored and not computed.
    pub ahead: Ahead,
}

const LLAMA: Names = Names {
    body: "model.",
    embed: "model.embed_tokens",
    positions: None,
    norm: "model.norm",
    head: "lm_head",
    layer: "model.layers.",
    input_norm: Some("input_layernorm"),
    qkv: QkvNames::Separate(["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"]),
    qk_norm: None,
    o: "self_attn.o_proj",
    delta: None,
    attention_norm: None,
    post_norm: Some("post_attention_layernorm"),
    mlp: MlpNames::Gated(["mlp.gate_proj", "mlp.up_proj", "mlp.down_proj"]),
    experts: None,
    mlp_norm: None,
    matrices: Form::Plain,
    ignored: &["rotary_emb.inv_freq"],
    ahead: Ahead::Nowhere,
};

const QWEN3: Names = Names {
    qk_norm: Some(["self_attn.q_norm", "self_attn.k_norm"]),
    ..LLAMA
};

pub(crate) static LLAMA_NAMES: Names = LLAMA;

pub(crate) static QWEN3_NAMES: Names = QWEN3;

const GEMMA2: Names = Names {
    attention_norm: Some("post_attention_layernorm"),
    post_norm: Some("pre_feedforward_layernorm"),
    mlp_norm: Some("post_feedforward_layernorm"),
    ..LLAMA
};

pub(crate) static GEMMA2_NAMES: Names = GEMMA2;

pub(crate) static GEMMA3_NAMES: Names = Names {
    qk_norm: QWEN3.qk_norm,
    ..GEMMA2
};

pub(crate) static PHI3_NAMES: Names = Names {
    qkv: QkvNames::Fused("self_attn.qkv_proj"),
    mlp: MlpNames::FusedGated(["mlp.gate_up_proj", "mlp.down_proj"]),
    ..LLAMA
};

pub(crate) static GRANITE4_NAMES: Names = Names {
    mlp: MlpNames::FusedGated(["shared_mlp.input_linear", "shared_mlp.output_linear"]),
    ..LLAMA
};

pub(crate) static GPT2_NAMES: Names = Names {
    body: "transformer.",
    embed: "transformer.wte",
    positions: Some("transformer.wpe"),
    norm: "transformer.ln_f",
    layer: "transformer.h.",
    input_norm: Some("ln_1"),
    qkv: QkvNames::Fused("attn.c_attn"),
    o: "attn.c_proj",
    post_norm: Some("ln_2"),
    mlp: MlpNames::Plain(["mlp.c_fc", "mlp.c_proj"]),
    matrices: Form::Transposed,
    ignored: &[".attn.bias", ".attn.masked_bias"],
    ..LLAMA
};

pub(crate) static GPT_NEOX_NAMES: Names = Names {
    body: "gpt_neox.",
    embed: "gpt_neox.embed_in",
    norm: "gpt_neox.final_layer_norm",
    head: "embed_out",
    layer: "gpt_neox.layers.",
    qkv: QkvNames::Interleaved("attention.query_key_value"),
    o: "attention.dense",
    mlp: MlpNames::Plain(["mlp.dense_h_to_4h", "mlp.dense_4h_to_h"]),
    ignored: &[
        ".attention.bias",
        ".attention.masked_bias",
        "rotary_emb.inv_freq",
    ],
    ..LLAMA
};

pub(crate) static MIXTRAL_NAMES: Names = Names {
    experts: Some(ExpertNames {
        router: "block_sparse_moe.gate",
        expert: "block_sparse_moe.experts.",
        projections: ["w1", "w3", "w2"],
        ..QWEN_EXPERTS
    }),
    ..LLAMA
};

const QWEN_EXPERTS: ExpertNames = ExpertNames {
    router: "mlp.gate",
    expert: "mlp.experts.",
    projections: ["gate_proj", "up_proj", "down_proj"],
    choice_bias: None,
    shared: None,
    shared_gate: None,
    peft_converts: true,
};

pub(crate) static QWEN3_MOE_NAMES: Names = Names {
    experts: Some(QWEN_EXPERTS),
    ..QWEN3
};

pub(crate) static QWEN3_5_NAMES: Names = Names {
    qkv: QkvNames::Gated(["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"]),
    delta: Some(DeltaNames {
        inputs: [
            "linear_attn.in_proj_qkv",
            "linear_attn.in_proj_z",
            "linear_attn.in_proj_b",
            "linear_attn.in_proj_a",
        ],
        taps: "linear_attn.conv1d",
        log_rate: "linear_attn.A_log",
        bias: "linear_attn.dt_bias",
        norm: "linear_attn.norm",
        out: "linear_attn.out_proj",
    }),
    experts: Some(ExpertNames {
        shared: Some("mlp.shared_expert."),
        shared_gate: Some("mlp.shared_expert_gate"),
        peft_converts: false,
        ..QWEN_EXPERTS
    }),
    ahead: Ahead::Under("mtp."),
    ..QWEN3
};

pub(crate) static GLM4_MOE_NAMES: Names = Names {
    experts: Some(ExpertNames {
        choice_bias: Some("mlp.gate.e_score_correction_bias"),
        shared: Some("mlp.shared_experts."),
        ..QWEN_EXPERTS
    }),
    ahead: Ahead::Behind("num_nextn_predict_layers"),
    ..QWEN3
};

pub(crate) static OLMO_NAMES: Names = Names {
    input_norm: None,
    post_norm: None,
    qk_norm: QWEN3.qk_norm,
    ..GEMMA2
};
