//! Resolves a checkpoint's transformers class to a model family and an output head, and a composite class to its decoder.

use serde_json::{Map, Value, json};

use crate::composite::{COMPOSITES, Composite};
pub use crate::config::HeadKind;
use crate::config::family::Family;
use crate::families::FAMILIES;
use crate::fields::{Fields, is_off};
use crate::{Error, Result};

/// transformers' name of the scalar head, in every family.
pub const SCALAR_HEAD: &str = "score";

/// Suffixes of the classes with an LM head.
const LANGUAGE: [&str; 3] = ["ForCausalLM", "LMHeadModel", "ForConditionalGeneration"];
/// Suffix of the classes with a scalar head.
const CLASSIFICATION: &str = "ForSequenceClassification";
/// Suffix of the classes without a head.
const BODY: &str = "Model";

/// The family and the head that a `config.json` names: by `architectures`, else by `model_type`.
pub(crate) fn of_config(json: &Value) -> Result<(&'static Family, HeadKind)> {
    let classes: Vec<&str> = match json.get("architectures").and_then(Value::as_array) {
        Some(list) => list.iter().filter_map(Value::as_str).collect(),
        None => Vec::new(),
    };
    let model_type = json.get("model_type").and_then(Value::as_str);

    let by_model_type = || {
        let family = FAMILIES.iter().find(|f| Some(f.model_type) == model_type)?;
        Some((family, HeadKind::Language))
    };
    let resolved = if classes.is_empty() { by_model_type() } else { classes.iter().find_map(|n| of_class(n)) };
    let (family, head) = resolved.ok_or_else(|| unknown_architecture(classes.first().copied(), model_type))?;

    match (head, labels(json)) {
        (HeadKind::Scalar, Some(n)) if n != 1 => Err(several_labels("", n)),
        _ => Ok((family, head)),
    }
}

fn unknown_architecture(class: Option<&str>, model_type: Option<&str>) -> Error {
    let classes = FAMILIES.iter().map(|f| f.architecture).chain(COMPOSITES.iter().map(|c| c.architecture));
    let mut supported: Vec<&str> = classes.map(stem).collect();
    supported.sort_unstable();
    supported.dedup();

    let message = match (class, model_type) {
        (Some(name), _) => format!("architecture `{name}` is not supported"),
        (None, Some(kind)) => format!("`model_type` `{kind}` is not supported"),
        (None, None) => "`architectures` is missing, so the model family is unknown".to_string(),
    };
    Error::new(message).help(format!("supported: {}", supported.join(", ")))
}

/// Whether a `config.json` names a family at all.
pub fn is_named(json: &Value) -> bool {
    let keys = ["architectures", "model_type"];
    keys.iter().any(|key| json.get(key).is_some())
}

/// A family's classifier class: `LlamaForSequenceClassification` for `LlamaForCausalLM`.
pub fn classification(family: &Family) -> String {
    // `Gemma3ForSequenceClassification` has a vision tower; the decoder alone is `Gemma3TextForSequenceClassification`.
    let text = if family.model_type.ends_with("_text") { "Text" } else { "" };
    format!("{}{text}{CLASSIFICATION}", stem(family.architecture))
}

/// The error for a classifier with several labels; `place` is its location.
pub fn several_labels(place: &str, labels: usize) -> Error {
    let message = format!("the classifier{place} has {labels} labels; a scalar head has 1 output");
    Error::new(message).help("a reward model or a critic is saved with `num_labels=1`")
}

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

fn of_class(architecture: &str) -> Option<(&'static Family, HeadKind)> {
    FAMILIES.iter().find_map(|family| {
        let rest = architecture.strip_prefix(stem(family.architecture))?;
        let head = match rest.trim_start_matches("Text") {
            _ if architecture == family.architecture => HeadKind::Language,
            // A bare backbone: with tied weights its embedding is the LM head.
            BODY => HeadKind::Language,
            CLASSIFICATION => HeadKind::Scalar,
            _ => return None,
        };
        Some((family, head))
    })
}

/// A class name without the suffix of its LM head: `Llama` for `LlamaForCausalLM`.
fn stem(architecture: &str) -> &str {
    LANGUAGE.iter().find_map(|suffix| architecture.strip_suffix(suffix)).unwrap_or(architecture)
}

/// A classifier's number of labels, if configured: transformers writes `id2label` except for its default of 2.
fn labels(json: &Value) -> Option<usize> {
    let listed = json.get("id2label").and_then(Value::as_object);
    let number = json.get("num_labels").and_then(Value::as_u64);
    number.map(|n| n as usize).or_else(|| listed.map(Map::len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_config_gives_a_classifier_a_scalar_head() {
        for (family, name) in [
            ("LlamaForCausalLM", "LlamaForSequenceClassification"),
            ("Qwen2ForCausalLM", "Qwen2ForSequenceClassification"),
        ] {
            let config = json!({ "architectures": [name], "id2label": { "0": "LABEL_0" } });
            let resolved = of_config(&config).map(|(f, h)| (f.architecture, h));
            assert_eq!(resolved.ok(), Some((family, HeadKind::Scalar)));
        }
        assert_eq!(stem("GPT2LMHeadModel"), "GPT2");
    }

    #[test]
    fn of_config_resolves_model_types_and_bare_backbones() {
        let resolve = |config| of_config(&config).map(|(f, head)| (f.architecture, head));
        let phi = resolve(json!({ "model_type": "phi3" }));
        assert_eq!(phi, Ok(("Phi3ForCausalLM", HeadKind::Language)));
        let body = resolve(json!({ "architectures": ["GPT2Model"], "model_type": "gpt2" }));
        assert_eq!(body, Ok(("GPT2LMHeadModel", HeadKind::Language)));

        for other in [
            json!({ "model_type": "mamba" }),
            json!({ "architectures": ["MambaForCausalLM"], "model_type": "llama" }),
            json!({ "architectures": ["Gemma3nForCausalLM"] }),
            json!({}),
        ] {
            assert!(resolve(other).is_err());
        }
    }

    #[test]
    fn of_config_rejects_a_classifier_with_several_labels() {
        let labels = json!({ "0": "no", "1": "maybe", "2": "yes" });
        let config = json!({ "architectures": ["LlamaForSequenceClassification"], "id2label": labels });
        let refused = of_config(&config).map_err(|f| f.to_string());
        assert_eq!(refused.err().as_deref(), Some("the classifier has 3 labels; a scalar head has 1 output"));
    }
}
