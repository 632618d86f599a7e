//! The table of supported Hugging Face model families.
//!
//! Defaults are those of the family's configuration class in transformers, since a `config.json` may omit them.
//! `tests/reference/config_defaults.py` records them for the tests.

mod deepseek;
mod gemma4;
mod gpt_oss;
mod granite;
mod qwen4;

use crate::config::family::{
    EmbedScale, Encoding, ExpertFields, Family, Flag, Heads, QkNorm, QueryScale, Residual, Router, Scaling,
    SharedExpert, SigmoidRouter, Size, Sizes, Width, Windows,
};
use crate::names::{
    GEMMA2_NAMES, GEMMA3_NAMES, GLM4_MOE_NAMES, GPT_NEOX_NAMES, GPT2_NAMES, GRANITE4_NAMES, LLAMA_NAMES, MIXTRAL_NAMES,
    OLMO_NAMES, PHI3_NAMES, QWEN3_5_NAMES, QWEN3_MOE_NAMES, QWEN3_NAMES,
};
use crate::{Activation, NormKind};

const fn size(names: &'static [&'static str], default: usize) -> Size {
    Size { names, default }
}

const LLAMA: Family = Family {
    architecture: "LlamaForCausalLM",
    model_type: "llama",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 32_000),
        hidden: size(&["hidden_size"], 4096),
        intermediate: Width::Own(size(&["intermediate_size"], 11_008)),
        layers: size(&["num_hidden_layers"], 32),
        heads: size(&["num_attention_heads"], 32),
        positions: size(&["max_position_embeddings"], 2048),
    },
    heads: Heads::Grouped { kv_heads: None, head_dim: None },
    qkv_bias: Flag::Config("attention_bias", false),
    o_bias: Flag::Config("attention_bias", false),
    mlp_bias: Flag::Config("mlp_bias", false),
    windows: Windows::Never,
    window: None,
    norm: NormKind::Rms,
    qk_norm: (Flag::Always, QkNorm::Head),
    eps: ("rms_norm_eps", 1e-6),
    norm_offset: 0.0,
    encoding: Encoding::Rotary,
    theta: 10_000.0,
    scaling: Scaling::Named,
    rope_parameters: "{}",
    residual: Residual::Sequential,
    embed_scale: EmbedScale::One,
    query_scale: QueryScale::HeadDim,
    attention_cap: None,
    logit_cap: None,
    activation_field: "hidden_act",
    activation: Activation::Silu,
    gelu: Activation::Gelu,
    tied: false,
    experts: None,
    extend: |_, _| Ok(()),
    unsupported: &[],
    names: &LLAMA_NAMES,
};

const MISTRAL: Family = Family {
    architecture: "MistralForCausalLM",
    model_type: "mistral",
    sizes: Sizes {
        intermediate: Width::Own(size(&["intermediate_size"], 14_336)),
        positions: size(&["max_position_embeddings"], 131_072),
        ..LLAMA.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(8), head_dim: None },
    qkv_bias: Flag::Never,
    o_bias: Flag::Never,
    mlp_bias: Flag::Never,
    windows: Windows::All,
    window: Some(4096),
    unsupported: &["attention_bias", "layer_types"],
    ..LLAMA
};

const QWEN2: Family = Family {
    architecture: "Qwen2ForCausalLM",
    model_type: "qwen2",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 151_936),
        intermediate: Width::Own(size(&["intermediate_size"], 22_016)),
        positions: size(&["max_position_embeddings"], 32_768),
        ..LLAMA.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(32), head_dim: None },
    qkv_bias: Flag::Always,
    o_bias: Flag::Never,
    mlp_bias: Flag::Never,
    windows: Windows::FromLayer,
    window: Some(4096),
    ..LLAMA
};

const QWEN3: Family = Family {
    architecture: "Qwen3ForCausalLM",
    model_type: "qwen3",
    heads: Heads::Grouped { kv_heads: Some(32), head_dim: Some(128) },
    qkv_bias: LLAMA.qkv_bias,
    o_bias: LLAMA.o_bias,
    names: &QWEN3_NAMES,
    ..QWEN2
};

