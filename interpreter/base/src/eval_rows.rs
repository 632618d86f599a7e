//! The folder of a run directory that holds the rows of its evaluations, in one file per iteration.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// The folder's name. It cannot collide with the folder of a saved model, since model names have no hyphens.
pub const FOLDER: &str = "eval-rows";

/// The file of the evaluations after an iteration.
pub fn path(run: &Path, iteration: usize) -> PathBuf {
    run.join(FOLDER).join(format!("{iteration}.jsonl"))
}

/// The iterations that have a file, in ascending order. A symlink in place of the folder has none.
pub fn iterations(run: &Path) -> Vec<usize> {
    let folder = run.join(FOLDER);
    if folder.is_symlink() {
        return vec![];
    }

    let iteration_of = |entry: fs::DirEntry| {
        let file = entry.path();
        let iteration = file.file_stem()?.to_str()?.parse().ok()?;
        (file == path(run, iteration) && file.is_file()).then_some(iteration)
    };
    let mut iterations = Vec::from_iter(fs::read_dir(folder).into_iter().flatten().flatten().filter_map(iteration_of));
    iterations.sort_unstable();
    iterations
}

/// Removes the files of iteration `first` and all later ones.
pub fn remove_from(run: &Path, first: usize) -> io::Result<()> {
    let mut later = iterations(run).into_iter().filter(|iteration| *iteration >= first);
    later.try_for_each(|iteration| fs::remove_file(path(run, iteration)))
}

/// Removes the oldest files until the others take at most `max_bytes`. The first, the last and those of `kept` stay.
pub fn prune(run: &Path, max_bytes: u64, kept: &[usize]) -> io::Result<()> {
    let stored = iterations(run);
    let [_, between @ .., _] = &stored[..] else { return Ok(()) };
    let size = |iteration: &usize| fs::metadata(path(run, *iteration)).map_or(0, |file| file.len());

    let mut bytes: u64 = stored.iter().map(size).sum();
    for iteration in between.iter().filter(|iteration| !kept.contains(iteration)) {
        if bytes <= max_bytes {
            break;
        }
        bytes = bytes.saturating_sub(size(iteration));
        fs::remove_file(path(run, *iteration))?;
    }
    Ok(())
}

/// The checksum by which two evaluations recognize a prompt. It is stored, so it must not change between versions.
pub fn prompt_id(prompt: &str) -> u32 {
    crc32fast::hash(prompt.as_bytes())
}
