//! The folder of a run directory that holds earlier resume states, each named by its iteration.

use std::fs;
use std::path::{Path, PathBuf};

/// The folder's name. It cannot collide with the folder of a saved model, since model names have no hyphens.
pub const FOLDER: &str = "kept-states";

/// The state after an iteration.
pub fn path(run: &Path, iteration: usize) -> PathBuf {
    run.join(FOLDER).join(iteration.to_string())
}

/// The iterations that have a state, in ascending order. Symlinks do not count.
pub fn iterations(run: &Path) -> Vec<usize> {
    let folder = run.join(FOLDER);
    let iteration_of = |entry: fs::DirEntry| {
        let iteration = entry.file_name().to_str()?.parse().ok()?;
        (entry.path() == path(run, iteration) && entry.file_type().ok()?.is_dir()).then_some(iteration)
    };

    let entries = fs::read_dir(&folder).into_iter().filter(|_| !folder.is_symlink()).flatten().flatten();
    let mut iterations = Vec::from_iter(entries.filter_map(iteration_of));
    iterations.sort_unstable();
    iterations
}
