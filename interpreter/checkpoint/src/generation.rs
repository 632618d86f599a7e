//! The generation settings of a checkpoint, and those of the model that a run saves.
//!
//! transformers and vLLM take their sampling defaults from `generation_config.json`, whereas a run samples as its
//! program says. So that the saved model samples as it did in training, it gets the run's sampler and end tokens. Of
//! the source checkpoint's other settings, it keeps only those that change no probability.
//!
//! The sampler is that of the model's first `generate` call that is not greedy. The end tokens include that of the chat
//! template. A run lists the settings that it will remove or replace when it starts.

use serde_json::{Map, Value, json};

use crate::fields::{is_off, short};

type Entries = Map<String, Value>;

/// Settings that change no probability: special tokens, lengths, caches and outputs.
const HARMLESS: [&str; 21] = [
    "_commit_hash",
    FROM_MODEL_CONFIG,
    "attn_implementation",
    "bos_token_id",
    "cache_config",
    "cache_implementation",
    "compile_config",
    "decoder_start_token_id",
    "disable_compile",
    EOS,
    "max_length",
    "max_new_tokens",
    "output_attentions",
    "output_hidden_states",
    "output_logits",
    "output_scores",
    "pad_token_id",
    "return_dict_in_generate",
    "transformers_version",
    "trust_remote_code",
    "use_cache",
];

/// Settings that a program's `generate` has too.
const SAMPLING: [&str; 5] = ["do_sample", "temperature", "top_k", "top_p", "min_p"];

/// Settings that are switched off by 1. Other numbers are switched off by 0.
const FACTORS: [&str; 10] = [
    "encoder_repetition_penalty",
    "guidance_scale",
    "length_penalty",
    "num_beam_groups",
    "num_beams",
    "num_return_sequences",
    "repetition_penalty",
    "temperature",
    "top_p",
    "typical_p",
];

/// The settings beside [`SAMPLING`] and [`FACTORS`] that older checkpoints have in `config.json`.
const IN_MODEL_CONFIG: [&str; 12] = [
    "bad_words_ids",
    "begin_suppress_tokens",
    "bos_token_id",
    EOS,
    "exponential_decay_length_penalty",
    "forced_bos_token_id",
    "forced_eos_token_id",
    "max_length",
    "min_length",
    "no_repeat_ngram_size",
    "pad_token_id",
    "suppress_tokens",
];

const EOS: &str = "eos_token_id";
const FROM_MODEL_CONFIG: &str = "_from_model_config";

/// The way in which a run generates with a model.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decoding {
    /// The tokens that end a response.
    pub eos: Vec<u32>,
    /// `None` if the run draws no samples. The checkpoint's recommendation is then kept.
    pub sampler: Option<Sampler>,
    /// The run's largest limit on a response, in tokens.
    pub max_tokens: usize,
}

/// The distribution of a run's samples.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sampler {
    pub temperature: f64,
    pub top_k: Option<usize>,
    pub top_p: Option<f64>,
    pub min_p: Option<f64>,
}

/// The generation settings of a saved model.
#[derive(Clone, Debug, PartialEq)]
pub struct SavedSettings {
    /// The new `generation_config.json`; `None` if the source's settings need no change.
    pub changed: Option<Entries>,
    /// The source's settings that were removed or replaced, as `key: value`.
    pub unused: Vec<String>,
}

impl SavedSettings {
    /// Derives the settings from the source's `generation_config.json`, or if that is empty from `config.json`, as transformers does.
    pub fn new(generation: &Entries, config: &Entries, decoding: &Decoding) -> SavedSettings {
        let in_config = in_model_config(config);
        let source = if generation.is_empty() { &in_config } else { generation };

        let mut saved = source.clone();
        saved.retain(|key, value| {
            if SAMPLING.contains(&key.as_str()) {
                decoding.sampler.is_none()
            } else {
                HARMLESS.contains(&key.as_str()) || is_neutral(key, value)
            }
        });
        saved.extend(decoding.sampler.into_iter().flat_map(Sampler::entries));

        // vLLM treats `max_new_tokens` as a cap that no request can exceed, so raise it to the run's limit.
        if let Some(limit) = saved.get_mut("max_new_tokens")
            && limit.as_u64().is_some_and(|limit| limit < decoding.max_tokens as u64)
        {
            *limit = decoding.max_tokens.into();
        }

        let unused = source.iter().filter(|(key, value)| saved.get(*key) != Some(*value) && !is_neutral(key, value));
        let unused = unused.map(|(key, value)| format!("{key}: {}", short(value))).collect();

        add_eos(&mut saved, &decoding.eos);
        let changed = (saved != *source).then(|| {
            // With this mark, transformers 4 would prefer the settings of config.json.
            saved.remove(FROM_MODEL_CONFIG);
            saved
        });
        SavedSettings { changed, unused }
    }
}

