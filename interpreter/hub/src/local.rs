//! Checkpoints that are on this machine already, looked at without downloading anything.

use std::path::{Path, PathBuf};

use super::name::{Name, RepoKind};
use super::settings::Settings;
use super::{adapter, home, is_path, kept};
use rlhf_base::files;

/// The folder of a checkpoint whose tokenizer is here; its weights may be missing.
pub fn local(checkpoint: &str, folder: &Path) -> Option<PathBuf> {
    with(checkpoint, folder, "tokenizer.json")
}

/// The folder of a checkpoint whose configuration is here: enough to know how large it is.
pub fn outline(checkpoint: &str, folder: &Path) -> Option<PathBuf> {
    with(checkpoint, folder, "config.json")
}

fn with(checkpoint: &str, folder: &Path, file: &str) -> Option<PathBuf> {
    let expanded = home(checkpoint);
    let found = files::find(folder, &expanded).or_else(|| {
        let name = Name::parse(checkpoint, RepoKind::Model).filter(|_| !is_path(checkpoint))?;
        Some(kept(&Settings::of_environment(), &name)?.folder)
    })?;
    if found.join(file).is_file() {
        return Some(found);
    }
    // What an adapter does not have is in the checkpoint under it.
    let base = adapter::is_adapter(&found).then(|| adapter::base(&found).ok())??;
    let is_whole = adapter(&base, folder).is_none();
    is_whole.then(|| with(&base, folder, file))?
}
