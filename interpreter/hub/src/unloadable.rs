//! D315 for a checkpoint whose `config.json` describes an unsupported model. Every command refuses it with this message.

use std::path::Path;

use rlhf_checkpoint::architecture::is_named;
use rlhf_checkpoint::{Config, Error, files};
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::source::Span;
use serde_json::Value;

/// Returns the error for `checkpoint`, whose configuration is in `dir`; `None` if it loads, or if the file is missing.
pub fn refusal(checkpoint: &str, dir: &Path, span: Span) -> Option<Diagnostic> {
    let (mut error, json) = load_error(dir)?;

    // The error names the file's path, which says little for a model in the cache. Parsing the JSON again gives the
    // error without the path, so that it can name the hub id instead.
    if super::is_id(checkpoint, Path::new("."))
        && files::is_snapshot(dir)
        && !json.is_null()
        && let Err(without_path) = Config::from_json(&json)
    {
        error = without_path.context(&format!("`{checkpoint}`"));
    }

    if let Some(reward) = classifier_reward(checkpoint, &json) {
        let model_help = error.help.map(|help| format!("; as a model, {help}")).unwrap_or_default();
        error.help = Some(format!("any text classifier can be a reward: `{reward}`{model_help}"));
    }
    Some(diagnostic(error, span))
}

/// Returns the error for a `checkpoint` whose whole weights in `dir` have an adapter beside them.
///
/// transformers applies such an adapter to these weights, and nothing tells whether they have it merged already. For a hub id,
/// it applies the adapter to the base that this names, so only one that names its own repository would be lost here.
pub fn stray_adapter(checkpoint: &str, dir: &Path, span: Span) -> Option<Diagnostic> {
    let config = rlhf_base::untrusted::read(&dir.join(files::ADAPTER_CONFIG)).ok()?;
    let is_stray = if super::is_id(checkpoint, Path::new(".")) && files::is_snapshot(dir) {
        let config: Value = serde_json::from_str(&config).ok()?;
        config["base_model_name_or_path"].as_str() == checkpoint.split('@').next()
    } else {
        [files::ADAPTER_WEIGHTS, "adapter_model.bin"].iter().any(|name| dir.join(name).is_file())
    };

    let message = format!("`{checkpoint}` holds both a whole model and an adapter");
    let help = "to apply the adapter, put its `adapter_*` files into a folder of their own, and name that folder. If the \
                weights have it merged already, remove those files";
    is_stray.then(|| Diagnostic::error(Code::UnusedCheckpointPart, span, message).help(help))
}

/// Adds to a problem with a checkpoint that the `adapter` has named it, since the user has not.
pub fn of_base(mut problem: Diagnostic, adapter: &Path) -> Diagnostic {
    let config = adapter.join(files::ADAPTER_CONFIG);
    let origin =
        format!("`base_model_name_or_path` in {} names it; correct that if the base has moved", config.display());
    problem.message = format!("the base of the adapter `{}`: {}", adapter.display(), problem.message);
    problem.help = Some([origin].into_iter().chain(problem.help).collect::<Vec<_>>().join("; "));
    problem
}

/// Whether `dir` has an unsupported configuration.
pub fn is_refused(dir: &Path) -> bool {
    load_error(dir).is_some()
}

/// Converts a checkpoint's read error to a diagnostic.
pub fn diagnostic(error: Error, span: Span) -> Diagnostic {
    let mut diagnostic = Diagnostic::error(Code::NoCheckpoint, span, error.message);
    diagnostic.help = error.help;
    diagnostic
}

/// Returns the configuration's load error with its JSON, which is null if it does not parse.
fn load_error(dir: &Path) -> Option<(Error, Value)> {
    let text = rlhf_base::untrusted::read(&dir.join(files::CONFIG)).ok()?;
    let json: Option<Value> = serde_json::from_str(&text).ok();
    // A configuration with sizes but no family is valid for planning, and is not meant to run.
    if json.as_ref().is_some_and(|json| !is_named(json)) {
        return None;
    }
    let mut error = Config::load(dir).err()?;
    let path = dir.join(files::CONFIG);
    if json.is_none() && files::cached_blob(&path).is_some() {
        error.help = Some(files::replacement_advice(&path));
    }
    Some((error, json.unwrap_or_default()))
}

/// Suggests a reward declaration for a sequence classifier, with its positive label or else its last.
fn classifier_reward(checkpoint: &str, config: &Value) -> Option<String> {
    config["architectures"][0].as_str()?.strip_suffix("ForSequenceClassification")?;

    let labels = config["id2label"].as_object().into_iter().flatten();
    let labels: Vec<&str> = labels.filter_map(|(_, label)| label.as_str()).collect();
    let positive = labels.iter().find(|label| label.eq_ignore_ascii_case("positive"));
    let label = positive.or(labels.last()).unwrap_or(&"LABEL_1");

    let name = if positive.is_some() { "positive" } else { "classified" };
    Some(format!(
        "reward {name}(t: text) -> float = python(\"std.classifier:Classifier\", args: {{ model: {checkpoint:?}, label: {label:?} }})"
    ))
}
