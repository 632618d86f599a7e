//! Modules of the standard library as files, since every editor can open a file.

use std::io;
use std::path::{Path, PathBuf};

/// Writes a module's text to the folder, read-only, unless it is there already.
pub fn write(folder: &Path, module: &str, text: &str) -> io::Result<PathBuf> {
    let path = folder.join(format!("{module}.rlhf"));
    if std::fs::read_to_string(&path).is_ok_and(|on_disk| on_disk == text) {
        return Ok(path);
    }

    std::fs::create_dir_all(folder)?;
    // The rename is atomic, so another server never reads a partial file.
    let temporary = folder.join(format!(".{module}.{}", std::process::id()));
    std::fs::write(&temporary, text)?;
    let mut permissions = std::fs::metadata(&temporary)?.permissions();
    permissions.set_readonly(true);
    std::fs::set_permissions(&temporary, permissions)?;
    std::fs::rename(&temporary, &path)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_replaces_a_read_only_module_whose_text_has_changed() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let path = write(folder.path(), "std.kl", "one")?;
        assert!(std::fs::metadata(&path)?.permissions().readonly());
        assert_eq!(write(folder.path(), "std.kl", "one")?, path);
        write(folder.path(), "std.kl", "two")?;
        assert_eq!(std::fs::read_to_string(&path)?, "two");
        Ok(())
    }
}
