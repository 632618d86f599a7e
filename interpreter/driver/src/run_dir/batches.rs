//! The recorded batches of a run directory.

use std::path::Path;

use rlhf_base::untrusted;
use rlhf_formats::batch_record::BatchRecord;

use crate::{Error, Result};

/// Records that a report shows.
const REPORTED: usize = 4;

/// Reads a record.
pub fn read(path: &Path) -> Result<BatchRecord> {
    let record = untrusted::read(path).and_then(|text| Ok(serde_json::from_str(&text)?));
    record.map_err(|error| {
        let folder = if path.is_dir() { path } else { path.parent().unwrap_or(path) };
        let help = match file_names(folder).pop() {
            Some(latest) if folder.join(&latest) != path => format!("the latest is {}", folder.join(latest).display()),
            _ => "`rlhf run … --inspect 1` records one in its run directory".into(),
        };
        Error::usage(format!("`{}` is not a recorded batch: {error}", path.display()), help)
    })
}

/// The latest records that can be read, latest first.
pub(super) fn latest(dir: &Path) -> Vec<BatchRecord> {
    file_names(dir).iter().rev().take(REPORTED).flat_map(|name| read(&dir.join(name))).collect()
}

/// The names of the records, by iteration.
pub(super) fn file_names(dir: &Path) -> Vec<String> {
    let names = dir.read_dir().into_iter().flatten().flatten().flat_map(|entry| entry.file_name().into_string());
    let mut records = Vec::from_iter(names.filter_map(|name| Some((BatchRecord::iteration_of(&name)?, name))));
    records.sort();
    records.into_iter().map(|(_, name)| name).collect()
}
