//! Writes the data of the shipped algorithms into a cache folder. That data may be embedded in the executable, and
//! ranks can only read files.

use std::path::{Path, PathBuf};

use rlhf_base::disk;

use crate::Program;

/// Returns the folder from which a shipped program, given by its text, reads its data. That is the working directory if
/// it has any of the files. Otherwise the files are unpacked into the first cache that can be written.
pub fn folder(program: &str) -> PathBuf {
    let working_dir = PathBuf::from(".");
    if named_by(program).any(|(path, _)| Path::new(path).exists()) {
        return working_dir;
    }
    let mut folders = caches().map(|cache| cache.join(env!("CARGO_PKG_VERSION")));
    let unpacked = folders.find(|folder| unpack(named_by(program), folder).is_ok());
    // If nothing can be written, the data check reports the missing file.
    unpacked.unwrap_or(working_dir)
}

/// Unpacks a resumed run's data again if its folder is in a cache, which may have been cleared since. Existing files
/// are not overwritten, since the run may have begun with the data of an earlier version.
pub fn restore(program: &Program) {
    if caches().any(|cache| Some(&*cache) == program.folder.parent()) {
        // The data check reports files that could not be written.
        let _ = program.texts().try_for_each(|text| unpack_missing(text, &program.folder));
    }
}

/// Whether a program in `folder` finds all the shipped files that a text names.
pub fn is_complete(text: &str, folder: &Path) -> bool {
    named_by(text).all(|(path, _)| rlhf_base::files::find(folder, path).is_some())
}

/// Lists the cache roots: the user's, and one in the working directory for containers without a home. Each version of
/// rlhf has its own folder in them, so that an upgrade does not change the data of an unfinished run.
fn caches() -> impl Iterator<Item = PathBuf> {
    let roots = disk::cache("shipped").into_iter().chain([".cache/rlhf/shipped".into()]);
    roots.filter_map(|root| std::path::absolute(root).ok())
}

/// The shipped files that a program or its task names.
fn named_by(program: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let shipped = rlhf_shipped::data().iter().copied();
    let task = program.split_whitespace().filter(|word| word.starts_with("task.")).find_map(rlhf_stdlib::declarations);
    shipped.filter(move |(path, _)| program.contains(path) || task.is_some_and(|task| task.contains(path)))
}

fn unpack_missing(program: &str, folder: &Path) -> std::io::Result<()> {
    unpack(named_by(program).filter(|(path, _)| !folder.join(path).exists()), folder)
}

fn unpack(files: impl Iterator<Item = (&'static str, &'static str)>, folder: &Path) -> std::io::Result<()> {
    for (path, text) in files {
        let path = folder.join(path);
        if !std::fs::read(&path).is_ok_and(|existing| existing == text.as_bytes()) {
            std::fs::create_dir_all(disk::parent(&path))?;
            disk::put(&path, text.as_bytes())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unpack_missing_keeps_existing_files() {
        let [(kept, _), (missing, text), ..] = rlhf_shipped::data() else {
            panic!("fewer than two data files are shipped");
        };
        let cache = tempfile::tempdir().unwrap();
        let folder = cache.path();
        unpack([(*kept, "earlier rows")].into_iter(), folder).unwrap();

        unpack_missing(&format!("{kept} {missing}"), folder).unwrap();

        let read = |path: &str| std::fs::read_to_string(folder.join(path)).unwrap();
        assert_eq!(read(kept), "earlier rows");
        assert_eq!(read(missing), *text);
    }
}