const GEMMA: Family = Family {
    architecture: "GemmaForCausalLM",
    model_type: "gemma",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 256_000),
        hidden: size(&["hidden_size"], 3072),
        intermediate: Width::Own(size(&["intermediate_size"], 24_576)),
        layers: size(&["num_hidden_layers"], 28),
        heads: size(&["num_attention_heads"], 16),
        positions: size(&["max_position_embeddings"], 8192),
    },
    heads: Heads::Grouped { kv_heads: Some(16), head_dim: Some(256) },
    mlp_bias: Flag::Never,
    norm_offset: 1.0,
    embed_scale: EmbedScale::SqrtHidden,
    activation: Activation::GeluTanh,
    // Early configurations say `gelu` but mean the tanh approximation.
    gelu: Activation::GeluTanh,
    tied: true,
    unsupported: &["use_bidirectional_attention"],
    ..LLAMA
};

const GEMMA2: Family = Family {
    architecture: "Gemma2ForCausalLM",
    model_type: "gemma2",
    sizes: Sizes {
        hidden: size(&["hidden_size"], 2304),
        intermediate: Width::Own(size(&["intermediate_size"], 9216)),
        layers: size(&["num_hidden_layers"], 26),
        heads: size(&["num_attention_heads"], 8),
        ..GEMMA.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(4), head_dim: Some(256) },
    windows: Windows::Alternating,
    window: Some(4096),
    query_scale: QueryScale::Config,
    attention_cap: Some(("attn_logit_softcapping", Some(50.0))),
    logit_cap: Some(("final_logit_softcapping", Some(30.0))),
    activation_field: "hidden_activation",
    gelu: Activation::Gelu,
    names: &GEMMA2_NAMES,
    ..GEMMA
};

const PHI3: Family = Family {
    architecture: "Phi3ForCausalLM",
    model_type: "phi3",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 32_064),
        hidden: size(&["hidden_size"], 3072),
        intermediate: Width::Own(size(&["intermediate_size"], 8192)),
        positions: size(&["max_position_embeddings"], 4096),
        ..LLAMA.sizes
    },
    qkv_bias: Flag::Never,
    o_bias: Flag::Never,
    mlp_bias: Flag::Never,
    windows: Windows::All,
    eps: ("rms_norm_eps", 1e-5),
    encoding: Encoding::PartialRotary("partial_rotary_factor", 1.0),
    scaling: Scaling::LongRope(4096),
    unsupported: &["attention_bias"],
    names: &PHI3_NAMES,
    ..LLAMA
};

const GPT2: Family = Family {
    architecture: "GPT2LMHeadModel",
    model_type: "gpt2",
    // transformers also accepts the standard keys.
    sizes: Sizes {
        vocab: size(&["vocab_size"], 50_257),
        hidden: size(&["n_embd", "hidden_size"], 768),
        intermediate: Width::FourTimes("n_inner"),
        layers: size(&["n_layer", "num_hidden_layers"], 12),
        heads: size(&["n_head", "num_attention_heads"], 12),
        positions: size(&["n_positions", "max_position_embeddings"], 1024),
    },
    heads: Heads::MultiHead,
    qkv_bias: Flag::Always,
    o_bias: Flag::Always,
    mlp_bias: Flag::Always,
    norm: NormKind::Layer,
    eps: ("layer_norm_epsilon", 1e-5),
    encoding: Encoding::Learned,
    query_scale: QueryScale::Optional,
    activation_field: "activation_function",
    activation: Activation::GeluTanh,
    tied: true,
    unsupported: &["scale_attn_by_inverse_layer_idx", "add_cross_attention"],
    names: &GPT2_NAMES,
    ..LLAMA
};

const GPT_NEOX: Family = Family {
    architecture: "GPTNeoXForCausalLM",
    model_type: "gpt_neox",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 50_432),
        hidden: size(&["hidden_size"], 6144),
        intermediate: Width::Own(size(&["intermediate_size"], 24_576)),
        layers: size(&["num_hidden_layers"], 44),
        heads: size(&["num_attention_heads"], 64),
        ..LLAMA.sizes
    },
    heads: Heads::MultiHead,
    qkv_bias: Flag::Config("attention_bias", true),
    o_bias: Flag::Config("attention_bias", true),
    mlp_bias: Flag::Always,
    norm: NormKind::Layer,
    eps: ("layer_norm_eps", 1e-5),
    encoding: Encoding::PartialRotary("rotary_pct", 0.25),
    residual: Residual::Config,
    activation: Activation::Gelu,
    names: &GPT_NEOX_NAMES,
    ..LLAMA
};

