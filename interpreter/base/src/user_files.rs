//! The user's files in the folders that a run replaces or removes. A run deletes only what it has written. What cannot stay where it
//! is moves to [`FOLDER`].
//!
//! These files move: an edited file that each save writes anew, other weights that would be loaded instead of the new
//! ones, and anything in a resume state or in a checkpoint that expires. A model card or a Modelfile of version 0.4.0
//! that still ends with its line "Written by rlhf" also moves, without a notice.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::save_index::{INDEX, SaveIndex};
use crate::saved_files::{RECORD, SavedFiles};
use crate::{disk, untrusted};

/// The folder in a run directory for the user's files that had to move.
pub const FOLDER: &str = "user-files";

/// The files that a run writes into a kept checkpoint beside its models.
const BESIDE_MODELS: [&str; 3] = ["score.json", "metrics.jsonl", "samples.jsonl"];

/// The kinds of folder that a run saves.
#[derive(Clone, Copy, PartialEq)]
pub enum FolderKind {
    Model,
    /// A kept checkpoint, which has a folder for each model.
    Checkpoint,
    State,
}

/// The entries of a saved folder, as relative paths.
#[derive(Default)]
pub struct Contents {
    /// The run's files and subfolders, each subfolder after its entries.
    pub own: Vec<PathBuf>,
    /// The user's files, links and whole subfolders.
    pub users: Vec<PathBuf>,
}

impl Contents {
    /// Divides a folder of the run in `run`. A missing folder has no entries, and neither has a symlink.
    pub fn of(run: &Path, folder: &Path, kind: FolderKind) -> io::Result<Contents> {
        let mut contents = Contents::default();
        if !folder.symlink_metadata().is_ok_and(|folder| folder.is_dir()) {
            return Ok(contents);
        }
        if kind == FolderKind::Model {
            contents.add_model(folder, Path::new(""))?;
            return Ok(contents);
        }

        let index = SaveIndex::open(folder).ok().flatten();
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            // The state of a new branch has its parent's models before the branch has saved any.
            let has_record = entry.path().join(RECORD).exists();
            let is_saved = has_record || entry.path().join("iteration.json").exists();
            let is_model = is_saved && run.join(&name).is_dir() || has_record && kind == FolderKind::State;
            let is_own_file = match &index {
                _ if kind == FolderKind::Checkpoint => BESIDE_MODELS.contains(&&*name),
                Some(index) => name == INDEX || index.files.contains_key(&name),
                // States of the earliest formats have no index.
                None => name.ends_with(".json") || name.ends_with(".safetensors"),
            };

            let path = PathBuf::from(entry.file_name());
            match entry.file_type()?.is_dir() {
                true if is_model => contents.add_model(folder, &path)?,
                false if is_own_file => contents.own.push(path),
                _ => contents.users.push(path),
            }
        }
        Ok(contents)
    }

    /// Adds the model at a path within `folder`.
    fn add_model(&mut self, folder: &Path, model: &Path) -> io::Result<()> {
        let model_folder = folder.join(model);
        let record = SavedFiles::of(&model_folder)?;
        let mut subfolders = vec![PathBuf::new()];
        let mut visited = 0;
        while let Some(subfolder) = subfolders.get(visited).cloned() {
            visited += 1;
            for entry in fs::read_dir(model_folder.join(&subfolder))? {
                let entry = entry?;
                let path = subfolder.join(entry.file_name());
                match entry.file_type()?.is_dir() {
                    true if record.lists(&path) => subfolders.push(path),
                    false if path == Path::new(RECORD) || record.is_unchanged(&model_folder, &path) => {
                        self.own.push(model.join(path));
                    }
                    _ => self.users.push(model.join(path)),
                }
            }
        }
        self.own.extend(subfolders.iter().rev().map(|subfolder| model.join(subfolder)));
        Ok(())
    }

    /// Deletes the run's entries from a folder in [`FOLDER`]. Returns a notice if the user's remain there.
    pub fn clear(&self, folder: &Path) -> Option<String> {
        for path in self.own.iter().map(|entry| folder.join(entry)) {
            // A subfolder with files of the user is not empty, and stays.
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path));
        }
        let _ = fs::remove_dir(folder);
        let _ = fs::remove_dir(disk::parent(folder));
        folder.exists().then(|| format!("files that you added or edited have moved to {}", folder.display()))
    }
}

/// Returns an unused path in [`FOLDER`] that is named after a saved folder: `user-files/policy-1`.
pub fn unused_path(run: &Path, folder: &Path) -> io::Result<PathBuf> {
    untrusted::folder(&run.join(FOLDER))?;
    let name = folder.strip_prefix(run).unwrap_or(folder).to_string_lossy().replace('/', "-");
    Ok(disk::unused_path(&run.join(FOLDER), &name))
}

/// Removes a saved folder, and returns a notice if the user had files there. It is renamed first, so that nothing reads a part of
/// it. `trash` is the new name of a folder without such files.
pub fn remove(run: &Path, folder: &Path, kind: FolderKind, trash: &Path) -> io::Result<Option<String>> {
    let contents = Contents::of(run, folder, kind)?;
    if contents.users.is_empty() {
        fs::rename(folder, trash)?;
        return fs::remove_dir_all(trash).map(|()| None);
    }

    let aside = unused_path(run, folder)?;
    fs::rename(folder, &aside)?;
    Ok(contents.clear(&aside))
}
