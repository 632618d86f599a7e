//! The folders from which servers load weights: `engine-RANK-LAUNCH/NUMBER-VERSION` in the run directory.
//!
//! A network file system caches names, so none is used twice.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::fault::Result;
use crate::save::Writers;

const PREFIX: &str = "engine-";

/// The exported versions of one leader. They are removed on drop.
pub struct VersionFolders {
    /// The run directory, absolute.
    out: PathBuf,
    name: String,
    /// Absolute folders by version.
    written: HashMap<String, PathBuf>,
    count: usize,
}

impl VersionFolders {
    /// Rank 0 removes the folders that a killed run has left.
    pub fn new(rank: usize, writers: &Writers) -> Result<VersionFolders> {
        let launch_id = format!("{:016x}", writers.token);
        if rank == 0
            && let Ok(entries) = fs::read_dir(&writers.out)
        {
            for entry in entries.flatten() {
                if entry.file_name().to_str().is_some_and(|name| is_of_other_launch(name, &launch_id)) {
                    remove(&entry.path());
                }
            }
        }

        Ok(VersionFolders {
            out: std::path::absolute(&writers.out)?,
            name: format!("{PREFIX}{rank}-{launch_id}"),
            written: HashMap::new(),
            count: 0,
        })
    }

    /// The absolute folder of a version. A new one is filled by `write`, which gets its path within the run directory.
    pub fn get_or_write(&mut self, version: &str, write: impl FnOnce(PathBuf) -> Result<()>) -> Result<PathBuf> {
        if !self.written.contains_key(version) {
            self.count += 1;
            let folder = Path::new(&self.name).join(format!("{}-{version}", self.count));
            write(folder.clone())?;
            self.written.insert(version.into(), self.out.join(folder));
        }
        Ok(self.written[version].clone())
    }

    /// Removes the versions that are no longer needed.
    pub fn retain(&mut self, is_needed: impl Fn(&str) -> bool) {
        for (_, folder) in self.written.extract_if(|version, _| !is_needed(version)) {
            remove(&folder);
        }
    }
}

impl Drop for VersionFolders {
    fn drop(&mut self) {
        remove(&self.out.join(&self.name));
    }
}

/// Whether `name` is `engine-RANK-LAUNCH` with a launch id other than `launch_id`.
fn is_of_other_launch(name: &str, launch_id: &str) -> bool {
    let Some((rank, id)) = name.strip_prefix(PREFIX).and_then(|rest| rest.split_once('-')) else { return false };
    let is_launch_id = id.len() == launch_id.len() && u64::from_str_radix(id, 16).is_ok();
    rank.parse::<usize>().is_ok() && is_launch_id && id != launch_id
}

fn remove(folder: &Path) {
    // A server may still have a file open on a network file system. The next start removes what stays.
    let _ = fs::remove_dir_all(folder);
}