const MIXTRAL: Family = Family {
    architecture: "MixtralForCausalLM",
    model_type: "mixtral",
    window: None,
    eps: ("rms_norm_eps", 1e-5),
    theta: 1_000_000.0,
    experts: Some(ExpertFields {
        experts: size(&["num_local_experts", "num_experts"], 8),
        top_k: 2,
        width: None,
        normalised: Flag::Always,
        router: Router::Softmax,
        shared: SharedExpert::Absent,
    }),
    unsupported: &["attention_bias", "router_jitter_noise"],
    names: &MIXTRAL_NAMES,
    ..MISTRAL
};

const QWEN3_MOE: Family = Family {
    architecture: "Qwen3MoeForCausalLM",
    model_type: "qwen3_moe",
    sizes: Sizes {
        hidden: size(&["hidden_size"], 2048),
        intermediate: Width::Own(size(&["intermediate_size"], 6144)),
        layers: size(&["num_hidden_layers"], 24),
        ..QWEN3.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(4), head_dim: None },
    windows: Windows::AllIfUsed,
    experts: Some(ExpertFields {
        experts: size(&["num_experts", "num_local_experts"], 128),
        top_k: 8,
        width: Some(size(&["moe_intermediate_size"], 768)),
        normalised: Flag::Config("norm_topk_prob", false),
        router: Router::Softmax,
        shared: SharedExpert::Absent,
    }),
    names: &QWEN3_MOE_NAMES,
    ..QWEN3
};

const GEMMA3: Family = Family {
    architecture: "Gemma3ForCausalLM",
    model_type: "gemma3_text",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 262_208),
        positions: size(&["max_position_embeddings"], 131_072),
        ..GEMMA2.sizes
    },
    windows: Windows::AllButEvery(6),
    encoding: Encoding::RotaryByWindow(10_000.0),
    theta: 1_000_000.0,
    attention_cap: None,
    logit_cap: Some(("final_logit_softcapping", None)),
    names: &GEMMA3_NAMES,
    ..GEMMA2
};

const SMOLLM3: Family = Family {
    architecture: "SmolLM3ForCausalLM",
    model_type: "smollm3",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 128_256),
        hidden: size(&["hidden_size"], 2048),
        layers: size(&["num_hidden_layers"], 36),
        heads: size(&["num_attention_heads"], 16),
        positions: size(&["max_position_embeddings"], 32_768),
        ..LLAMA.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(4), head_dim: None },
    windows: Windows::NoRope,
    encoding: Encoding::RotaryButEvery(4),
    theta: 2_000_000.0,
    tied: true,
    ..LLAMA
};

const MINISTRAL3: Family = Family {
    architecture: "Ministral3ForCausalLM",
    model_type: "ministral3",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 131_072),
        layers: size(&["num_hidden_layers"], 34),
        positions: size(&["max_position_embeddings"], 262_144),
        ..MISTRAL.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(8), head_dim: Some(128) },
    window: None,
    eps: ("rms_norm_eps", 1e-5),
    scaling: Scaling::ScaledQueries,
    rope_parameters: r#"{"type": "yarn", "rope_theta": 1e6, "factor": 16,
        "original_max_position_embeddings": 16384, "mscale": 1, "mscale_all_dim": 1, "llama_4_scaling_beta": 0.1}"#,
    ..MISTRAL
};

const SEED_OSS: Family = Family {
    architecture: "SeedOssForCausalLM",
    model_type: "seed_oss",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 155_136),
        intermediate: Width::Own(size(&["intermediate_size"], 27_648)),
        layers: size(&["num_hidden_layers"], 64),
        heads: size(&["num_attention_heads"], 80),
        positions: size(&["max_position_embeddings"], 524_288),
        ..LLAMA.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(8), head_dim: Some(128) },
    qkv_bias: Flag::Config("attention_bias", true),
    o_bias: Flag::Config("attention_out_bias", false),
    ..LLAMA
};

const QWEN3_5: Family = Family {
    architecture: "Qwen3_5ForCausalLM",
    model_type: "qwen3_5_text",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 248_320),
        intermediate: Width::Own(size(&["intermediate_size"], 12_288)),
        heads: size(&["num_attention_heads"], 16),
        ..QWEN3.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(4), head_dim: Some(256) },
    qkv_bias: Flag::Never,
    o_bias: Flag::Never,
    windows: Windows::Never,
    norm_offset: 1.0,
    encoding: Encoding::PartialRotary("partial_rotary_factor", 0.25),
    unsupported: &["attention_bias"],
    names: &QWEN3_5_NAMES,
    ..QWEN3
};

