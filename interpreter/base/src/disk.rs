//! The command line's directories, and atomic file writes.

use std::fs::Permissions;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// Writes a file atomically; several processes may do so at once. An existing file keeps its permissions. A link
/// is replaced, not followed.
pub fn put(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    put_from(path, bytes)
}

/// [`put`] for a stream.
pub fn put_from(path: &Path, mut contents: impl Read) -> std::io::Result<()> {
    // Unlike `tempfile_in`, this keeps the errno of a failure, and lets the user's umask decide the permissions.
    let mut temporary = tempfile::Builder::new().make_in(parent(path), |name| std::fs::File::create_new(name))?;
    if let Some(old) = path.symlink_metadata().ok().filter(|old| old.is_file()) {
        // Some file systems have no permissions.
        let _ = temporary.as_file().set_permissions(Permissions::from_mode(old.permissions().mode() & 0o777));
    }

    std::io::copy(&mut contents, temporary.as_file_mut())?;
    temporary.as_file().sync_all()?;
    temporary.persist(path)?;
    Ok(())
}

/// Replaces the text of one of the user's own files atomically. A link stays a link.
pub fn replace(path: &Path, text: &str) -> std::io::Result<()> {
    let path = path.canonicalize()?;
    // Fail if the file is read-only. `put` would not notice, since it renames a new file over the old one.
    std::fs::OpenOptions::new().write(true).open(&path)?;
    put(&path, text.as_bytes())
}

/// Hard-links a file or a whole directory into `dir`. Copies it where the file system has no hard links.
pub fn link_into(from: &Path, dir: &Path) -> std::io::Result<()> {
    link_as(from, &dir.join(from.file_name().unwrap_or_default()))
}

/// [`link_into`] with the new name.
pub fn link_as(from: &Path, to: &Path) -> std::io::Result<()> {
    if from.symlink_metadata()?.is_dir() {
        std::fs::create_dir(to)?;
        for entry in std::fs::read_dir(from)? {
            link_into(&entry?.path(), to)?;
        }
    } else if std::fs::hard_link(from, to).is_err() {
        std::fs::copy(from, to)?;
        std::fs::File::open(to)?.sync_all()?;
        crate::progress::advance();
    }
    Ok(())
}

/// Whether a directory's file system has hard links. Without them, as on a mounted bucket, kept checkpoints are copies.
pub fn has_hard_links(dir: &Path) -> bool {
    let link = |file: tempfile::NamedTempFile| {
        tempfile::Builder::new().make_in(dir, |link| std::fs::hard_link(file.path(), link)).is_ok()
    };
    tempfile::NamedTempFile::new_in(dir).is_ok_and(link)
}

/// The free space of a directory's file system. Some network file systems report none.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(dir).ok().filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The first of `dir/PREFIX-1`, `dir/PREFIX-2`, … that does not exist.
pub fn unused_path(dir: &Path, prefix: &str) -> PathBuf {
    let mut paths = (1..).map(|number| dir.join(format!("{prefix}-{number}")));
    paths.find(|path| path.symlink_metadata().is_err()).expect("numbers outlast files")
}

/// A folder for one purpose in `RLHF_CACHE`, or else in `rlhf/` of the user's cache directory, if there is one.
pub fn cache(purpose: &str) -> Option<PathBuf> {
    let root = path_from_env("RLHF_CACHE").or_else(|| {
        let cache = path_from_env("XDG_CACHE_HOME");
        let cache = cache.or_else(|| Some(path_from_env("HOME")?.join(".cache")));
        Some(cache?.join("rlhf"))
    });
    root.map(|root| root.join(purpose))
}

/// The path in an environment variable. An empty variable counts as unset.
pub fn path_from_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from)
}

/// The folder a file is in.
pub fn parent(path: &Path) -> PathBuf {
    match path.parent() {
        Some(p) if !p.as_os_str().is_empty() => p.into(),
        _ => PathBuf::from("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn put_keeps_the_permissions_of_an_existing_file() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        let path = folder.path().join("report.html");
        put(&path, b"first")?;
        std::fs::set_permissions(&path, Permissions::from_mode(0o600))?;

        put(&path, b"second")?;
        assert_eq!(path.metadata()?.permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read(&path)?, b"second");
        Ok(())
    }
}
