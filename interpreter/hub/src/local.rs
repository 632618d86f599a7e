//! Lookup of checkpoints that are already on this machine, without network access.

use std::path::{Path, PathBuf};

use rlhf_base::files;

use super::repo_id::{RepoId, RepoKind};
use super::settings::Settings;
use super::{adapter, adapter_base, cached_snapshot, is_path};

/// Finds the folder of a checkpoint whose tokenizer is local; its weights may be missing.
pub fn local_tokenizer(checkpoint: &str, folder: &Path) -> Option<PathBuf> {
    folder_with_file(checkpoint, folder, "tokenizer.json")
}

/// Finds the folder of a checkpoint whose configuration is local, which gives its size.
pub fn local_config(checkpoint: &str, folder: &Path) -> Option<PathBuf> {
    // Some tools leave a `config.json` beside an adapter, but a run reads that of the base.
    let base = adapter(checkpoint, folder).and_then(|dir| adapter_base(&dir, folder).ok());
    base.as_deref().into_iter().chain([checkpoint]).find_map(|name| folder_with_file(name, folder, "config.json"))
}

/// The name under which another program loads a checkpoint, or an adapter's base: an absolute path, or a hub id. The second value
/// is the revision of a hub id that names one.
pub fn portable_name(checkpoint: &str, folder: &Path) -> (String, Option<String>) {
    let base = adapter(checkpoint, folder).and_then(|dir| adapter::base(&dir, folder).ok());
    let name = base.as_deref().unwrap_or(checkpoint);
    let path = files::find(folder, name).and_then(|path| std::path::absolute(path).ok());
    match (path, name.split_once('@')) {
        (Some(path), _) => (path.display().to_string(), None),
        (None, Some((id, revision))) if !is_path(name) => (id.into(), Some(revision.into())),
        (None, _) => (name.into(), None),
    }
}

/// Returns the checkpoint's directory or cached snapshot, if it has `file`. `folder` is the program's folder.
fn folder_with_file(checkpoint: &str, folder: &Path, file: &str) -> Option<PathBuf> {
    let directory = files::find(folder, checkpoint).or_else(|| {
        if is_path(checkpoint) {
            return None;
        }
        let name = RepoId::parse(checkpoint, RepoKind::Model)?;
        Some(cached_snapshot(&Settings::of_environment(), &name)?.folder)
    })?;
    if rlhf_checkpoint::files::locate(&directory, file).is_file() {
        return Some(directory);
    }

    // Files that an adapter lacks are in its base model, which must not be another adapter.
    if !adapter::is_adapter(&directory) {
        return None;
    }
    let base = adapter_base(&directory, folder).ok()?;
    folder_with_file(&base, folder, file)
}
