//! Checkpoints by their Hugging Face id: which files are needed, and which are fetched.

use std::path::PathBuf;

use rlhf_checkpoint::files::{ADAPTER_CONFIG, CONFIG, INDEX, WEIGHTS, untouched};

use super::cache::Snapshot;
use super::directory::{self, Parts};
use super::kept;
use super::name::Name;
use super::progress::Observer;
use super::refused::Refused;
use super::remote::{self, Remote};
use super::settings::Settings;
use super::unloadable::is_refused;

/// Where transformers keeps further templates.
const TEMPLATES: &str = "additional_chat_templates/";

/// Whether the weights among the parts are downloaded, or only looked for in the hub's list of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Weights {
    Fetch,
    Skip,
}

/// The directory of a checkpoint in the cache, with these parts; with only its configuration if that is refused. The hub is
/// asked only where something is missing, or may be.
pub fn resolve(
    settings: &Settings,
    name: &Name,
    (parts, weights): (Parts, Weights),
    observer: &dyn Observer,
) -> Result<PathBuf, Refused> {
    let there = kept(settings, name);
    let serves = |there: &Snapshot| directory::missing(&there.folder, parts).is_empty();
    let is_done = |there: &&Snapshot| {
        let is_listed = || {
            there
                .files()
                .is_some_and(|files| lacking(&files, parts).is_none())
        };
        is_refused(&there.folder)
            || is_whole(there) && (serves(there) || weights == Weights::Skip && is_listed())
    };
    if let Some(there) = there.as_ref().filter(is_done) {
        return Ok(there.folder.clone());
    }
    match (Remote::open(settings, name, observer), there.filter(serves)) {
        (Ok(remote), _) => fetch(remote, parts, weights),
        // Whatever else the hub has of it, this works. That is said when the weights are asked for.
        (Err(_), Some(there)) if weights == Weights::Skip => Ok(there.folder),
        (Err(refused), Some(there)) => {
            Ok(remote::instead(there, &refused, settings, name, observer))
        }
        (Err(refused), None) => Err(refused),
    }
}

/// The first file that these parts need and that a checkpoint's list lacks.
fn lacking(files: &[String], parts: Parts) -> Option<&'static str> {
    let has = |file: &str| files.iter().any(|f| f == file);
    let needs = [
        (CONFIG, !has(CONFIG)),
        (
            "tokenizer.json",
            parts != Parts::Config && !has("tokenizer.json"),
        ),
        (WEIGHTS, parts == Parts::All && !has(WEIGHTS) && !has(INDEX)),
    ];
    needs
        .into_iter()
        .find_map(|(file, is_lacking)| is_lacking.then_some(file))
}

/// Whether no file that concerns text is on the hub alone: the template or the end of a turn may be in it.
fn is_whole(there: &Snapshot) -> bool {
    let files = there.files();
    files.is_some_and(|files| texts(&files).iter().all(|file| there.has(file)))
}

/// What concerns configuration and text among the files that the hub has. A saved checkpoint has them too, for other
/// programs.
fn texts(files: &[String]) -> Vec<&str> {
    let is_known = |file: &str| file == CONFIG || untouched().any(|known| known == file);
    let files = files.iter().map(String::as_str);
    files
        .filter(|file| is_known(file) || file.starts_with(TEMPLATES))
        .collect()
}

/// Downloads what is missing of a checkpoint, and gives its directory.
fn fetch(remote: Remote, parts: Parts, weights: Weights) -> Result<PathBuf, Refused> {
    let has = |file: &str| remote.files.iter().any(|f| f == file);
    let lacks = |what: &str| Refused {
        lacks_files: true,
        ..Refused::last(format!("the hub has no {what} of it")).help(other(&remote))
    };
    if has(CONFIG) {
        remote.text(CONFIG)?;
        if is_refused(remote.folder()) {
            return remote.keep();
        }
    }
    if let Some(file) = lacking(&remote.files, parts) {
        return Err(lacks(file));
    }
    let wants_weights = parts == Parts::All && weights == Weights::Fetch;
    let shards = if wants_weights && !has(WEIGHTS) {
        directory::shards(&remote.text(INDEX)?)
    } else {
        Default::default()
    };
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

/// What to do with a model of another kind.
fn other(remote: &Remote) -> String {
    let id = remote.id();
    if remote.files.iter().any(|file| file == ADAPTER_CONFIG) {
        format!(
            "it is an adapter: `hf download {id} --local-dir mine`, then `mine` can stand for it"
        )
    } else {
        directory::other(&remote.files, &format!("\"{id}\""))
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
            [
                "additional_chat_templates/tools.jinja",
                "chat_template.json",
                "config.json",
                "tokenizer.model"
            ]
        );
    }
}
