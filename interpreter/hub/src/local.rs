//! Lookup of checkpoints that are already on this machine, without network access.

use std::path::{Path, PathBuf};

use rlhf_base::files;

use super::repo_id::{RepoId, RepoKind};
use super::settings::Settings;
use super::{adapter, cached_snapshot, home, is_path};

/// Finds the folder of a checkpoint whose tokenizer is local; its weights may be missing.
pub fn local_tokenizer(checkpoint: &str, folder: &Path) -> Option<PathBuf> {
    with(checkpoint, folder, "tokenizer.json")
}

/// Finds the folder of a checkpoint whose configuration is local, which gives its size.
pub fn local_config(checkpoint: &str, folder: &Path) -> Option<PathBuf> {
    with(checkpoint, folder, "config.json")
}

fn with(checkpoint: &str, folder: &Path, file: &str) -> Option<PathBuf> {
    let expanded = home(checkpoint);
    let found = files::find(folder, &expanded).or_else(|| {
        let name = RepoId::parse(checkpoint, RepoKind::Model).filter(|_| !is_path(checkpoint))?;
        Some(cached_snapshot(&Settings::of_environment(), &name)?.folder)
    })?;
    if found.join(file).is_file() {
        return Some(found);
    }
    // Files that an adapter lacks are in its base model.
    let base = adapter::is_adapter(&found).then(|| adapter::base(&found).ok())??;
    let is_whole = adapter(&base, folder).is_none();
    is_whole.then(|| with(&base, folder, file))?
}
