//! The disk space that a run's saves need, compared with what is free before any model loads.
//!
//! The need covers the models, their adapters, the kept checkpoints, one resume state, the temporary checkpoint of an
//! inference server, and the headers and indexes of all these. It does not cover the growth of logs and pools.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rlhf_base::{disk, kept_states};
use rlhf_checkpoint::files::BASE_SUFFIX;
use rlhf_lang::diag::{Diagnostic, NO_CODE};
use rlhf_lang::display::number::bytes;
use rlhf_plan::job::{BEST, END_STATE, KEPT, KEPT_END, RESUME, STAGING};
use rlhf_plan::shape::ModelShape;

use super::save_size::{SaveSettings, SaveSize};
use crate::Result;
use crate::error::as_warning;
use crate::run_dir::saved_model::is_model;

/// The least that a run's manifest, job, logs and plots take, in bytes.
const RUN_FILE_BYTES: f64 = 131_072.0;

/// Refuses a run that could not save its models even once, and warns if later saves would fail. `out` need not exist yet.
pub fn check(out: &Path, settings: &SaveSettings, shapes: &[ModelShape]) -> Result<Vec<Diagnostic>> {
    let existing = out.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
    let Some(free) = disk::free_bytes(existing) else { return Ok(vec![]) };
    // What an interrupted save has left in staging folders counts as free, and kept states and the default best
    // checkpoint yield to a save.
    let keep = settings.keep;
    let yields = |name: &str| name == kept_states::FOLDER || (name == BEST && keep.default_best.is_some());
    let free = free as f64 + used_bytes(out, |name| name.starts_with(STAGING) || yields(name));

    // Between saves, the disk holds the kept checkpoints, the latest models and the resume state. The latest models take
    // no space of their own if they are hard-linked with a kept checkpoint.
    let size = SaveSize::of(settings, shapes);
    let is_latest_linked = keep.last > 0 && disk::has_hard_links(existing);
    let latest_copies = if is_latest_linked { 0.0 } else { 1.0 };
    let versions = settings.kept() as f64 + latest_copies;
    let retained = versions * size.models + size.state;
    // A save needs more for a while, since it completes each directory before it removes the earlier one. A kept
    // checkpoint is removed only after all models are saved.
    let in_flight = size.state.max(if settings.kept() > 0 { size.models } else { size.largest_model });

    // Existing saves that this run replaces give their space back. The models of a complete run stay.
    let is_extended = out.join(END_STATE).exists() && !out.join(RESUME).exists();
    let replaced = used_bytes(out, |name| match name {
        RESUME | END_STATE => true,
        BEST => keep.best.is_some(),
        _ if name.starts_with(KEPT) => keep.last > 0 && !name.starts_with(KEPT_END),
        _ => is_model(&out.join(name)) && !name.ends_with(BASE_SUFFIX) && !is_extended,
    });
    let bases = (size.bases - used_bytes(out, |name| name.ends_with(BASE_SUFFIX))).max(0.0);
    let needed = (retained - replaced).max(0.0) + in_flight + bases + size.served + RUN_FILE_BYTES;
    if free >= needed {
        return Ok(vec![]);
    }

    let message = format!(
        "the saves of this run need about {} of disk space, and `{}` has {} free",
        bytes(needed as u64),
        out.display(),
        bytes(free as u64)
    );
    let error = Diagnostic::bare(NO_CODE, message).help(format!(
        "its models take {} and its resume state {}, and a save is complete before the earlier one is removed; free some space, \
         keep fewer checkpoints, or choose another disk with `--out`",
        bytes(size.models as u64),
        bytes(size.state as u64)
    ));
    let cannot_save_once = free < size.largest_model || free + replaced < size.models + bases;
    if cannot_save_once {
        return Err(error.into());
    }
    Ok(vec![as_warning(error)])
}

/// Sums the sizes of those entries of `dir` whose names are wanted, with everything below them. A file with n hard
/// links counts 1/n of its size at each.
fn used_bytes(dir: &Path, is_wanted: impl Fn(&str) -> bool) -> f64 {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut pending = Vec::from_iter(entries(dir).filter(|entry| is_wanted(&entry.file_name().to_string_lossy())));

    let mut total = 0;
    while let Some(entry) = pending.pop() {
        match entry.metadata() {
            Ok(folder) if folder.is_dir() => pending.extend(entries(&entry.path())),
            file => total += file.map_or(0, |file| file.len() / file.nlink().max(1)),
        }
    }
    total as f64
}
