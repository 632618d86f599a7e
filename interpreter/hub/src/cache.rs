//! The huggingface_hub cache layout: `refs/main` holds a commit, and `snapshots/COMMIT/` links its files to the
//! content-addressed `blobs/`.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};

use serde::Deserialize;

use super::repo_id::RepoId;

/// One repository's folder in the cache.
#[derive(Clone, Debug)]
pub struct CachedRepo {
    folder: PathBuf,
    locks: PathBuf,
    revision: String,
}

impl CachedRepo {
    pub fn new(cache: &Path, name: &RepoId) -> CachedRepo {
        CachedRepo {
            folder: cache.join(name.folder()),
            locks: cache.join(".locks").join(name.folder()),
            revision: name.revision.clone(),
        }
    }

    /// Returns the revision's snapshot if it exists, even if incomplete.
    pub fn snapshot(&self) -> Option<Snapshot> {
        let reference = fs::read_to_string(self.folder.join("refs").join(&self.revision));
        // A revision without a file in `refs/` may itself be a commit.
        let commit = reference.unwrap_or_else(|_| self.revision.clone());
        let snapshot = self.snapshot_at(commit.trim());
        snapshot.folder.is_dir().then_some(snapshot)
    }

    /// Returns the paths of a commit's snapshot, which need not exist.
    pub fn snapshot_at(&self, commit: &str) -> Snapshot {
        Snapshot {
            folder: self.folder.join("snapshots").join(commit),
            list: self.folder.join(".files").join(commit),
            tree: self.folder.join("trees").join(format!("{commit}.json")),
        }
    }

    /// Returns the path of the blob with this ETag.
    pub fn blob(&self, etag: &str) -> PathBuf {
        self.folder.join("blobs").join(etag)
    }

    /// Links a blob into a snapshot.
    pub fn link(&self, etag: &str, snapshot: &Snapshot, file: &str) -> io::Result<()> {
        let blob = self.blob(etag);
        let link_path = snapshot.folder.join(file);
        let parent = link_path.parent().unwrap_or(&snapshot.folder);
        fs::create_dir_all(parent)?;

        // The link is relative, so that the cache can be moved. It climbs out of the file's folders and the two levels
        // of `snapshots/COMMIT`.
        let to_repo = "../".repeat(file.matches('/').count() + 2);
        let target = format!("{to_repo}blobs/{etag}");
        match std::os::unix::fs::symlink(&target, &link_path) {
            Ok(()) => Ok(()),
            Err(_) if link_path.exists() => Ok(()),
            // A dangling link to a deleted blob is replaced.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(&link_path)?;
                std::os::unix::fs::symlink(&target, &link_path)
            }
            // A file system without symlinks gets a copy.
            Err(_) => fs::copy(&blob, &link_path).map(|_| ()),
        }
    }

    /// Records the revision's commit and its full file list.
    pub fn record_commit(&self, commit: &str, files: &[String]) -> io::Result<()> {
        let list = self.snapshot_at(commit).list;
        write_if_changed(&list, &(files.join("\n") + "\n"))?;
        if self.revision == commit {
            Ok(())
        } else {
            write_if_changed(&self.folder.join("refs").join(&self.revision), commit)
        }
    }

    /// Locks a blob until the result is dropped, with the same lock as huggingface_hub. Calls `on_wait` before blocking on another
    /// holder.
    pub fn lock(&self, etag: &str, on_wait: &dyn Fn()) -> io::Result<Option<Lock>> {
        let path = self.locks.join(format!("{etag}.lock"));
        loop {
            // An earlier version of rlhf removes the folder with its lock, possibly while this process waits.
            fs::create_dir_all(&self.locks)?;
            // The lock file is group-writable, for users who share the cache.
            let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o664).open(&path)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(fs::TryLockError::WouldBlock) => {
                    on_wait();
                    file.lock()?;
                }
                // Without locks, two processes may download the same file.
                Err(_) => return Ok(None),
            }

            // The previous holder may have deleted the file while this process waited. A lock on a deleted file
            // excludes nobody, so try again unless the path still names the locked file.
            let is_same_file = fs::metadata(&path).is_ok_and(|on_disk| {
                let locked = file.metadata();
                locked.is_ok_and(|locked| (locked.dev(), locked.ino()) == (on_disk.dev(), on_disk.ino()))
            });
            if is_same_file {
                return Ok(Some(Lock { _file: file, path }));
            }
        }
    }
}

