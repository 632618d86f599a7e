//! Checkpoints that hold a decoder beside other modules, such as a vision tower. Only the decoder is trained.

use serde_json::Value;

use crate::vision::families::TowerFamily;

/// A transformers class of composite checkpoints.
#[derive(Debug, PartialEq)]
pub struct Composite {
    /// The name in `architectures` of `config.json`.
    pub architecture: &'static str,
    /// The outer `model_type`.
    pub model_type: &'static str,
    /// The `model_type` of the decoder's family, unless `text_config` names another.
    pub(crate) family: &'static str,
    /// The decoder's defaults that differ from its family's, as JSON.
    pub(crate) defaults: &'static str,
    /// Modules outside the decoder.
    others: &'static [&'static str],
    /// The export format of a trained language model.
    pub saved: Saved,
    /// The module in which transformers keeps the decoder: one of [`DECODERS`].
    decoder_module: &'static str,
    /// The vision tower, if it is supported.
    pub(crate) tower: Option<TowerFamily>,
}

/// The exported part of a composite checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Saved {
    /// All modules; those outside the decoder are copied unchanged.
    Whole,
    /// Only the decoder, as a model of its family: transformers has no class for the whole.
    Decoder,
}

/// The modules in which transformers keeps a decoder.
pub const DECODERS: [&str; 2] = [LANGUAGE_MODEL, TEXT_MODEL];
/// The decoder's module in most families.
pub const LANGUAGE_MODEL: &str = "language_model";
/// The decoder's module in Idefics3.
pub const TEXT_MODEL: &str = "text_model";

const GEMMA3: Composite = Composite {
    architecture: "Gemma3ForConditionalGeneration",
    model_type: "gemma3",
    family: "gemma3_text",
    defaults: "{}",
    others: &["vision_tower", "multi_modal_projector"],
    saved: Saved::Whole,
    decoder_module: LANGUAGE_MODEL,
    tower: None,
};

const GEMMA4: Composite = Composite {
    architecture: "Gemma4ForConditionalGeneration",
    model_type: "gemma4",
    family: "gemma4_text",
    others: &["vision_tower", "audio_tower", "embed_vision", "embed_audio", "vision_embedder"],
    ..GEMMA3
};

const QWEN3_5: Composite = Composite {
    architecture: "Qwen3_5ForConditionalGeneration",
    model_type: "qwen3_5",
    family: "qwen3_5_text",
    others: &["visual", "mtp"],
    tower: Some(TowerFamily::Qwen3_5),
    ..GEMMA3
};

const QWEN3_VL: Composite = Composite {
    architecture: "Qwen3VLForConditionalGeneration",
    model_type: "qwen3_vl",
    family: "qwen3",
    defaults: r#"{"max_position_embeddings": 128000, "rope_theta": 5e5}"#,
    others: &["visual"],
    tower: Some(TowerFamily::Qwen3),
    ..GEMMA3
};

const IDEFICS3: Composite = Composite {
    architecture: "Idefics3ForConditionalGeneration",
    model_type: "idefics3",
    family: "llama",
    others: &["vision_model", "connector"],
    decoder_module: TEXT_MODEL,
    tower: Some(TowerFamily::Idefics3),
    ..GEMMA3
};

/// The supported composite classes.
pub static COMPOSITES: &[Composite] = &[
    GEMMA3,
    Composite { architecture: "Mistral3ForConditionalGeneration", model_type: "mistral3", family: "mistral", ..GEMMA3 },
    Composite {
        architecture: "Qwen2_5_VLForConditionalGeneration",
        model_type: "qwen2_5_vl",
        family: "qwen2",
        defaults: r#"{"vocab_size": 152064, "hidden_size": 8192, "intermediate_size": 29568, "num_hidden_layers": 80,
            "num_attention_heads": 64, "num_key_value_heads": 8, "rms_norm_eps": 1e-5, "max_window_layers": 80,
            "rope_theta": 1e6}"#,
        others: &["visual"],
        tower: Some(TowerFamily::Qwen2_5),
        ..GEMMA3
    },
    QWEN3_VL,
    Composite {
        architecture: "Qwen3VLMoeForConditionalGeneration",
        model_type: "qwen3_vl_moe",
        family: "qwen3_moe",
        defaults: r#"{"intermediate_size": 5632, "num_attention_heads": 16, "num_key_value_heads": 16,
            "max_position_embeddings": 128000, "rope_theta": 5e5, "moe_intermediate_size": 1408, "num_experts_per_tok": 4,
            "num_local_experts": 60, "norm_topk_prob": true}"#,
        ..QWEN3_VL
    },
    IDEFICS3,
    Composite { architecture: "SmolVLMForConditionalGeneration", model_type: "smolvlm", ..IDEFICS3 },
    Composite {
        architecture: "MiMoForCausalLM",
        model_type: "mimo",
        family: "qwen2",
        defaults: "{}",
        others: &["mtp_layers"],
        saved: Saved::Decoder,
        ..GEMMA3
    },
    QWEN3_5,
    Composite {
        architecture: "Qwen3_5MoeForConditionalGeneration",
        model_type: "qwen3_5_moe",
        family: "qwen3_5_moe_text",
        ..QWEN3_5
    },
    GEMMA4,
    Composite {
        architecture: "Gemma4UnifiedForConditionalGeneration",
        model_type: "gemma4_unified",
        family: "gemma4_unified_text",
        ..GEMMA4
    },
    Composite { architecture: "Qwen4ForConditionalGeneration", model_type: "qwen4", family: "qwen4_text", ..QWEN3_5 },
    Composite {
        architecture: "Qwen4MoeForConditionalGeneration",
        model_type: "qwen4_moe",
        family: "qwen4_moe_text",
        ..QWEN3_5
    },
    Composite {
        architecture: "Qwen4ExpForConditionalGeneration",
        model_type: "qwen4_exp",
        family: "qwen4_exp_text",
        ..QWEN3_5
    },
];

impl Composite {
    /// Finds the composite class that a `config.json` names, if any.
    pub(crate) fn of(json: &Value) -> Option<&'static Composite> {
        COMPOSITES.iter().find(|class| match json["model_type"].as_str() {
            Some(kind) => kind == class.model_type,
            None => json["architectures"][0] == class.architecture,
        })
    }

    /// Whether a tensor is outside the decoder.
    pub fn is_other(&self, tensor: &str) -> bool {
        tensor.split('.').any(|part| self.others.contains(&part))
    }
}

/// Maps a module's name in a standalone decoder to its name in transformers and PEFT. In Gemma 3 with its vision tower,
/// `model.layers.0` becomes `model.language_model.layers.0`.
pub fn module_name(composite: Option<&Composite>, module: &str) -> String {
    match (composite.filter(|class| class.saved == Saved::Whole), module.strip_prefix("model.")) {
        (Some(class), Some(rest)) => format!("model.{}.{rest}", class.decoder_module),
        _ => module.into(),
    }
}
