//! Each family's tensor names and storage layouts.

/// The stored layout of a weight or bias, relative to the decoder's `[out, in]` or `[out]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Stored as is.
    Plain,
    /// Stored `[in, out]`.
    Transposed,
    /// Fused QKV interleaved by head, for this many heads.
    Interleaved(i64),
    /// A depthwise conv1d weight, `[channels, taps]`, stored `[channels, 1, taps]`.
    Conv1d,
}

impl Form {
    /// Maps a shape in the decoder to the stored shape.
    pub fn shape(self, shape: &[i64]) -> Vec<i64> {
        match (self, shape) {
            (Form::Transposed, &[rows, columns]) => vec![columns, rows],
            (Form::Conv1d, &[channels, taps]) => vec![channels, 1, taps],
            _ => shape.to_vec(),
        }
    }
}

/// Names of the query, key and value projections.
#[derive(Debug, PartialEq, Eq)]
pub enum QkvNames {
    /// Three tensors.
    Separate([&'static str; 3]),
    /// Three tensors; each head's query is followed by an output gate, whose sigmoid multiplies that head's output.
    Gated([&'static str; 3]),
    /// One tensor: queries, then keys, then values.
    Fused(&'static str),
    /// One tensor: query, key and value of each head in turn.
    Interleaved(&'static str),
}

/// Names of an MLP's projections.
#[derive(Debug, PartialEq, Eq)]
pub enum MlpNames {
    /// Gate, up and down.
    Gated([&'static str; 3]),
    /// Fused gate and up, and down.
    FusedGated([&'static str; 2]),
    /// Up and down, without a gate.
    Plain([&'static str; 2]),
}

/// Tensor names of an MoE.
#[derive(Debug, PartialEq, Eq)]
pub struct ExpertNames {
    /// The router, `[experts, hidden]`.
    pub router: &'static str,
    /// Prefix before the expert index.
    pub expert: &'static str,
    /// Gate, up and down of an expert.
    pub projections: [&'static str; 3],
    /// Bias added to the router's scores for top-k selection, `[experts]`. A buffer, not a parameter.
    pub selection_bias: Option<&'static str>,
    /// Prefix of the shared expert's projections.
    pub shared: Option<&'static str>,
    /// The shared expert's gate, `[1, hidden]`; its sigmoid multiplies the output.
    pub shared_gate: Option<&'static str>,
    /// Whether PEFT converts adapters with one module per expert, this family's layout in transformers 4.
    pub peft_converts: bool,
}

/// The parameters of stacked experts in transformers 5, each with the indices of the
/// [`ExpertNames::projections`] it holds.
pub const STACKED: [(&str, &[usize]); 2] = [("gate_up_proj", &[0, 1]), ("down_proj", &[2])];

/// Tensor names of a gated DeltaNet layer.
#[derive(Debug, PartialEq, Eq)]
pub struct DeltaNames {
    /// Input projections: to QKV, the output gate z, the write strength b and the decay a.
    pub inputs: [&'static str; 4],
    /// The causal convolution.
    pub conv1d: &'static str,
    /// Full name of the log decay rates.
    pub a_log: &'static str,
    /// Full name of the decay's bias.
    pub dt_bias: &'static str,
    /// The norm of each head's output.
    pub norm: &'static str,
    /// The output projection.
    pub out: &'static str,
    /// The name of the other layers in `layer_types`.
    pub attention_type: &'static str,
}

/// The location of multi-token prediction (MTP) layers in a checkpoint. They are not run.
#[derive(Debug, PartialEq, Eq)]
pub enum MtpLayers {
    /// No MTP layers.
    Absent,
    /// Under this name prefix.
    Prefix(&'static str),
    /// After the last decoder layer; this key of `config.json` gives their number, by default 1.
    Appended(&'static str),
}

/// Tensor names. A layer's names follow the prefix `layer` and the layer index.
#[derive(Debug, PartialEq, Eq)]
pub struct Names {
    /// Prefix of the backbone's names; some checkpoints omit it.
    pub body: &'static str,
    /// Token embedding, `[vocabulary, hidden]`.
    pub embed: &'static str,
    /// Learned position embedding, `[positions, hidden]`.
    pub positions: Option<&'static str>,
    /// Final norm, `[hidden]`.
    pub norm: Option<&'static str>,
    /// LM head, `[vocabulary, hidden]`; not stored if it is tied to the embedding.
    pub head: &'static str,
    /// Prefix before the layer index.
    pub layer: &'static str,
    /// Norm before attention.
    pub input_norm: Option<&'static str>,
    /// Query, key and value projections.
    pub qkv: QkvNames,
    /// Norms of queries and of keys.
    pub qk_norm: Option<[&'static str; 2]>,
    /// Output projection of attention.
    pub o: &'static str,
    /// The gated DeltaNet that replaces attention in some layers.
    pub delta: Option<DeltaNames>,
    /// Norm of attention's output.
    pub attention_norm: Option<&'static str>,
    /// Norm before the MLP.
    pub post_norm: Option<&'static str>,
    /// The MLP.
    pub mlp: MlpNames,
    /// The MoE that replaces the MLP in some layers.
    pub experts: Option<ExpertNames>,
    /// Norm of the MLP's output.
    pub mlp_norm: Option<&'static str>,
    /// Full name of a buffer that multiplies the layer's output, `[1]`.
    pub layer_scalar: Option<&'static str>,
    /// Stored layout of a layer's matrices.
    pub matrices: Form,
    /// Buffers that some checkpoints store; they are not loaded.
    pub ignored: &'static [&'static str],
    /// MTP layers, which are stored but not run.
    pub mtp: MtpLayers,
}

const LLAMA: Names = Names {
    body: "model.",
    embed: "model.embed_tokens",
    positions: None,
    norm: Some("model.norm"),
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
    layer_scalar: None,
    matrices: Form::Plain,
    ignored: &["rotary_emb.inv_freq"],
    mtp: MtpLayers::Absent,
};

const QWEN3: Names = Names { qk_norm: Some(["self_attn.q_norm", "self_attn.k_norm"]), ..LLAMA };

pub(crate) static LLAMA_NAMES: Names = LLAMA;

pub(crate) static QWEN3_NAMES: Names = QWEN3;

const GEMMA2: Names = Names {
    attention_norm: Some("post_attention_layernorm"),
    post_norm: Some("pre_feedforward_layernorm"),
    mlp_norm: Some("post_feedforward_layernorm"),
    ..LLAMA
};

pub(crate) static GEMMA2_NAMES: Names = GEMMA2;

pub(crate) static GEMMA3_NAMES: Names = Names { qk_norm: QWEN3.qk_norm, ..GEMMA2 };

pub(crate) static GEMMA4_NAMES: Names = Names { qk_norm: QWEN3.qk_norm, layer_scalar: Some("layer_scalar"), ..GEMMA2 };

pub(crate) static PHI3_NAMES: Names = Names {
    qkv: QkvNames::Fused("self_attn.qkv_proj"),
    mlp: MlpNames::FusedGated(["mlp.gate_up_proj", "mlp.down_proj"]),
    ..LLAMA
};

pub(crate) static GRANITE4_NAMES: Names =
    Names { mlp: MlpNames::FusedGated(["shared_mlp.input_linear", "shared_mlp.output_linear"]), ..LLAMA };

pub(crate) static GPT2_NAMES: Names = Names {
    body: "transformer.",
    embed: "transformer.wte",
    positions: Some("transformer.wpe"),
    norm: Some("transformer.ln_f"),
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
    norm: Some("gpt_neox.final_layer_norm"),
    head: "embed_out",
    layer: "gpt_neox.layers.",
    qkv: QkvNames::Interleaved("attention.query_key_value"),
    o: "attention.dense",
    mlp: MlpNames::Plain(["mlp.dense_h_to_4h", "mlp.dense_4h_to_h"]),
    ignored: &[".attention.bias", ".attention.masked_bias", "rotary_emb.inv_freq"],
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
    selection_bias: None,
    shared: None,
    shared_gate: None,
    peft_converts: true,
};

pub(crate) static QWEN3_MOE_NAMES: Names = Names { experts: Some(QWEN_EXPERTS), ..QWEN3 };

const QWEN_DELTA: DeltaNames = DeltaNames {
    inputs: ["linear_attn.in_proj_qkv", "linear_attn.in_proj_z", "linear_attn.in_proj_b", "linear_attn.in_proj_a"],
    conv1d: "linear_attn.conv1d",
    a_log: "linear_attn.A_log",
    dt_bias: "linear_attn.dt_bias",
    norm: "linear_attn.norm",
    out: "linear_attn.out_proj",
    attention_type: "full_attention",
};

const QWEN3_5: Names = Names {
    qkv: QkvNames::Gated(["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"]),
    delta: Some(QWEN_DELTA),
    experts: Some(ExpertNames {
        shared: Some("mlp.shared_expert."),
        shared_gate: Some("mlp.shared_expert_gate"),
        peft_converts: false,
        ..QWEN_EXPERTS
    }),
    mtp: MtpLayers::Prefix("mtp."),
    ..QWEN3
};

pub(crate) static QWEN3_5_NAMES: Names = QWEN3_5;

/// The mixing of the residual streams has the norms.
pub(crate) static QWEN4_NAMES: Names = Names {
    norm: None,
    input_norm: None,
    post_norm: None,
    delta: Some(DeltaNames { attention_type: "indexed_attention", ..QWEN_DELTA }),
    ..QWEN3_5
};

pub(crate) static GLM4_MOE_NAMES: Names = Names {
    experts: Some(ExpertNames {
        selection_bias: Some("mlp.gate.e_score_correction_bias"),
        shared: Some("mlp.shared_experts."),
        ..QWEN_EXPERTS
    }),
    mtp: MtpLayers::Appended("num_nextn_predict_layers"),
    ..QWEN3
};

pub(crate) static OLMO_NAMES: Names = Names { input_norm: None, post_norm: None, qk_norm: QWEN3.qk_norm, ..GEMMA2 };