/// Guard of a blob's lock.
#[derive(Debug)]
pub struct Lock {
    _file: File,
    path: PathBuf,
}

impl Drop for Lock {
    /// Removes the lock file. A waiting process sees that it is gone, or finds the blob. The folder stays, since another
    /// process may be about to create a lock in it.
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// The cached files of one commit.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Folder with the files under their repository paths.
    pub folder: PathBuf,
    /// The file list that this crate writes.
    list: PathBuf,
    /// The file list that huggingface_hub writes.
    tree: PathBuf,
}

impl Snapshot {
    /// Returns the commit's full file list, if cached: by this crate, or in huggingface_hub's tree listing with sizes.
    pub fn files(&self) -> Option<Vec<String>> {
        #[derive(Deserialize)]
        struct Tree {
            files: serde_json::Map<String, serde_json::Value>,
        }

        if let Ok(list) = fs::read_to_string(&self.list) {
            return Some(list.lines().map(String::from).collect());
        }

        let tree = fs::read_to_string(&self.tree).ok()?;
        let tree: Tree = serde_json::from_str(&tree).ok()?;
        Some(tree.files.into_iter().map(|(name, _)| name).collect())
    }

    /// Whether a file is cached.
    pub fn has(&self, file: &str) -> bool {
        self.folder.join(file).is_file()
    }
}

/// Whether a file name from a server stays inside its folder, without path traversal.
pub fn is_inside(file: &str) -> bool {
    let mut parts = Path::new(file).components();
    let is_plain = parts.all(|part| matches!(part, Component::Normal(_)));
    is_plain && !file.is_empty() && !file.contains(['\n', '\\', '\0'])
}

/// Writes a small file atomically, unless it is unchanged.
fn write_if_changed(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|on_disk| on_disk == text) {
        return Ok(());
    }

    let folder = path.parent().unwrap_or(path);
    fs::create_dir_all(folder)?;
    let file = tempfile::NamedTempFile::new_in(folder)?;
    fs::write(file.path(), text)?;
    // The file is readable by users who share the cache.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o644);
    fs::set_permissions(file.path(), mode)?;
    file.persist(path).map_err(|e| e.error)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repo_in(cache: &Path) -> CachedRepo {
        CachedRepo { folder: cache.join("model"), locks: cache.join(".locks/model"), revision: "main".into() }
    }

    #[test]
    fn lock_succeeds_if_the_holder_removes_the_folder_of_locks() {
        let cache = tempfile::tempdir().unwrap();
        let repo = repo_in(cache.path());
        let held = std::cell::Cell::new(repo.lock("a", &|| ()).unwrap());

        let release = || {
            drop(held.take());
            fs::remove_dir(&repo.locks).unwrap();
        };
        assert!(repo.lock("a", &release).unwrap().is_some());
        assert!(held.take().is_none(), "the second lock did not wait");
    }

    #[test]
    fn lock_succeeds_while_other_blobs_are_locked_and_released() {
        let cache = tempfile::tempdir().unwrap();
        let repo = repo_in(cache.path());
        let lock_repeatedly = |etag: &str| {
            for _ in 0..10_000 {
                repo.lock(etag, &|| panic!("nobody else locks {etag}")).unwrap();
            }
        };
        std::thread::scope(|scope| {
            for etag in ["a", "b", "c", "d"] {
                scope.spawn(move || lock_repeatedly(etag));
            }
        });
        assert_eq!(fs::read_dir(&repo.locks).unwrap().count(), 0);
    }
}
