//! Atomic publication of directories: each is written under a staging name in the run directory, and renamed. The user's
//! files in the directory that it replaces are carried over.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rlhf_base::saved_files::is_weights;
use rlhf_base::user_files::{self, Contents, FolderKind};
use rlhf_base::{disk, progress, untrusted};
use rlhf_plan::job::{Event, REPLACED, STAGING};

use crate::events;
use crate::fault::{Fault, Result};

/// Makes `<out>/<name>` atomically, on one rank. `write` fills an empty directory.
pub fn write_whole(
    out: &Path,
    name: &str,
    kind: FolderKind,
    write: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let staging = out.join(format!("{STAGING}{name}"));
    let written = untrusted::folder(&staging).map_err(Fault::from).and_then(|()| write(&staging));
    publish(out, &staging, &out.join(name), kind, written)
}

/// Renames `staging` to `target` if it was `written`, and removes it otherwise. An earlier directory at `target` survives
/// any failure.
pub fn publish(out: &Path, staging: &Path, target: &Path, kind: FolderKind, written: Result<()>) -> Result<PathBuf> {
    let published = written.and_then(|()| Ok(replace(out, staging, target, kind)?));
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

/// Removes a saved directory, except for the user's files.
pub fn remove(out: &Path, folder: &Path, kind: FolderKind) -> io::Result<()> {
    let trash = disk::unused_path(out, &format!("{STAGING}removed"));
    user_files::remove(out, folder, kind, &trash).map(note)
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

/// [`put_in_place`] for a saved directory, in which the user may have files.
fn replace(out: &Path, staging: &Path, target: &Path, kind: FolderKind) -> io::Result<()> {
    // A save that was killed between its renames has left the directory before `target`.
    let interrupted = target.with_extension(REPLACED);
    if interrupted.exists() && target.exists() {
        remove(out, &interrupted, kind)?;
    }

    let users = Contents::of(out, target, kind)?.users;
    if users.is_empty() {
        return put_in_place(staging, target);
    }

    // A state has no place for other files, and other weights would be loaded instead of the new ones.
    let new = Contents::of(out, staging, kind)?;
    let may_stay = |entry: &&PathBuf| kind != FolderKind::State && !is_weights(entry) && !new.own.contains(entry);

    // With these links, the user's files are in place at every moment. Without them, they return after the exchange.
    for entry in users.iter().filter(may_stay) {
        let _ = link_without_copying(&target.join(entry), &staging.join(entry));
    }

    // The exchange takes place under a name that no later start removes, so a kill loses nothing.
    let aside = user_files::unused_path(out, target)?;
    fs::rename(staging, &aside)?;
    if let Err(error) = put_in_place(&aside, target) {
        // `aside` holds the earlier directory if only the last sync has failed.
        note(Contents::of(out, &aside, kind)?.clear(&aside));
        return Err(error);
    }

    let earlier = Contents::of(out, &aside, kind)?;
    for entry in earlier.users.iter().filter(may_stay) {
        // An entry that cannot return stays in `aside`, and the note says so.
        let _ = move_back(&aside.join(entry), &target.join(entry));
    }
    note(earlier.clear(&aside));
    Ok(())
}

/// Hard-links a file or a whole directory. It never copies, since the user's files may be as large as the model.
fn link_without_copying(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = from.symlink_metadata()?;
    if !metadata.is_dir() {
        return fs::hard_link(from, to);
    }

    DirBuilder::new().mode(metadata.permissions().mode() | 0o700).create(to)?;
    progress::advance();
    fs::read_dir(from)?.flatten().try_for_each(|entry| link_without_copying(&entry.path(), &to.join(entry.file_name())))
}

/// Moves an entry into the place of its [`link_without_copying`], so that a directory keeps its identity and its latest changes.
fn move_back(original: &Path, linked: &Path) -> io::Result<()> {
    if original.symlink_metadata()?.is_dir() {
        put_in_place(original, linked)?;
        return fs::remove_dir_all(original);
    }
    // Renaming a file to another of its names leaves both.
    fs::rename(original, linked)?;
    fs::remove_file(original)
}

fn note(moved: Option<String>) {
    if let Some(moved) = moved {
        events::emit(Event::Note { text: format!("keep  {moved}") });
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
