//! Hugging Face hub client: resolves the name of a checkpoint or a dataset to a local directory, the shared cache, or a
//! download into it.

mod adapter;
mod blob;
mod cache;
mod client;
mod dataset;
mod directory;
mod error;
mod fetch;
mod integrity;
mod local;
mod preview;
pub mod progress;
mod remote;
mod repo_id;
mod settings;
pub mod unloadable;

use std::path::{Path, PathBuf};

use rlhf_checkpoint::Error;
use rlhf_graph::diag::{Diagnostic, NO_CODE};
use rlhf_graph::source::Span;

use cache::{CachedRepo, Snapshot};
use fetch::Weights;
pub use preview::HubModel;
use preview::Unavailable;
use progress::Observer;
pub use repo_id::{RepoId, RepoKind};
use rlhf_base::files;
use settings::Settings;

pub use dataset::{dataset, local_dataset};
pub use directory::Parts;
pub use local::{local_config, local_tokenizer, portable_name};

/// The model that the shipped programs train.
pub const DEFAULT_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";

/// Finds or downloads the parts of a checkpoint. Fails for an unsupported model, and for damaged weights in the cache.
pub fn resolve(
    checkpoint: &str,
    span: Span,
    folder: &Path,
    parts: Parts,
    observer: &dyn Observer,
) -> Result<PathBuf, Box<Diagnostic>> {
    let directory = match local_path(checkpoint, span, folder, parts)? {
        Some(path) if adapter::is_adapter(&path) => {
            return resolve_base(&path, span, folder, parts, observer);
        }
        Some(path) => path,
        None => from_hub(checkpoint, span, parts, Weights::Fetch, observer).map_err(|e| e.diagnostic)?,
    };
    if let Some(refusal) = unloadable::refusal(checkpoint, &directory, span) {
        return Err(Box::new(refusal));
    }
    if parts == Parts::All {
        check_weights(&directory, span, observer)?;
    }
    Ok(directory)
}

/// Fails if a checkpoint's weights are in the cache and damaged.
pub fn check_weights(directory: &Path, span: Span, observer: &dyn Observer) -> Result<(), Box<Diagnostic>> {
    integrity::check_weights(directory, observer).map_err(|error| Box::new(unloadable::diagnostic(error, span)))
}

/// Whether a checkpoint is a hub id rather than a path.
fn is_id(checkpoint: &str, folder: &Path) -> bool {
    !is_path(checkpoint)
        && files::find(folder, checkpoint).is_none()
        && RepoId::parse(checkpoint, RepoKind::Model).is_some()
}

/// Resolves a hub id to its snapshot in the cache.
fn from_hub(
    checkpoint: &str,
    span: Span,
    parts: Parts,
    weights: Weights,
    observer: &dyn Observer,
) -> Result<PathBuf, Unavailable> {
    let name = RepoId::parse(checkpoint, RepoKind::Model).ok_or_else(|| {
        let help = "a Hugging Face id is `organisation/model`; a directory is given as \
                    `base=path/to/directory`";
        let why = format!("`{checkpoint}` is neither a directory nor a Hugging Face id");
        Unavailable { diagnostic: error_at(span, why.clone(), help.into()), lacks_files: false, why }
    })?;

    let settings = Settings::of_environment();
    let failure = match fetch::resolve(&settings, &name, parts, weights, observer) {
        Ok(directory) => return Ok(directory),
        Err(failure) => failure,
    };

    let cache_note = match (&settings.cache, cached_snapshot(&settings, &name)) {
        (None, _) => "no cache directory".to_string(),
        (Some(root), None) => format!("not in the cache ({})", root.display()),
        (Some(root), Some(snapshot)) => {
            let missing = describe_missing(&directory::missing(&snapshot.folder, parts));
            format!("in the cache ({}) there is {missing}", root.display())
        }
    };
    let help = failure.help.unwrap_or_else(|| {
        format!(
            "give a local directory instead, such as `base=path/to/directory`, or set HF_ENDPOINT to a reachable mirror; \
             {cache_note}"
        )
    });

    let message = format!("`{checkpoint}` is not on this machine and cannot be downloaded: {}", failure.message);
    Err(Unavailable {
        diagnostic: error_at(span, message, help),
        lacks_files: failure.lacks_files,
        why: failure.message,
    })
}

/// Returns a repository's cached snapshot.
fn cached_snapshot(settings: &Settings, name: &RepoId) -> Option<Snapshot> {
    CachedRepo::new(settings.cache.as_deref()?, name).snapshot()
}

/// Whether a directory has these parts of a checkpoint.
pub fn has_parts(directory: &Path, parts: Parts) -> bool {
    directory::missing(directory, parts).is_empty()
}

