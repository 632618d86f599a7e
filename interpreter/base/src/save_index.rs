//! `index.json` of a resume state, since format 5: the save's id, and the size and checksum of each of its other files.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use rlhf_graph::diag::{Diagnostic, NO_CODE};
use serde::{Deserialize, Serialize};

use crate::{Result, disk, untrusted};

/// The file's name.
pub const INDEX: &str = "index.json";

/// The first format of resume states that has an index.
const FIRST_FORMAT: u32 = 5;

/// The files of one save. Damage to the index itself shows as a mismatch with one of them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SaveIndex {
    /// The save's id, which the header of every shard repeats.
    pub save: String,
    pub files: BTreeMap<String, FileChecksum>,
    #[serde(skip)]
    dir: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileChecksum {
    pub bytes: u64,
    /// CRC-32 of a JSON file. For a shard it covers the description of its tensors and the checksums of their blocks.
    pub crc32: u32,
}

impl SaveIndex {
    /// An empty index for the files in `dir`.
    pub fn new(dir: &Path, save: &str) -> SaveIndex {
        SaveIndex { save: save.into(), files: BTreeMap::new(), dir: dir.into() }
    }

    /// Reads the index of a state, if it has one.
    pub fn open(dir: &Path) -> Result<Option<SaveIndex>> {
        let path = dir.join(INDEX);
        match untrusted::read(&path).and_then(|text| Ok(serde_json::from_str(&text)?)) {
            Ok(index) => Ok(Some(SaveIndex { dir: dir.into(), ..index })),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(damaged(&path, format!("cannot be read: {e}"))),
        }
    }

    /// Verifies these JSON files of a state, and the sizes of all others. A format without an index has nothing to verify.
    pub fn verify(dir: &Path, format: u32, names: &[&str]) -> Result<()> {
        let Some(index) = SaveIndex::open(dir)? else {
            return if format < FIRST_FORMAT { Ok(()) } else { Err(damaged(&dir.join(INDEX), "is missing")) };
        };

        for (name, FileChecksum { bytes, .. }) in &index.files {
            let path = dir.join(name);
            let actual_bytes = path.metadata().map_err(|e| damaged(&path, format!("is listed in {INDEX}: {e}")))?.len();
            if actual_bytes != *bytes {
                return Err(damaged(&path, format!("has {actual_bytes} bytes, and {INDEX} lists {bytes}")));
            }
        }
        names.iter().try_for_each(|name| index.read(name).map(drop))
    }

    /// Reads a JSON file and verifies it.
    pub fn read(&self, name: &str) -> Result<String> {
        let path = self.dir.join(name);
        let text = untrusted::read(&path).map_err(|e| damaged(&path, format!("cannot be read: {e}")))?;
        self.expect_checksum(name, crc32fast::hash(text.as_bytes()))?;
        Ok(text)
    }

    /// Fails unless the index has this checksum for a file.
    pub fn expect_checksum(&self, name: &str, crc32: u32) -> Result<()> {
        match self.files.get(name) {
            Some(listed) if listed.crc32 == crc32 => Ok(()),
            _ => Err(damaged(&self.dir.join(name), format!("does not match its checksum in {INDEX}"))),
        }
    }

    /// Writes a JSON file and lists it.
    pub fn write(&mut self, name: &str, text: &str) -> io::Result<()> {
        let checksum = FileChecksum { bytes: text.len() as u64, crc32: crc32fast::hash(text.as_bytes()) };
        self.files.insert(name.into(), checksum);
        disk::put(&self.dir.join(name), text.as_bytes())
    }

    /// Writes the index itself.
    pub fn finish(self) -> io::Result<()> {
        disk::put(&self.dir.join(INDEX), &serde_json::to_vec_pretty(&self)?)
    }
}

/// The error for a file of a resume state. `problem` continues a sentence that begins with its path.
pub fn damaged(path: &Path, problem: impl Display) -> Box<Diagnostic> {
    let message = format!("the resume state is damaged: `{}` {problem}", path.display());
    Box::new(Diagnostic::bare(NO_CODE, message).help(
        "restore the whole folder from a copy that was made between two saves, or take a kept state with `--from`; \
         a new run can start from the saved model, as in \
         `base=runs/grpo-1/policy`",
    ))
}
