//! The identity of a row: a digest of the cells that the program declares, and which copy of that digest it is.
//!
//! A digest depends neither on a file's spacing nor on the order of its keys. Resume states store digests, so the hash
//! must never change.

use std::hash::Hasher;

use rlhf_graph::Data;
use serde_json::Value as Json;
use twox_hash::XxHash64;

use crate::Row;
use crate::conversation::implicit_columns;

impl Row {
    pub(crate) fn digest(&self, data: &Data) -> u64 {
        let declared = data.columns.iter().map(|column| column.source.as_str());
        self.digest_of(declared.chain(implicit_columns(data).iter().copied()), |cell| cell_digest(0, cell))
    }

    /// The digest of the texts and numbers in some columns, in which a text equals a message with that text. It is not stored.
    pub(crate) fn content_digest<'c>(&self, columns: impl Iterator<Item = &'c str>) -> u64 {
        self.digest_of(columns, content_digest)
    }

    /// The digest of some columns. A missing cell equals null.
    fn digest_of<'c>(&self, columns: impl Iterator<Item = &'c str>, digest: fn(&Json) -> u64) -> u64 {
        let mut hasher = XxHash64::default();
        for column in columns {
            // Rows have few columns, so comparing their names is faster than hashing one.
            let cell = self.object.iter().find(|(name, _)| *name == column);
            hasher.write(&cell.map_or(0, |(_, cell)| digest(cell)).to_le_bytes());
        }
        hasher.finish()
    }
}

/// For each row `before` an edit, its position `after` it; `None` if it is gone. Copies are matched in their order.
pub fn matching_rows(before: &[u64], after: &[u64]) -> Vec<Option<u32>> {
    let by_digest = |digests: &[u64]| {
        let mut rows = Vec::from_iter(0..digests.len() as u32);
        rows.sort_by_key(|row| digests[*row as usize]);
        rows
    };

    let mut matches = vec![None; before.len()];
    let mut candidates = by_digest(after).into_iter().peekable();
    for row in by_digest(before) {
        let digest = before[row as usize];
        while candidates.next_if(|candidate| after[*candidate as usize] < digest).is_some() {}
        matches[row as usize] = candidates.next_if(|candidate| after[*candidate as usize] == digest);
    }
    matches
}

fn cell_digest(seed: u64, cell: &Json) -> u64 {
    match cell {
        Json::Null => 0,
        Json::String(text) => XxHash64::oneshot(seed, text.as_bytes()),
        Json::Bool(_) | Json::Number(_) => XxHash64::oneshot(!seed, cell.to_string().as_bytes()),
        Json::Array(items) => {
            items.iter().fold(seed, |digest, item| XxHash64::oneshot(digest, &cell_digest(0, item).to_le_bytes()))
        }
        Json::Object(fields) => {
            let digests =
                fields.iter().map(|(name, field)| cell_digest(XxHash64::oneshot(seed, name.as_bytes()), field));
            digests.fold(0, u64::wrapping_add)
        }
    }
}

fn content_digest(cell: &Json) -> u64 {
    match cell {
        Json::String(text) => XxHash64::oneshot(0, text.trim().as_bytes()),
        Json::Array(items) => {
            let digests = items.iter().map(content_digest);
            digests.reduce(|earlier, next| XxHash64::oneshot(earlier, &next.to_le_bytes())).unwrap_or(0)
        }
        Json::Object(fields) if fields.keys().any(|name| name == "role") => {
            let contents = fields.iter().filter(|(name, _)| *name != "role");
            contents.map(|(_, field)| content_digest(field)).fold(0, u64::wrapping_add)
        }
        _ => cell_digest(0, cell),
    }
}
