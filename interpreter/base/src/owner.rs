//! The owner of a run directory. Writers check it, since a run that was frozen or cut off may have been replaced.
//!
//! The owner is the one run that may write to the directory. It is identified by an id, which the file `.owner` holds.

use std::path::Path;

use rlhf_graph::diag::{Diagnostic, NO_CODE};

use crate::{Result, untrusted};

/// The file that the owner's processes lock.
pub const LOCK: &str = ".lock";

/// The file whose first line is the owner's id. Until its lease ends, two more lines name its machine and its process.
pub const OWNER: &str = ".owner";

/// Fails if the directory names another owner than `id`.
pub fn check(dir: &Path, id: &str) -> Result<()> {
    let record = untrusted::read(&dir.join(OWNER)).unwrap_or_default();
    if record.lines().next().is_none_or(|owner| owner == id) {
        return Ok(());
    }

    let message = format!("another run has taken over `{}`, so this one stops without saving", dir.display());
    Err(Box::new(Diagnostic::bare(NO_CODE, message).help("give concurrent runs different `--out` directories")))
}
