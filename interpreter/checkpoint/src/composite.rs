//! Checkpoints that hold a decoder beside other modules, such as a vision tower. Only the decoder is trained.

use serde_json::{Map, Value, json};

use crate::architecture::{CLASSIFICATION, classification};
use crate::families::FAMILIES;
use crate::fields::{Fields, is_off};
use crate::vision::families::TowerFamily;
use crate::{Error, Result};

/// A transformers class of composite checkpoints.
#[derive(Debug, PartialEq)]
pub struct Composite {
    /// The name in `architectures` of `config.json`.
    pub architecture: &'static str,
    /// The outer `model_type`.
    pub model_type: &'static str,
    /// The `model_type` of the decoder's family, unless `text_config` names another.
    family: &'static str,
    /// The decoder's defaults that differ from its family's, as JSON.
    defaults: &'static str,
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

/// Top-level keys, outside `text_config`, that apply to the decoder.
const SHARED: [&str; 7] = [
    "quantization_config",
    "id2label",
    "num_labels",
    "bos_token_id",
    "eos_token_id",
    "pad_token_id",
    "transformers_version",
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

    /// Builds the `config.json` that the decoder would have as a standalone checkpoint.
    pub fn decoder(&self, json: &Value) -> Result<Map<String, Value>> {
        let outer = Fields::new(json);
        let mut config: Map<String, Value> = serde_json::from_str(self.defaults).expect("the table holds JSON");
        let inner = outer.object("text_config")?.or(json.as_object());
        config.extend(inner.cloned().unwrap_or_default());
        config.remove("vision_config");

        // N-gram embeddings hash the decoder's own end token, and the placeholder of images.
        let has_ngrams = config.get("ple_layer_ids").is_some_and(|layers| !is_off(layers));
        for key in SHARED.map(|key| if has_ngrams && key == "eos_token_id" { "image_token_id" } else { key }) {
            if let Some(value) = outer.get(key) {
                config.insert(key.into(), value.clone());
            }
        }

        // transformers 4 reads this key in `text_config`, and transformers 5 at the top level, so the weights count as
        // tied if either says so. That is safe: a stored LM head that differs from the embedding is loaded anyway.
        let tied = "tie_word_embeddings";
        if config.get(tied) != Some(&Value::Bool(true))
            && let Some(value) = outer.get(tied)
        {
            config.insert(tied.into(), value.clone());
        }

        // For text the three components of an M-RoPE position are equal, which is plain RoPE.
        for key in ["rope_parameters", "rope_scaling"] {
            if let Some(Value::Object(rope)) = config.get_mut(key) {
                rope.retain(|key, _| !key.starts_with("mrope"));
                rope.values_mut().filter(|kind| *kind == "mrope").for_each(|kind| *kind = "default".into());
            }
        }

        // A `model_type` such as `qwen3_vl_text` only repeats the composite's, so the table supplies the family. Any
        // other value names the family itself.
        let declared = config.get("model_type").and_then(Value::as_str);
        let kind = declared.filter(|kind| kind.trim_end_matches("_text") != self.model_type).unwrap_or(self.family);
        let family = FAMILIES.iter().find(|family| family.model_type == kind);
        let family =
            family.ok_or_else(|| Error::new(format!("`text_config`: `model_type` `{kind}` is not supported")))?;

        let class = match json["architectures"][0].as_str() {
            Some(class) if class.ends_with(CLASSIFICATION) => classification(family),
            _ => family.architecture.into(),
        };
        config.insert("architectures".into(), json!([class]));
        config.insert("model_type".into(), family.model_type.into());
        Ok(config)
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
