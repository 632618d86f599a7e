//! Reads the configurations and splits that a Hugging Face dataset card declares.

use serde::Deserialize;
use serde_json::Value;
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy};

/// Files with this metadata: the card's front matter, and a YAML file that overrides it.
pub const CARDS: [&str; 2] = ["README.md", ".huggingface.yaml"];

/// One item of `configs:`.
#[derive(Debug, PartialEq)]
pub(crate) struct Configuration {
    pub name: String,
    /// Whether it is used when none is named.
    pub default: bool,
    /// `data_dir`: the folder of its files.
    pub folder: Option<String>,
    /// `data_files`: each split with its glob patterns. Without it, splits are inferred from file names.
    pub splits: Option<Vec<(String, Vec<String>)>>,
}

/// The part of a card's metadata that is read. A [`Value`] has several forms.
#[derive(Deserialize)]
struct Card {
    configs: Option<Vec<DeclaredConfiguration>>,
    dataset_info: Option<Value>,
}

#[derive(Deserialize)]
struct DeclaredConfiguration {
    config_name: String,
    default: Option<String>,
    data_dir: Option<String>,
    data_files: Option<Value>,
}

/// The declared configurations in order, possibly none. `text` reads a file of [`CARDS`].
///
/// The error names the file and the problem.
pub(crate) fn configurations(text: &dyn Fn(&str) -> Option<String>) -> Result<Vec<Configuration>, String> {
    for name in CARDS.into_iter().rev() {
        let Some(text) = text(name) else { continue };
        let yaml = if name.ends_with(".md") { front_matter(&text) } else { Some(text.as_str()) };
        // Other metadata is not parsed, so errors in it do not matter.
        let Some(yaml) = yaml.filter(|yaml| yaml.split(['\n', '\r', '\u{feff}']).any(|l| l.starts_with("configs")))
        else {
            continue;
        };

        let card = parse(yaml).map_err(|e| format!("{name} has invalid metadata: {e}"))?;
        if let Some(declared) = card.configs.filter(|declared| !declared.is_empty()) {
            let parsed: Result<Vec<_>, _> = declared.into_iter().map(configuration).collect();
            let mut configs = parsed.map_err(|e| format!("{name}: {e}"))?;
            if !configs.iter().any(|config| config.default) {
                let described = card.dataset_info.as_ref().and_then(described);
                for config in &mut configs {
                    config.default = Some(&config.name) == described.as_ref();
                }
            }
            return Ok(configs);
        }
    }
    Ok(vec![])
}

fn parse(yaml: &str) -> Result<Card, serde_saphyr::Error> {
    let options = serde_saphyr::options! {
        // Some cards have thousands of configurations, which share one anchor. The limits on expanding aliases remain.
        budget: serde_saphyr::budget! { max_events: usize::MAX, max_nodes: usize::MAX, enforce_alias_anchor_ratio: false },
        duplicate_keys: DuplicateKeyPolicy::LastWins,
        // Splits have names such as `no`, `007`, `2024_10` and `nan`.
        strict_booleans: true,
        leading_zero_numbers_as_strings: true,
        allow_numeric_underscores: false,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        with_snippet: false,
    };
    serde_saphyr::from_str_with_options(yaml, options)
}

/// The YAML front matter between two `---` lines.
fn front_matter(text: &str) -> Option<&str> {
    let text = text.trim_start_matches('\u{feff}').trim_start();
    let rest = text.strip_prefix("---")?;
    if !rest.starts_with(['\n', '\r']) {
        return None;
    }

    let mut end = 0;
    for line in rest.split_inclusive(['\n', '\r']) {
        if end > 0 && line.trim_end() == "---" {
            return Some(&rest[..end]);
        }
        end += line.len();
    }
    None
}

/// The configuration that `dataset_info` describes, if it describes a single one.
fn described(info: &Value) -> Option<String> {
    let only = match info {
        Value::Array(items) if items.len() == 1 => &items[0],
        _ => info,
    };
    only.get("config_name").and_then(text)
}

fn configuration(declared: DeclaredConfiguration) -> Result<Configuration, String> {
    let DeclaredConfiguration { config_name: name, default, data_dir, data_files } = declared;
    let invalid_files =
        || format!("`data_files` of `{name}` is neither a path, a list of paths, nor a list of `split` and `path`");
    Ok(Configuration {
        default: name == "default" || default.is_some_and(|d| matches!(&*d.to_lowercase(), "true" | "yes" | "on")),
        folder: data_dir,
        splits: data_files.map(|files| splits(&files).ok_or_else(invalid_files)).transpose()?,
        name,
    })
}

/// Parses the three forms of `data_files`.
fn splits(files: &Value) -> Option<Vec<(String, Vec<String>)>> {
    let split = |item: &Value| Some((text(&item["split"])?, paths(&item["path"])?));
    match files {
        Value::Array(items) if items.iter().any(Value::is_object) => items.iter().map(split).collect(),
        _ => Some(vec![("train".into(), paths(files)?)]),
    }
}

fn paths(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Array(paths) => paths.iter().map(text).collect(),
        _ => text(value).map(|path| vec![path]),
    }
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => value.as_str().map(String::from),
    }
}
