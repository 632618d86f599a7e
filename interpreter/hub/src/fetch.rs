//! Download of checkpoints by their Hugging Face id, and the selection of their files.

use std::path::PathBuf;

use rlhf_checkpoint::files::{ADAPTER_CONFIG, CONFIG, INDEX, WEIGHTS, untouched};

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

/// Returns a checkpoint's cache directory with these parts; with only its configuration if the model is unsupported. The hub is
/// contacted only if a file is, or may be, missing.
pub fn resolve(
    settings: &Settings,
    name: &RepoId,
    (parts, weights): (Parts, Weights),
    observer: &dyn Observer,
) -> Result<PathBuf, HubError> {
    let there = cached_snapshot(settings, name);
    let has_parts = |there: &Snapshot| directory::missing(&there.folder, parts).is_empty();
    let is_done = |there: &&Snapshot| {
        let is_listed = || there.files().is_some_and(|f| lacking(&f, parts).is_none());
        is_refused(&there.folder) || is_whole(there) && (has_parts(there) || weights == Weights::Skip && is_listed())
    };
    if let Some(there) = there.as_ref().filter(is_done) {
        return Ok(there.folder.clone());
    }
    match (Remote::open(settings, name, observer), there.filter(has_parts)) {
        (Ok(remote), _) => fetch(remote, &name.id, parts, weights),
        // The cached files suffice. The fallback is reported later, when the weights are requested.
        (Err(_), Some(there)) if weights == Weights::Skip => Ok(there.folder),
        (Err(failure), Some(there)) => {
            remote::report_fallback(&failure, settings, name, observer);
            Ok(there.folder)
        }
        (Err(failure), None) => Err(failure),
    }
}

/// Returns the first required file that a repository's list lacks.
fn lacking(files: &[String], parts: Parts) -> Option<&'static str> {
    let has = |file: &str| files.iter().any(|f| f == file);
    match parts {
        _ if !has(CONFIG) => Some(CONFIG),
        Parts::All | Parts::Shape if !has("tokenizer.json") => Some("tokenizer.json"),
        Parts::All if !has(WEIGHTS) && !has(INDEX) => Some(WEIGHTS),
        _ => None,
    }
}

/// Whether all configuration and tokenizer files are cached: the chat template or the end-of-turn token may be in any of them.
fn is_whole(there: &Snapshot) -> bool {
    let files = there.files();
    files.is_some_and(|files| texts(&files).iter().all(|file| there.has(file)))
}

/// Selects a repository's configuration and tokenizer files. Saved checkpoints carry them too, for other tools.
fn texts(files: &[String]) -> Vec<&str> {
    let is_known = |file: &str| file == CONFIG || untouched().any(|known| known == file);
    let files = files.iter().map(String::as_str);
    files.filter(|file| is_known(file) || file.starts_with(TEMPLATES)).collect()
}

/// Downloads a checkpoint's missing files, and returns its directory.
fn fetch(remote: Remote, id: &str, parts: Parts, weights: Weights) -> Result<PathBuf, HubError> {
    let has = |file: &str| remote.files.iter().any(|f| f == file);
    let lacks = |what: &str| HubError {
        lacks_files: true,
        ..HubError::permanent(format!("the hub has no {what} for it")).help(other(id, &remote.files))
    };
    if has(CONFIG) {
        remote.text(CONFIG)?;
        if is_refused(&remote.snapshot.folder) {
            return remote.keep();
        }
    }
    if let Some(file) = lacking(&remote.files, parts) {
        return Err(lacks(file));
    }
    let wants_weights = parts == Parts::All && weights == Weights::Fetch;
    let shards =
        if wants_weights && !has(WEIGHTS) { directory::shards(&remote.text(INDEX)?) } else { Default::default() };
    let mut files = texts(&remote.files);
    if wants_weights {
        match has(WEIGHTS) {
            true => files.push(WEIGHTS),
            false if shards.is_empty() => return Err(lacks(WEIGHTS)),
            false => files.extend(shards.iter().map(String::as_str)),
        }
    }
    if let Some(shard) = files.iter().find(|file| !has(file)) {
        return Err(lacks(shard));
    }
    remote.download(&files)?;
    remote.keep()
}

/// Returns the help line for a repository in an unsupported format.
fn other(id: &str, files: &[String]) -> String {
    if files.iter().any(|file| file == ADAPTER_CONFIG) {
        format!("it is an adapter: `hf download {id} --local-dir mine`, then use `mine` as the checkpoint")
    } else {
        directory::other(files, &format!("\"{id}\""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_run_reads_is_not_fetched() {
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
            texts(&files),
            ["additional_chat_templates/tools.jinja", "chat_template.json", "config.json", "tokenizer.model"]
        );
    }
}
