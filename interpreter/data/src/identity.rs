//! The identity of a row: a digest of the cells that the program or its rewards read, and which copy of that digest it is.
//!
//! A digest depends neither on a file's spacing nor on the order of its keys. Resume states store digests, so the hash
//! must never change.
//!
//! The cells are those of the declared columns, of `data_source`, and of the columns that a reward's signature takes. A
//! class, a factory, a decorated function, a function of an installed package and one that uses its `**kwargs` are
//! taken to read every column. Identical rows are matched in their order.
//!
//! An edited row is a new row, so the old one loses its entries in pools and its values in per-row states. A state that
//! is indexed by a column keeps a value as long as any row has that index. If held-out rows are edited, the gain pairs
//! the results of the unchanged rows only, and the choice of the best checkpoint starts over.

use std::hash::Hasher;

use rlhf_graph::{DATA_SOURCE, Data, RewardColumns};
use serde_json::Value as Json;
use twox_hash::XxHash64;

use crate::Row;
use crate::conversation::implicit_columns;
use crate::headers::{is_declared, is_same_name};

impl Row {
    /// The identity of the row, given the columns that its rewards read. Without any, as up to format 7, it is the digest of the
    /// declared cells.
    pub fn identity(&self, data: &Data, columns: Option<&RewardColumns>) -> u64 {
        self.declared_digest(data).wrapping_add(columns.map_or(0, |columns| self.undeclared_digest(data, columns)))
    }

    /// The digest of the declared cells. A missing cell equals null.
    pub(crate) fn declared_digest(&self, data: &Data) -> u64 {
        let declared = data.columns.iter().map(|column| column.source.as_str());
        let row = self.as_written();
        let mut hasher = XxHash64::default();
        for column in declared.chain(implicit_columns(data).iter().copied()) {
            // Rows have few columns, so comparing their names is faster than hashing one.
            let cell = row.object.iter().find(|(name, _)| *name == column);
            hasher.write(&cell.map_or(0, |(_, cell)| cell_digest(0, cell)).to_le_bytes());
        }
        hasher.finish()
    }

    /// The digest of the other cells that are read: those of rewards, and the row's source. It is 0 if all are null or missing.
    pub(crate) fn undeclared_digest(&self, data: &Data, columns: &RewardColumns) -> u64 {
        let is_read = |header: &str| {
            let mut names = columns.parameters.iter().chain(&columns.aliases);
            columns.reads_any || header == DATA_SOURCE || names.any(|name| is_same_name(header, name))
        };
        let cells = self.object.iter().filter(|(name, _)| !is_declared(data, name) && is_read(name));
        cells.map(|(name, cell)| field_digest(0, name, cell)).fold(0, u64::wrapping_add)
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
            fields.iter().map(|(name, field)| field_digest(seed, name, field)).fold(0, u64::wrapping_add)
        }
    }
}

fn field_digest(seed: u64, name: &str, field: &Json) -> u64 {
    cell_digest(XxHash64::oneshot(seed, name.as_bytes()), field)
}