impl Sampler {
    fn entries(self) -> impl Iterator<Item = (String, Value)> {
        // Without `top_k: 0`, transformers keeps 50 tokens.
        let values = [
            json!(true),
            json!(self.temperature),
            json!(self.top_k.unwrap_or(0)),
            json!(self.top_p),
            json!(self.min_p),
        ];
        SAMPLING.map(String::from).into_iter().zip(values).filter(|(_, value)| !value.is_null())
    }
}

/// The generation settings in a `config.json`. The outer ones override those of the decoder.
fn in_model_config(config: &Entries) -> Entries {
    let is_setting = |key: &str| SAMPLING.contains(&key) || FACTORS.contains(&key) || IN_MODEL_CONFIG.contains(&key);
    let decoder = config.get("text_config").and_then(Value::as_object);
    let settings =
        decoder.into_iter().flatten().chain(config).filter(|(key, value)| is_setting(key) && !value.is_null());
    settings.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Whether a setting has the value that switches it off.
fn is_neutral(key: &str, value: &Value) -> bool {
    let neutral = if FACTORS.contains(&key) { 1.0 } else { 0.0 };
    // A token id of 0 is a real token, and does not mean "off".
    is_off(value) || (value.as_f64() == Some(neutral) && !key.ends_with("_id"))
}

/// Appends the end tokens that are not listed yet.
fn add_eos(settings: &mut Entries, eos: &[u32]) {
    let mut ids = match settings.get(EOS) {
        Some(Value::Array(ids)) => ids.clone(),
        Some(Value::Null) | None => vec![],
        Some(id) => vec![id.clone()],
    };
    let missing = Vec::from_iter(eos.iter().map(|id| json!(id)).filter(|id| !ids.contains(id)));
    if missing.is_empty() {
        return;
    }

    ids.extend(missing);
    settings.insert(EOS.into(), if ids.len() == 1 { ids.remove(0) } else { ids.into() });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(generation: Value, config: Value, decoding: &Decoding) -> (Value, Vec<String>) {
        let [generation, config] = [generation, config].map(|json| json.as_object().cloned().unwrap_or_default());
        let SavedSettings { changed, mut unused } = SavedSettings::new(&generation, &config, decoding);
        unused.sort();
        (json!(changed), unused)
    }

    fn ending_at(eos: &[u32]) -> Decoding {
        Decoding { eos: eos.to_vec(), ..Decoding::default() }
    }

    #[test]
    fn saved_settings_list_every_end_token_of_the_run() {
        let source = json!({"eos_token_id": [7, 8], "temperature": 0.6});
        let config = json!({"eos_token_id": 7, "pad_token_id": 0, "vocab_size": 9});
        for (generation, eos, expected) in [
            (source.clone(), vec![8], Value::Null),
            (source, vec![5, 7], json!({"eos_token_id": [7, 8, 5], "temperature": 0.6})),
            (json!({}), vec![7], Value::Null),
            (json!({}), vec![5], json!({"eos_token_id": [7, 5], "pad_token_id": 0})),
            (json!({"_from_model_config": true}), vec![7], json!({"eos_token_id": 7})),
        ] {
            assert_eq!(saved(generation, config.clone(), &ending_at(&eos)), (expected, vec![]));
        }
    }

    #[test]
    fn saved_settings_remove_and_report_unknown_settings() {
        let source =
            json!({"forced_bos_token_id": 0, "min_length": 0, "new_penalty": 2, "num_beams": 1, "use_cache": true});
        let (changed, unused) = saved(source, json!({}), &Decoding::default());
        assert_eq!(changed, json!({"min_length": 0, "num_beams": 1, "use_cache": true}));
        assert_eq!(unused, ["forced_bos_token_id: 0", "new_penalty: 2"]);

        let config = json!({"text_config": {"repetition_penalty": 1.2}, "eos_token_id": 1});
        let (changed, unused) = saved(json!({}), config, &ending_at(&[1]));
        assert_eq!(changed, json!({"eos_token_id": 1}));
        assert_eq!(unused, ["repetition_penalty: 1.2"]);
    }

    #[test]
    fn saved_settings_take_the_sampler_of_the_run() {
        let sampler = Sampler { temperature: 0.7, top_k: None, top_p: None, min_p: Some(0.1) };
        let decoding = Decoding { eos: vec![], sampler: Some(sampler), max_tokens: 100 };
        let source = json!({"do_sample": true, "max_new_tokens": 10, "temperature": 0.7, "top_k": 20, "top_p": 0.8});

        let (changed, unused) = saved(source, json!({}), &decoding);
        assert_eq!(
            changed,
            json!({"do_sample": true, "max_new_tokens": 100, "min_p": 0.1, "temperature": 0.7, "top_k": 0})
        );
        assert_eq!(unused, ["max_new_tokens: 10", "top_k: 20", "top_p: 0.8"]);
    }
}
