//! What services have answered, kept in the run's directory so that nothing is paid for twice.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use rlhf_base::untrusted;
use serde::Deserialize;
use serde_json::Value as Json;
use sha2::{Digest, Sha256};

/// Bytes of a line that are read at a time.
const LONGEST: u64 = 1 << 26;

/// Results by the key of their request.
#[derive(Default)]
pub(crate) struct Kept {
    known: Mutex<HashMap<String, Json>>,
    file: Option<Mutex<File>>,
}

#[derive(Deserialize)]
struct Line {
    key: String,
    value: Json,
}

/// A digest of all that decides an answer.
pub(crate) fn key(request: &Json) -> String {
    Sha256::digest(request.to_string())[..16]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

impl Kept {
    /// Each rank writes `NAME.RANK.jsonl` and reads those of all: a run may go on under another plan.
    pub(crate) fn open(folder: &Path, name: &str, rank: usize) -> io::Result<Kept> {
        untrusted::folder(folder)?;
        let mut known = HashMap::new();
        for entry in std::fs::read_dir(folder)? {
            let entry = entry?;
            if entry.file_type()?.is_file()
                && entry
                    .file_name()
                    .to_string_lossy()
                    .starts_with(&format!("{name}."))
            {
                let (mut reader, mut line) = (BufReader::new(File::open(entry.path())?), vec![]);
                while reader.by_ref().take(LONGEST).read_until(b'\n', &mut line)? > 0 {
                    known.extend(
                        serde_json::from_slice(&line).map(|Line { key, value }| (key, value)),
                    );
                    line.clear();
                }
            }
        }
        let mut file = untrusted::append(&folder.join(format!("{name}.{rank}.jsonl")))?;
        // A run that was killed may have left half a line.
        if file.metadata()?.len() > 0 {
            file.write_all(b"\n")?;
        }
        Ok(Kept {
            known: Mutex::new(known),
            file: Some(Mutex::new(file)),
        })
    }

    pub(crate) fn get(&self, key: &str) -> Option<Json> {
        self.known
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(key)
            .cloned()
    }

    /// Keeps a result for this start of the run.
    pub(crate) fn remember(&self, key: &str, value: Json) {
        self.known
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(key.into(), value);
    }

    /// Keeps one for later starts. They read its `key` and `value`; the rest is for people.
    pub(crate) fn write(&self, line: Json) {
        if let Some(file) = &self.file {
            let line = format!("{line}\n");
            // On a full disk a resumed run asks again, which is better than ending this one.
            let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
            if let Ok(length) = file.metadata().map(|file| file.len())
                && file.write_all(line.as_bytes()).is_err()
            {
                // A part of the line would become one with the next.
                let _ = file.set_len(length);
            }
        }
    }
}
