//! The data of the shipped algorithms. It is inside this executable, and ranks read files.

use std::path::{Path, PathBuf};

use rlhf_base::disk;

/// The folder from which a shipped program reads its data. Files of these names in the working directory are the user's
/// own and come first.
pub fn folder(program: &str) -> PathBuf {
    let here = PathBuf::from(".");
    if named_by(program).any(|(path, _)| Path::new(path).exists()) {
        return here;
    }
    let unpacked = places().find(|folder| unpack(program, folder).is_ok());
    // Where nothing can be written, the data check names the file that is missing.
    unpacked.unwrap_or(here)
}

/// Unpacks the data again for a run that resumes, if it read them from a cache that may have been cleared since.
pub fn restore(program: &str, folder: &Path) {
    if places().any(|place| place == folder) {
        // The data check names what could not be written.
        let _ = unpack(program, folder);
    }
}

/// By version, so that an upgrade changes no rows under a run. The second is for containers without a home.
fn places() -> impl Iterator<Item = PathBuf> {
    let roots = disk::cache("shipped")
        .into_iter()
        .chain([".cache/rlhf/shipped".into()]);
    roots.filter_map(|root| std::path::absolute(root.join(env!("CARGO_PKG_VERSION"))).ok())
}

fn named_by(program: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let all = rlhf_stdlib::data().iter().copied();
    all.filter(|(path, _)| program.contains(path))
}

fn unpack(program: &str, folder: &Path) -> std::io::Result<()> {
    for (path, text) in named_by(program) {
        let path = folder.join(path);
        if !std::fs::read(&path).is_ok_and(|there| there == text.as_bytes()) {
            std::fs::create_dir_all(disk::parent(&path))?;
            disk::put(&path, text.as_bytes())?;
        }
    }
    Ok(())
}
