//! The cache that Hugging Face's own tools share, in their layout: `refs/main` holds a commit, `snapshots/COMMIT/` links
//! its files to `blobs/`, which are named by their content.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::Deserialize;

use super::name::Name;

/// The part of the cache that one name has.
#[derive(Clone, Debug)]
pub struct CachedRepo {
    folder: PathBuf,
    locks: PathBuf,
    revision: String,
}

impl CachedRepo {
    pub fn new(cache: &Path, name: &Name) -> CachedRepo {
        CachedRepo {
            folder: cache.join(name.folder()),
            locks: cache.join(".locks").join(name.folder()),
            revision: name.revision.clone(),
        }
    }

    /// The snapshot of the revision, with what is there of it.
    pub fn snapshot(&self) -> Option<Snapshot> {
        let kept = fs::read_to_string(self.folder.join("refs").join(&self.revision));
        let commit = kept.unwrap_or_else(|_| self.revision.clone());
        let snapshot = self.at(commit.trim());
        snapshot.folder.is_dir().then_some(snapshot)
    }

    /// The snapshot of a commit, there or not.
    pub fn at(&self, commit: &str) -> Snapshot {
        Snapshot {
            folder: self.folder.join("snapshots").join(commit),
            list: self.folder.join(".files").join(commit),
            tree: self.folder.join("trees").join(format!("{commit}.json")),
        }
    }

    /// Where a file with this content is kept.
    pub fn blob(&self, etag: &str) -> PathBuf {
        self.folder.join("blobs").join(etag)
    }

    /// Puts kept content into a snapshot.
    pub fn link(&self, etag: &str, snapshot: &Snapshot, file: &str) -> io::Result<()> {
        let (blob, to) = (self.blob(etag), snapshot.folder.join(file));
        let parent = to.parent().unwrap_or(&snapshot.folder);
        fs::create_dir_all(parent)?;
        // A relative link stays right when the cache is moved.
        let up = "../".repeat(file.matches('/').count() + 2);
        let link = format!("{up}blobs/{etag}");
        match std::os::unix::fs::symlink(&link, &to) {
            Ok(()) => Ok(()),
            Err(_) if to.exists() => Ok(()),
            // A link to content that was deleted.
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                fs::remove_file(&to)?;
                std::os::unix::fs::symlink(&link, &to)
            }
            // A file system without links.
            Err(_) => fs::copy(&blob, &to).map(|_| ()),
        }
    }

    /// Remembers which commit the revision is, and all files that the hub has of it.
    pub fn keep(&self, commit: &str, files: &[String]) -> io::Result<()> {
        let list = self.at(commit).list;
        put(&list, &(files.join("\n") + "\n"))?;
        if self.revision == commit {
            Ok(())
        } else {
            put(&self.folder.join("refs").join(&self.revision), commit)
        }
    }

    /// Takes content for this process until the value is dropped; huggingface_hub takes the same lock. `wait` is told
    /// once when another has it.
    pub fn lock(&self, etag: &str, wait: &dyn Fn()) -> io::Result<Option<Lock>> {
        let path = self.locks.join(format!("{etag}.lock"));
        loop {
            let mut options = OpenOptions::new();
            // Others who share the cache wait for it as well.
            let file = options.write(true).create(true).truncate(false).mode(0o664);
            let opened = fs::create_dir_all(&self.locks).and_then(|()| file.open(&path));
            let file = match opened {
                // Another has just tidied up.
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                file => file?,
            };
            match flock(&file, FlockOperation::NonBlockingLockExclusive) {
                Ok(()) => {}
                Err(Errno::WOULDBLOCK) => {
                    wait();
                    flock(&file, FlockOperation::LockExclusive)?;
                }
                // Without locks two may fetch the same.
                Err(_) => return Ok(None),
            }
            // Whoever had it may have deleted the file, and then the next one locks another.
            let same = fs::metadata(&path).is_ok_and(|there| {
                let own = file.metadata();
                own.is_ok_and(|own| (own.dev(), own.ino()) == (there.dev(), there.ino()))
            });
            if same {
                return Ok(Some(Lock { _file: file, path }));
            }
        }
    }
}

/// Content that is this process's own while this lives.
#[derive(Debug)]
pub struct Lock {
    _file: File,
    path: PathBuf,
}

impl Drop for Lock {
    /// Leaves nothing behind. Whoever waits for it sees that the file is gone, or finds the content there.
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
        // Folders in which others have locks stay.
        for folder in self.path.ancestors().skip(1).take(2) {
            let _ = fs::remove_dir(folder);
        }
    }
}

/// What the cache has of one commit.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The files, under their names.
    pub folder: PathBuf,
    list: PathBuf,
    tree: PathBuf,
}

impl Snapshot {
    /// All files that the hub has of it, where that is known: from this program, or from huggingface_hub, which keeps
    /// them with their sizes.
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

    /// Whether a file is there.
    pub fn has(&self, file: &str) -> bool {
        self.folder.join(file).is_file()
    }
}

/// Whether the name of a file, which a server chose, stays in the folder that it is put in.
pub fn is_inside(file: &str) -> bool {
    let mut parts = Path::new(file).components();
    let is_plain = parts.all(|part| matches!(part, Component::Normal(_)));
    is_plain && !file.is_empty() && !file.contains(['\n', '\\', '\0'])
}

/// Writes a small file whole or not at all, and only where it says something new.
fn put(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|there| there == text) {
        return Ok(());
    }
    let folder = path.parent().unwrap_or(path);
    fs::create_dir_all(folder)?;
    let file = tempfile::NamedTempFile::new_in(folder)?;
    fs::write(file.path(), text)?;
    // Others who share the cache read it.
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o644);
    fs::set_permissions(file.path(), mode)?;
    file.persist(path).map_err(|e| e.error)?;
    Ok(())
}
