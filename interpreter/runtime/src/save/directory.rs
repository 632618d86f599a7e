//! Atomic publication of directories: each is written under a staging name in the run directory, and renamed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rlhf_base::untrusted;
use rlhf_plan::job::{REPLACED, STAGING};

use crate::fault::{Fault, Result};

/// Makes `<out>/<name>` atomically, on one rank. `write` fills an empty directory.
pub fn write_whole(out: &Path, name: &str, write: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let fresh = out.join(format!("{STAGING}{name}"));
    let written = untrusted::folder(&fresh).map_err(Fault::from).and_then(|()| write(&fresh));
    publish(&fresh, &out.join(name), written)
}

/// Gives `fresh` the name `place` if it was `written`, and removes it otherwise. An earlier directory survives whatever fails.
pub fn publish(fresh: &Path, place: &Path, written: Result<()>) -> Result<PathBuf> {
    let published = written.and_then(|()| Ok(put_in_place(fresh, place)?));
    // It is unfinished or the earlier one, and takes space. The next start removes what stays.
    let _ = fs::remove_dir_all(fresh);
    published.map(|()| place.into()).map_err(|mut fault| {
        let earlier =
            if place.exists() { "the earlier checkpoint is intact" } else { "there is no earlier checkpoint" };
        let diagnostic = &mut fault.diagnostic;
        diagnostic.message = format!("cannot save `{}`: {}; {earlier}", place.display(), diagnostic.message);
        if diagnostic.code.is_empty() {
            diagnostic.help = Some("free some space; a new run writes elsewhere with `--out`".into());
        }
        fault
    })
}

/// Removes the unfinished saves of earlier starts.
pub fn remove_unfinished(out: &Path) {
    for entry in fs::read_dir(out).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(STAGING) {
            // One that stays only takes space.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Renames `fresh` to `place`. With an atomic exchange, `place` is a complete directory at every moment. Without one, as on NFS,
/// the earlier directory briefly has another name.
fn put_in_place(fresh: &Path, place: &Path) -> io::Result<()> {
    File::open(fresh)?.sync_all()?;
    if !place.exists() {
        fs::rename(fresh, place)?;
    } else if exchange(fresh, place).is_err() {
        let old = place.with_extension(REPLACED);
        if old.exists() {
            fs::remove_dir_all(&old)?;
        }
        fs::rename(place, &old)?;
        if let Err(e) = fs::rename(fresh, place) {
            fs::rename(&old, place)?;
            return Err(e);
        }
        fs::rename(&old, fresh)?;
    }
    place.parent().map_or(Ok(()), |out| File::open(out)?.sync_all())
}

#[cfg(target_os = "linux")]
fn exchange(a: &Path, b: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    Ok(renameat_with(CWD, a, CWD, b, RenameFlags::EXCHANGE)?)
}

#[cfg(not(target_os = "linux"))]
fn exchange(_: &Path, _: &Path) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
