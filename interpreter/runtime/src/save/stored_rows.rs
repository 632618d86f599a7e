//! The files of a resume state by which a run finds its rows again in an edited dataset. Since format 7.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use rlhf_base::save_index::{SaveIndex, damaged};
use rlhf_plan::job::Job;
use serde::de::DeserializeOwned;

use crate::data::{EditedEpoch, TaskShares};
use crate::fault::{Fault, Result};
use crate::setup::Setup;

/// A line per dataset of the step: its name, a space, and the identities of its rows as base64 of little-endian u64.
const DIGESTS: &str = "row-digests.txt";
/// The [`EditedEpoch`] of each dataset that has one, by name.
const EDITED_EPOCHS: &str = "edited-epochs.json";
/// The [`TaskShares`] of a mixture with `mix=`, by the name of its dataset. Since format 10.
const TASK_SHARES: &str = "task-shares.json";

/// The contents of these files for one save.
#[derive(Default)]
pub struct RowRecords {
    digests: BTreeMap<String, Arc<Vec<u64>>>,
    edited_epochs: BTreeMap<String, EditedEpoch>,
    task_shares: BTreeMap<String, TaskShares>,
}

impl RowRecords {
    /// The records of a run; empty on all ranks but 0.
    pub fn of(setup: &Setup) -> RowRecords {
        let mut records = RowRecords::default();
        for (data, epochs) in setup.epochs.iter().filter(|_| setup.rank == 0) {
            let name = &setup.graph.data[data.0 as usize].name;
            records.digests.insert(name.clone(), setup.tables[data.0 as usize].identities.clone());
            records.edited_epochs.extend(epochs.edited.clone().map(|edited| (name.clone(), edited)));
            records.task_shares.extend(epochs.shares.clone().map(|shares| (name.clone(), shares)));
        }
        records
    }

    pub fn write(&self, index: &mut SaveIndex) -> io::Result<()> {
        let mut text = String::new();
        for (name, digests) in &self.digests {
            text += &format!("{name} ");
            // A multiple of three bytes needs no padding.
            for chunk in digests.chunks(3 * 1024) {
                let words = Vec::from_iter(chunk.iter().map(|digest| digest.to_le_bytes()));
                BASE64_STANDARD.encode_string(words.as_flattened(), &mut text);
            }
            text.push('\n');
        }
        index.write(DIGESTS, &text)?;

        if !self.edited_epochs.is_empty() {
            index.write(EDITED_EPOCHS, &serde_json::to_string(&self.edited_epochs)?)?;
        }
        if !self.task_shares.is_empty() {
            index.write(TASK_SHARES, &serde_json::to_string(&self.task_shares)?)?;
        }
        Ok(())
    }
}

/// The files of the state that a run resumes from.
pub struct StoredRows(SaveIndex);

impl StoredRows {
    /// `None` for a new run, and for an earlier format.
    pub fn open(job: &Job) -> Result<Option<StoredRows>> {
        let index = job.resume.as_ref().map(|dir| SaveIndex::open(Path::new(dir))).transpose()?.flatten();
        Ok(index.filter(|index| index.files.contains_key(DIGESTS)).map(StoredRows))
    }

    pub fn digests(&self, dataset: &str) -> Result<Option<Vec<u64>>> {
        let text = self.0.read(DIGESTS)?;
        let Some(encoded) = text.lines().find_map(|line| line.strip_prefix(dataset)?.strip_prefix(' ')) else {
            return Ok(None);
        };
        let bytes = BASE64_STANDARD.decode(encoded).map_err(|e| unreadable(DIGESTS, e))?;
        Ok(Some(bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()))
    }

    pub fn edited_epoch(&self, dataset: &str) -> Result<Option<EditedEpoch>> {
        self.entry(EDITED_EPOCHS, dataset)
    }

    pub fn task_shares(&self, dataset: &str) -> Result<Option<TaskShares>> {
        self.entry(TASK_SHARES, dataset)
    }

    /// A dataset's entry in a JSON file, if the state has both.
    fn entry<T: DeserializeOwned>(&self, file: &str, dataset: &str) -> Result<Option<T>> {
        if !self.0.files.contains_key(file) {
            return Ok(None);
        }
        let entries = serde_json::from_str::<BTreeMap<String, T>>(&self.0.read(file)?);
        Ok(entries.map_err(|e| unreadable(file, e))?.remove(dataset))
    }
}

fn unreadable(file: &str, error: impl std::fmt::Display) -> Fault {
    damaged(Path::new(file), format!("cannot be read: {error}")).into()
}
