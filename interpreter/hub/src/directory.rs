//! Required files of a checkpoint directory, and advice if some are missing.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use rlhf_checkpoint::files;
use rlhf_graph::{Init, Model};

/// Description of the weight files that a rank reads.
const WEIGHTS: &str = "weights (model.safetensors, or model.safetensors.index.json with its shards)";

/// The parts of a checkpoint that a model needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parts {
    /// Configuration, tokenizer and weights.
    All,
    /// Configuration and tokenizer, for randomly initialised weights.
    Shape,
    /// Configuration alone, for planning. A tokenizer is downloaded too if there is one, to count prompt tokens.
    Config,
}

impl Parts {
    /// Returns the parts that a run reads of a model's checkpoint.
    pub fn of(model: &Model) -> Parts {
        match model.init {
            Init::Checkpoint => Parts::All,
            Init::Random => Parts::Shape,
        }
    }
}

/// Describes the required parts that are missing.
pub fn missing(dir: &Path, parts: Parts) -> Vec<String> {
    let mut missing = vec![];
    if !dir.join(files::CONFIG).is_file() {
        missing.push(files::CONFIG.to_string());
    }

    let index = dir.join(files::INDEX);
    // A rank prefers the single file if there is an index too.
    if parts == Parts::All && !dir.join(files::WEIGHTS).is_file() {
        let shards = shards(&std::fs::read_to_string(index).unwrap_or_default());
        if shards.is_empty() {
            missing.push(WEIGHTS.to_string());
        }
        missing.extend(shards.into_iter().filter(|shard| !dir.join(shard).is_file()));
    }

    if parts != Parts::Config && !files::locate(dir, files::TOKENIZER).is_file() {
        missing.push("tokenizer.json".to_string());
    }
    missing
}

/// The weight files that a rank reads.
pub fn weight_files(dir: &Path) -> Vec<PathBuf> {
    let single = dir.join(files::WEIGHTS);
    if single.is_file() {
        return vec![single];
    }
    let index = std::fs::read_to_string(dir.join(files::INDEX)).unwrap_or_default();
    shards(&index).iter().map(|shard| dir.join(shard)).collect()
}

/// Returns the help line for an incomplete checkpoint.
pub fn advice(dir: &Path) -> String {
    if !dir.is_dir() {
        return "a checkpoint is a directory, not a file".into();
    }

    // A run directory has its models in subfolders.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut children: Vec<_> = entries.map(|entry| entry.path()).collect();
    children.sort();
    if let Some(model) = children.iter().find(|child| missing(child, Parts::All).is_empty()) {
        return format!("there is one inside: `{}`", model.display());
    }

    let names = children.iter().filter_map(|path| path.file_name());
    let names: Vec<String> = names.map(|name| name.to_string_lossy().into()).collect();
    let lacks_weights = missing(dir, Parts::All).len() > missing(dir, Parts::Shape).len();
    if lacks_weights && names.iter().any(|name| name.ends_with(".safetensors")) {
        return "the weights are one file `model.safetensors`, or the shards that \
                `model.safetensors.index.json` names"
            .into();
    }
    conversion_advice(&names, "dir")
}

/// Returns the help line for a model in an unsupported format; `location` is a Python expression for its path or id.
pub fn conversion_advice(names: &[String], location: &str) -> String {
    let has = |ending: &str| names.iter().any(|name| name.ends_with(ending));
    let has_safetensors = has(".safetensors");

    if !has_safetensors && (has(".bin") || has(".pt") || has(".pth")) {
        return format!(
            "weights are read as safetensors; convert with \
             `AutoModelForCausalLM.from_pretrained({location}).save_pretrained(\"mine\")`"
        );
    }
    if !has_safetensors && has(".gguf") {
        return "GGUF files are not supported; a checkpoint has config.json, model.safetensors and tokenizer.json"
            .into();
    }
    if !has("tokenizer.json") && (has("tokenizer.model") || has("vocab.json")) {
        return format!(
            "a tokenizer is read as tokenizer.json; convert with \
             `AutoTokenizer.from_pretrained({location}).save_pretrained(\"mine\")`"
        );
    }
    "a checkpoint directory has config.json, model.safetensors and tokenizer.json".into()
}

/// Returns the shard files that an index names; empty if the text is no index.
pub fn shards(index: &str) -> BTreeSet<String> {
    let value: serde_json::Value = serde_json::from_str(index).unwrap_or_default();
    let map = value["weight_map"].as_object();
    map.into_iter().flat_map(|map| map.values()).filter_map(|file| Some(file.as_str()?.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_file_check_accepts_a_single_weight_file_or_all_shards() {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let dir = folder.path();
        let write = |name: &str, text: &str| {
            std::fs::write(dir.join(name), text).expect("a small file");
        };

        write("config.json", "{}");
        write("tokenizer.json", "{}");
        write("a.safetensors", "");
        assert_eq!(missing(dir, Parts::All), [WEIGHTS]);
        assert!(missing(dir, Parts::Shape).is_empty());
        assert!(advice(dir).contains("`model.safetensors`"));

        let index = r#"{"weight_map": {"x": "a.safetensors", "y": "b.safetensors"}}"#;
        write("model.safetensors.index.json", index);
        assert_eq!(missing(dir, Parts::All), ["b.safetensors"]);
        write("b.safetensors", "");
        assert!(missing(dir, Parts::All).is_empty());

        write("model.safetensors.index.json", "{}");
        assert_eq!(missing(dir, Parts::All), [WEIGHTS]);
        write("model.safetensors", "");
        assert!(missing(dir, Parts::All).is_empty());
    }
}
