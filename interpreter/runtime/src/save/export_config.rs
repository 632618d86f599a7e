//! The `config.json` of an exported model, so that every tool computes with it as the run did.

use rlhf_text::Padding;
use serde_json::{Map, Value, json};

use crate::model::architecture::classification;
use crate::model::names::MtpLayers;
use crate::model::{Config, Dtype, HeadKind};

/// A JSON object.
pub type Entries = Map<String, Value>;

/// Turns the source's `config.json` into that of the trained model, with keys that transformers 4 and 5 both read.
pub fn describe(entries: &mut Entries, (config, dtype): (&Config, Dtype), padding: Option<&Padding>) {
    let dtype = match dtype {
        Dtype::F64 => "float64",
        Dtype::F32 => "float32",
        Dtype::Bf16 => "bfloat16",
    };
    let was_tied = Config::from_json(&Value::Object(entries.clone())).is_ok_and(|c| c.tied);
    let update = |entries: &mut Entries| {
        set_both(entries, ["dtype", "torch_dtype"], dtype.into());
        add_compatible_keys(entries);
        // State whether the embeddings are tied if the source's config is wrong about its weights. A composite model
        // always gets the key, since its `text_config` may disagree with the top level.
        if was_tied != config.tied || config.composite.is_some() {
            entries.insert("tie_word_embeddings".into(), config.tied.into());
        }
    };

    update(entries);
    if let MtpLayers::Appended(key) = config.family.names.mtp {
        // Multi-token prediction layers are not saved.
        entries.insert(key.into(), 0.into());
    }
    if config.composite.is_none() {
        // Kimi K2 has DeepSeek-V3's class under a `model_type` that only its own Python files define.
        entries.insert("model_type".into(), config.family.model_type.into());
    }
    if let Some(Value::Object(decoder)) = entries.get_mut("text_config") {
        update(decoder);
    }

    if config.head == HeadKind::Language {
        return;
    }
    let class = match config.composite {
        Some(class) if entries.contains_key("vision_config") => {
            class.architecture.replace("ConditionalGeneration", "SequenceClassification")
        }
        _ => classification(config.family),
    };
    entries.insert("architectures".into(), json!([class]));
    // transformers counts the labels here; without them it would make a head of two.
    entries.insert("id2label".into(), json!({ "0": "LABEL_0" }));
    entries.insert("label2id".into(), json!({ "LABEL_0": 0 }));
    entries.remove("num_labels");
    // transformers scores the last token that is not padding.
    entries.insert("pad_token_id".into(), json!(padding.map(|p| p.id)));
}

/// Adds, for keys that only one of transformers 4 and 5 reads, those of the other.
fn add_compatible_keys(entries: &mut Entries) {
    add_legacy_rope_keys(entries);
    let experts = ["num_experts", "num_local_experts"];
    if let Some(count) = experts.iter().find_map(|key| entries.get(*key)).cloned() {
        set_both(entries, experts, count);
    }
    // `auto_map` names Python files of the source, but the run computed the model as transformers' own class does.
    entries.remove("auto_map");
    // Weights are saved dequantized.
    entries.remove(rlhf_checkpoint::quantization::KEY);
}

fn set_both(entries: &mut Entries, keys: [&str; 2], value: Value) {
    for key in keys {
        entries.insert(key.into(), value.clone());
    }
}

/// Copies the `rope_parameters` of transformers 5 into the keys that version 4 reads, such as `rope_theta` and
/// `rope_scaling`. Does nothing if `rope_scaling` is present already, since both versions then read that.
fn add_legacy_rope_keys(entries: &mut Entries) {
    let is_scaled = entries.get("rope_scaling").is_some_and(Value::is_object);
    // Version 4 has no Gemma 4, and version 5 would apply the legacy keys to all its layers.
    let is_gemma4 = entries.get("model_type").and_then(Value::as_str).is_some_and(|name| name.starts_with("gemma4"));
    if is_scaled || is_gemma4 {
        return;
    }
    let Some(Value::Object(parameters)) = entries.get("rope_parameters") else {
        return;
    };
    let mut scaling = parameters.clone();
    if let Some(Value::Object(full)) = scaling.remove("full_attention") {
        let local = scaling.get("sliding_attention").and_then(|rope| rope.get("rope_theta"));
        entries.extend(local.map(|theta| ("rope_local_base_freq".into(), theta.clone())));
        scaling = full;
    }

    // GPT-NeoX has keys of its own.
    let [theta, fraction] = match entries.get("model_type").and_then(Value::as_str) {
        Some("gpt_neox") => ["rotary_emb_base", "rotary_pct"],
        _ => ["rope_theta", "partial_rotary_factor"],
    };
    for (inner, outer) in [("rope_theta", theta), ("partial_rotary_factor", fraction)] {
        if let Some(value) = scaling.remove(inner) {
            entries.insert(outer.into(), value);
        }
    }

    let kind = ["rope_type", "type"].iter().find_map(|key| scaling.get(*key)).cloned();
    let kind = kind.unwrap_or_else(|| "default".into());
    if kind == "default" && !scaling.contains_key("mrope_section") {
        return;
    }
    if entries.get("model_type").is_some_and(|family| family == "phi3") {
        // Phi-3's `rope_scaling` accepts exactly three keys. The original length belongs at the top level.
        let key = "original_max_position_embeddings";
        if let (None, Some(original)) = (entries.get(key), scaling.get(key)) {
            entries.insert(key.into(), original.clone());
        }
        scaling.retain(|key, _| ["long_factor", "short_factor"].contains(&&**key));
        scaling.insert("type".into(), kind);
    }
    entries.insert("rope_scaling".into(), scaling.into());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(json: Value) -> Entries {
        json.as_object().cloned().unwrap_or_default()
    }

    /// `tests/reference/saved_configs.py` wrote the fixture.
    #[test]
    fn add_compatible_keys_gives_transformers_4_its_keys() {
        let text = include_str!("../../tests/fixtures/configs.json");
        let models: Vec<Value> = serde_json::from_str(text).expect("a list");
        for model in models {
            let mut converted = entries(model["five"].clone());
            add_compatible_keys(&mut converted);

            let expected = entries(model["four"].clone()).into_iter().filter(|(key, value)| {
                let is_read = ["rope", "rotary", "experts", "original"].iter().any(|part| key.contains(part));
                is_read && !value.is_null()
            });
            for (key, value) in expected {
                assert_eq!(converted.get(&key), Some(&value), "{key} of {}", model["four"]);
            }
            // The keys of version 5 stay.
            assert_eq!(converted.get("rope_parameters"), model["five"].get("rope_parameters"));
        }
    }
}
