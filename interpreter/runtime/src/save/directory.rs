//! Atomic publication of directories: each is written under a staging name in the run directory, and renamed.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rlhf_base::untrusted;
use rlhf_plan::job::{REPLACED, STAGING};

use crate::fault::{Fault, Result};

/// Makes `<out>/<name>` atomically, on one rank. `write` fills an empty directory.
pub fn write_whole(out: &Path, name: &str, write: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let staging = out.join(format!("{STAGING}{name}"));
    let written = untrusted::folder(&staging).map_err(Fault::from).and_then(|()| write(&staging));
    publish(&staging, &out.join(name), written)
}

/// Renames `staging` to `target` if it was `written`, and removes it otherwise. An earlier directory at `target` survives
/// any failure.
pub fn publish(staging: &Path, target: &Path, written: Result<()>) -> Result<PathBuf> {
    let published = written.and_then(|()| Ok(put_in_place(staging, target)?));
    // `staging` now holds an unfinished save or the replaced one. If this fails, the next launch removes it.
    let _ = fs::remove_dir_all(staging);

    published.map(|()| target.into()).map_err(|mut fault| {
        let earlier =
            if target.exists() { "the earlier checkpoint is intact" } else { "there is no earlier checkpoint" };
        let diagnostic = &mut fault.diagnostic;
        diagnostic.message = format!("cannot save `{}`: {}; {earlier}", target.display(), diagnostic.message);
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
            // A failure only wastes disk space.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Renames `staging` to `target`. With an atomic exchange, `target` is a complete directory at every moment. Without one, as on NFS,
/// the earlier directory briefly has another name.
fn put_in_place(staging: &Path, target: &Path) -> io::Result<()> {
    File::open(staging)?.sync_all()?;
    if !target.exists() {
        fs::rename(staging, target)?;
    } else if exchange(staging, target).is_err() {
        let old = target.with_extension(REPLACED);
        if old.exists() {
            fs::remove_dir_all(&old)?;
        }
        fs::rename(target, &old)?;
        if let Err(e) = fs::rename(staging, target) {
            fs::rename(&old, target)?;
            return Err(e);
        }
        fs::rename(&old, staging)?;
    }
    target.parent().map_or(Ok(()), |out| File::open(out)?.sync_all())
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
