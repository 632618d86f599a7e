//! Resolves a checkpoint's transformers class to a model family and an output head.

use serde_json::Value;

use crate::composite::COMPOSITES;
use crate::families::FAMILIES;
use crate::family::Family;
use crate::{Error, Result};

/// The output head on the final hidden states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeadKind {
    /// LM head: logits over the vocabulary.
    Language,
    /// Value or reward head: a linear layer without bias, `score.weight` `[1, hidden]`.
    Scalar,
}

/// transformers' name of the scalar head, in every family.
pub const SCALAR_HEAD: &str = "score";

/// Suffixes of the classes with an LM head.
const LANGUAGE: [&str; 3] = ["ForCausalLM", "LMHeadModel", "ForConditionalGeneration"];
/// Suffix of the classes with a scalar head.
pub(crate) const CLASSIFICATION: &str = "ForSequenceClassification";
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
    number.map(|n| n as usize).or_else(|| listed.map(serde_json::Map::len))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
