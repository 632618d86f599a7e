//! Download of checkpoints by their Hugging Face id, and the selection of their files.

use std::path::PathBuf;

use rlhf_checkpoint::files::{ADAPTER_CONFIG, COMPAT, COMPAT_FOLDER, CONFIG, INDEX, TOKENIZER, WEIGHTS, untouched};

use super::cache::Snapshot;
use super::cached_snapshot;
use super::directory::{self, Parts};
use super::error::HubError;
use super::progress::Observer;
use super::remote::{self, Remote};
use super::repo_id::RepoId;
use super::settings::Settings;
use super::unloadable::is_refused;

/// Folder in which transformers stores additional chat templates.
const TEMPLATES: &str = "additional_chat_templates/";

/// Whether weights are downloaded, or only looked up in the hub's file list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weights {
    Fetch,
    Skip,
}

/// Returns a checkpoint's directory in the cache, after downloading those of the `parts` that are missing. The hub is
/// contacted only if a file is, or may be, missing. Of an unsupported model only `config.json` is downloaded, which is
/// enough to refuse it.
pub fn resolve(
    settings: &Settings,
    name: &RepoId,
    parts: Parts,
    weights: Weights,
    observer: &dyn Observer,
) -> Result<PathBuf, HubError> {
    let snapshot = cached_snapshot(settings, name);
    let has_parts = |snapshot: &Snapshot| directory::missing(&snapshot.folder, parts).is_empty();
    // If weights are skipped, they need not be cached: it is enough that the cached file list shows them on the hub.
    let is_sufficient = |snapshot: &&Snapshot| {
        let hub_has_parts = || snapshot.files().is_some_and(|listed| first_missing(&listed, parts).is_none());
        is_refused(&snapshot.folder)
            || has_text_files(snapshot) && (has_parts(snapshot) || weights == Weights::Skip && hub_has_parts())
    };
    if let Some(snapshot) = snapshot.as_ref().filter(is_sufficient) {
        return Ok(snapshot.folder.clone());
    }

    match (Remote::open(settings, name, observer), snapshot.filter(has_parts)) {
        (Ok(remote), _) => fetch(remote, &name.id, parts, weights),
        // The cached files suffice. The fallback is reported later, when the weights are requested.
        (Err(_), Some(snapshot)) if weights == Weights::Skip => Ok(snapshot.folder),
        (Err(failure), Some(snapshot)) => {
            remote::report_fallback(&failure, settings, name, observer);
            Ok(snapshot.folder)
        }
        (Err(failure), None) => Err(failure),
    }
}

/// The record of how a run has prompted the model that it uploaded.
const PROMPTING: &str = "prompting.json";

/// Returns the first required file that a repository's list lacks.
fn first_missing(files: &[String], parts: Parts) -> Option<&'static str> {
    let has = |file: &str| files.iter().any(|listed| listed == file);
    if !has(CONFIG) {
        return Some(CONFIG);
    }
    match parts {
        Parts::All | Parts::Shape if !has(TOKENIZER) && !has(&format!("{COMPAT_FOLDER}/{TOKENIZER}")) => {
            Some(TOKENIZER)
        }
        Parts::All if !has(WEIGHTS) && !has(INDEX) => Some(WEIGHTS),
        _ => None,
    }
}

/// Whether all configuration and tokenizer files are cached: the chat template or the end-of-turn token may be in any of them.
fn has_text_files(snapshot: &Snapshot) -> bool {
    let files = snapshot.files();
    files.is_some_and(|files| text_files(&files).iter().all(|file| snapshot.has(file)))
}

/// Selects a repository's configuration and tokenizer files. Saved checkpoints carry them too, for other tools.
fn text_files(files: &[String]) -> Vec<&str> {
    let is_known = |file: &str| file == CONFIG || untouched().any(|known| known == file);
    let is_compat = |file: &str| {
        file.split_once('/').is_some_and(|(folder, name)| folder == COMPAT_FOLDER && COMPAT.contains(&name))
    };
    let needs_compat = !files.iter().any(|file| file == TOKENIZER);

    let files = files.iter().map(String::as_str);
    files.filter(|file| is_known(file) || needs_compat && is_compat(file) || file.starts_with(TEMPLATES)).collect()
}

/// Downloads a checkpoint's missing files, and returns its directory.
fn fetch(remote: Remote, id: &str, parts: Parts, weights: Weights) -> Result<PathBuf, HubError> {
    let has = |file: &str| remote.files.iter().any(|listed| listed == file);
    let missing_file = |what: &str| HubError {
        lacks_files: true,
        ..HubError::permanent(format!("the hub has no {what} for it")).help(conversion_advice(id, &remote.files))
    };

    // The configuration comes first, so that nothing more of an unsupported model is downloaded.
    if has(CONFIG) {
        remote.text(CONFIG)?;
        if is_refused(&remote.snapshot.folder) {
            return remote.finish();
        }
    }
    if let Some(file) = first_missing(&remote.files, parts) {
        return Err(missing_file(file));
    }

    let wants_weights = parts == Parts::All && weights == Weights::Fetch;
    let shards =
        if wants_weights && !has(WEIGHTS) { directory::shards(&remote.text(INDEX)?) } else { Default::default() };
    let mut files = text_files(&remote.files);
    // Checks find an adapter beside the weights by the first, and a new stage inherits from the second.
    files.extend([ADAPTER_CONFIG, PROMPTING].into_iter().filter(|file| has(file)));
    if wants_weights {
        match has(WEIGHTS) {
            true => files.push(WEIGHTS),
            false if shards.is_empty() => return Err(missing_file(WEIGHTS)),
            false => files.extend(shards.iter().map(String::as_str)),
        }
    }
    if let Some(shard) = files.iter().find(|file| !has(file)) {
        return Err(missing_file(shard));
    }

    remote.download(&files)?;
    remote.finish()
}

/// Returns the help line for a repository in an unsupported format.
fn conversion_advice(id: &str, files: &[String]) -> String {
    if files.iter().any(|file| file == ADAPTER_CONFIG) {
        format!("it is an adapter: `hf download {id} --local-dir mine`, then use `mine` as the checkpoint")
    } else {
        directory::conversion_advice(files, &format!("\"{id}\""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_files_selects_only_configuration_and_tokenizer() {
        let files = [
            "README.md",
            "additional_chat_templates/tools.jinja",
            "chat_template.json",
            "config.json",
            "consolidated.safetensors",
            "model.safetensors",
            "onnx/config.json",
            "pytorch_model.bin",
            "tokenizer.model",
        ]
        .map(String::from);
        assert_eq!(
            text_files(&files),
            ["additional_chat_templates/tools.jinja", "chat_template.json", "config.json", "tokenizer.model"]
        );
    }
}