/// Resolves a checkpoint or an adapter to a local directory; `None` for a hub id. Downloads nothing.
pub fn local_path(
    checkpoint: &str,
    span: Span,
    folder: &Path,
    parts: Parts,
) -> Result<Option<PathBuf>, Box<Diagnostic>> {
    if let Some(path) = files::find(folder, checkpoint) {
        if adapter::is_adapter(&path) {
            return Ok(Some(path));
        }
        let missing = directory::missing(&path, parts);
        if missing.is_empty() {
            return Ok(Some(path));
        }
        let missing = describe_missing(&missing);
        let message = format!("`{checkpoint}` is not a complete checkpoint: {missing}");
        return Err(error_at(span, message, directory::advice(&path)));
    }
    if !is_path(checkpoint) {
        return Ok(None);
    }

    let similar = files::nearest(&files::within(folder, checkpoint));
    let similar = similar.or_else(|| files::nearest(Path::new(checkpoint)));
    let run = checkpoint.strip_prefix("runs/").and_then(|r| r.split('/').next());
    let help = match (similar, run) {
        (Some(similar), _) => format!("a similar name exists: `{}`", similar.display()),
        (None, Some(run)) => {
            format!("an earlier run must create it: `rlhf run PROGRAM --out runs/{run}`")
        }
        (None, None) => "a checkpoint is a directory with config.json, model.safetensors and \
                         tokenizer.json, or a Hugging Face id"
            .into(),
    };
    Err(error_at(span, format!("no directory `{checkpoint}`"), help))
}

fn error_at(span: Span, message: String, help: String) -> Box<Diagnostic> {
    Box::new(Diagnostic::error(NO_CODE, span, message).help(help))
}

/// Returns the directory of a checkpoint that is a PEFT adapter.
pub fn adapter(checkpoint: &str, folder: &Path) -> Option<PathBuf> {
    let path = files::find(folder, checkpoint)?;
    adapter::is_adapter(&path).then_some(path)
}

/// Returns the name of the checkpoint under the adapter in `dir`.
pub fn adapter_base(dir: &Path, folder: &Path) -> Result<String, Error> {
    let base = adapter::base(dir, folder)?;
    if adapter(&base, folder).is_some() {
        let error = Error::new(format!("the base `{base}` is an adapter as well"));
        return Err(error.help("merge that one into its base first"));
    }
    Ok(base)
}

/// Resolves an adapter's base model.
fn resolve_base(
    path: &Path,
    span: Span,
    folder: &Path,
    parts: Parts,
    observer: &dyn Observer,
) -> Result<PathBuf, Box<Diagnostic>> {
    let unusable = |why: Error| {
        let shown = path.display();
        let message = format!("the adapter `{shown}` cannot be used: {}", why.message);
        let mut diagnostic = Diagnostic::error(NO_CODE, span, message);
        diagnostic.help = why.help;
        Box::new(diagnostic)
    };

    let base = adapter_base(path, folder).map_err(unusable)?;
    resolve(&base, span, folder, parts, observer).map_err(|problem| Box::new(unloadable::of_base(*problem, path)))
}

/// Whether a name is written like a path rather than a hub id. The path need not exist.
fn is_path(checkpoint: &str) -> bool {
    // A revision, as in `org/set@refs/convert/parquet`, may have slashes of its own.
    let checkpoint = checkpoint.split('@').next().unwrap_or(checkpoint);
    checkpoint.starts_with(['.', '/', '~'])
        || checkpoint.ends_with('/')
        || checkpoint.matches('/').count() > 1
        // Runs save their models under `runs/`.
        || checkpoint.starts_with("runs/")
        // If `models` is a local folder, `models/mine` is a mistyped path.
        || checkpoint
            .split_once('/')
            .is_some_and(|(first, _)| Path::new(first).is_dir())
}

fn describe_missing(missing: &[String]) -> String {
    format!("no {}", missing.join(", no "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_path_tells_paths_from_hub_ids() {
        for path in ["./x", "/x", "~/x", "a/b/c", "models/", "runs/mine"] {
            assert!(is_path(path), "{path}");
        }
        assert!(!is_path("HuggingFaceTB/SmolLM2-135M-Instruct"));
        assert!(!is_path("gpt2"));
    }

    #[test]
    fn resolve_names_the_missing_files_of_a_directory() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::fs::write(dir.path().join("config.json"), "{}").expect("a small file");
        let name = dir.path().display().to_string();

        let error = resolve(&name, Span::default(), Path::new("."), Parts::All, &());
        let message = error.expect_err("the directory has no weights").message;
        assert!(
            message.contains("no weights (model.safetensors, or ") && message.ends_with("no tokenizer.json"),
            "{message}"
        );
    }
}