const QWEN3_5_MOE: Family = Family {
    architecture: "Qwen3_5MoeForCausalLM",
    model_type: "qwen3_5_moe_text",
    sizes: Sizes {
        hidden: size(&["hidden_size"], 2048),
        // Unused: no layer has a dense MLP.
        intermediate: Width::FourTimes("intermediate_size"),
        layers: size(&["num_hidden_layers"], 40),
        ..QWEN3_5.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(2), head_dim: Some(256) },
    experts: Some(ExpertFields {
        experts: size(&["num_experts"], 256),
        top_k: 8,
        width: Some(size(&["moe_intermediate_size"], 512)),
        normalised: Flag::Always,
        router: Router::Softmax,
        shared: SharedExpert::Wide(size(&["shared_expert_intermediate_size"], 512)),
    }),
    ..QWEN3_5
};

const GLM4_MOE: Family = Family {
    architecture: "Glm4MoeForCausalLM",
    model_type: "glm4_moe",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 151_552),
        intermediate: Width::Own(size(&["intermediate_size"], 10_944)),
        layers: size(&["num_hidden_layers"], 46),
        heads: size(&["num_attention_heads"], 96),
        positions: size(&["max_position_embeddings"], 131_072),
        ..LLAMA.sizes
    },
    heads: Heads::Grouped { kv_heads: Some(8), head_dim: None },
    o_bias: Flag::Never,
    mlp_bias: Flag::Never,
    qk_norm: (Flag::Config("use_qk_norm", false), QkNorm::Head),
    eps: ("rms_norm_eps", 1e-5),
    encoding: Encoding::PartialRotary("partial_rotary_factor", 0.5),
    experts: Some(ExpertFields {
        experts: size(&["n_routed_experts", "num_local_experts"], 128),
        top_k: 8,
        width: Some(size(&["moe_intermediate_size"], 1408)),
        normalised: Flag::Config("norm_topk_prob", true),
        router: Router::Sigmoid(SigmoidRouter { groups: 1, top_groups: 1, factor: 1.0, dense_layers: 1 }),
        shared: SharedExpert::Count(size(&["n_shared_experts"], 1)),
    }),
    names: &GLM4_MOE_NAMES,
    ..LLAMA
};

const OLMO2: Family = Family {
    architecture: "Olmo2ForCausalLM",
    model_type: "olmo2",
    sizes: Sizes { vocab: size(&["vocab_size"], 50_304), ..LLAMA.sizes },
    mlp_bias: Flag::Never,
    qk_norm: (Flag::Always, QkNorm::Whole),
    eps: ("rms_norm_eps", 1e-5),
    names: &OLMO_NAMES,
    ..LLAMA
};

const OLMO3: Family = Family {
    architecture: "Olmo3ForCausalLM",
    model_type: "olmo3",
    windows: Windows::AllButEvery(4),
    window: Some(4096),
    encoding: Encoding::RotaryByWindow(500_000.0),
    theta: 500_000.0,
    ..OLMO2
};

const GRANITE: Family =
    Family { architecture: "GraniteForCausalLM", model_type: "granite", extend: granite::apply_multipliers, ..LLAMA };

const GRANITE4: Family = Family {
    architecture: "GraniteMoeHybridForCausalLM",
    model_type: "granitemoehybrid",
    sizes: Sizes { intermediate: Width::Own(size(&["shared_intermediate_size"], 1024)), ..LLAMA.sizes },
    mlp_bias: Flag::Never,
    encoding: Encoding::RotaryIfNamed,
    extend: granite::read_hybrid,
    names: &GRANITE4_NAMES,
    ..LLAMA
};

/// The supported families.
pub static FAMILIES: &[Family] = &[
    LLAMA,
    MISTRAL,
    QWEN2,
    QWEN3,
    GEMMA,
    GEMMA2,
    PHI3,
    GPT2,
    GPT_NEOX,
    MIXTRAL,
    QWEN3_MOE,
    GEMMA3,
    SMOLLM3,
    MINISTRAL3,
    SEED_OSS,
    QWEN3_5,
    QWEN3_5_MOE,
    GLM4_MOE,
    OLMO2,
    OLMO3,
    GRANITE,
    GRANITE4,
    gpt_oss::GPT_OSS,
    deepseek::DEEPSEEK_V3,
    deepseek::GLM4_MOE_LITE,
    gemma4::GEMMA4,
    gemma4::GEMMA4_UNIFIED,
    qwen4::QWEN4,
    qwen4::QWEN4_MOE,
    qwen4::QWEN4_EXP,
];
