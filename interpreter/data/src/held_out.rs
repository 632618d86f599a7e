//! The train/test split of one source, by a hash of each row's prompt.
//!
//! It depends on neither a seed nor the order of rows and files. Stored runs resume on it, so the hash must never change.
//!
//! A prompt is held out if its hash is below a threshold, so rows with the same prompt are always on the same side.
//! Conversations that share only their opening, such as a greeting, are told apart if they would distort the share.
//! Such openings are sought among the rows of the first [`MAX_RANKED_PROMPTS`] prompts, so there the order can matter.
//!
//! If the prompts are ranked, their held-out number is rounded, and each side gets at least one. Each side numbers its
//! own rows, so `row` in `samples.jsonl` can be lower than the row's index in the file.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::{Data, DataPart};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{DataFile, Extent, ReadError, Row, Sink, feed, prompt_key};

/// Up to this many distinct prompts, the threshold is chosen from their sorted hashes, so that exactly the requested
/// share is held out. With more, it is that share of the range of hashes, which is approximate but needs no pass over
/// the whole source.
const MAX_RANKED_PROMPTS: usize = 4096;

/// One side of a train/test split.
pub(crate) struct Side {
    part: DataPart,
    pub split: Split,
}

/// The border between the two sides. A resumed run keeps it, so that an edit moves no trained row into the evaluation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Split {
    /// Prompts with a lower hash are held out.
    threshold: u64,
    /// The hashes of the openings whose conversations are split by all their questions.
    shared_openings: BTreeSet<u64>,
}

impl Side {
    /// The side that a dataset reads of its files; `None` if it reads all rows.
    pub(crate) fn of(files: &[DataFile], known: Option<&Split>) -> Result<Option<Side>, Box<(Data, ReadError)>> {
        let Some((data, part)) = files.first().and_then(|file| Some((&file.data, file.data.options.part?))) else {
            return Ok(None);
        };
        if let Some(split) = known {
            return Ok(Some(Side { part, split: split.clone() }));
        }

        let mut prompts = DistinctPrompts { data, hashes: BTreeSet::new(), conversations: BTreeMap::new() };
        for file in files {
            feed(&file.data, &file.path, Extent::All, None, &mut prompts)
                .map_err(|error| Box::new((file.data.clone(), *error)))?;
            if prompts.full() {
                break;
            }
        }

        let shared_openings = prompts.divide_shared_openings(part.share());
        if prompts.full() {
            return Ok(Some(Side {
                part,
                split: Split { threshold: (part.share() * u64::MAX as f64) as u64, shared_openings },
            }));
        }

        let hashes = Vec::from_iter(prompts.hashes);
        match hashes.len() {
            // The reader reports that rows or columns are missing.
            0 => Ok(None),
            1 => {
                let message = format!("`{}` has only one distinct prompt, so no share can be held out", data.path);
                let help = "rows with the same prompt stay together; add prompts, or put the held-out rows into a file";
                Err(Box::new((data.clone(), *ReadError::new(data, message, help))))
            }
            count => {
                let held_out = (part.share() * count as f64).round() as usize;
                Ok(Some(Side {
                    part,
                    split: Split { threshold: hashes[held_out.clamp(1, count - 1)], shared_openings },
                }))
            }
        }
    }

    pub(crate) fn contains(&self, data: &Data, row: &Row) -> bool {
        let row = &*row.as_written();
        let opening = prompt_hash(data, row);
        let shared = opening.filter(|opening| self.split.shared_openings.contains(opening));
        let hash = shared.and_then(|opening| conversation_hash(data, row, opening)).or(opening);
        let is_held_out = hash.is_some_and(|hash| hash < self.split.threshold);
        is_held_out == self.part.is_held_out()
    }
}

/// A sink that collects the hashes of prompts, until they are too many to rank.
struct DistinctPrompts<'a> {
    data: &'a Data,
    hashes: BTreeSet<u64>,
    /// The hashes of the conversations with several questions, by their opening.
    conversations: BTreeMap<u64, BTreeSet<u64>>,
}

impl DistinctPrompts<'_> {
    /// Replaces each opening that would take half of the held-out `share` by its conversations. Returns those openings.
    fn divide_shared_openings(&mut self, share: f64) -> BTreeSet<u64> {
        let total = self.hashes.len() + self.conversations.values().map(|hashes| hashes.len() - 1).sum::<usize>();
        let allowed = (share * total as f64 / 2.0).max(2.0);
        self.conversations.retain(|_, hashes| hashes.len() as f64 > allowed);

        for (opening, hashes) in &self.conversations {
            self.hashes.remove(opening);
            self.hashes.extend(hashes);
        }
        self.conversations.keys().copied().collect()
    }
}

impl Sink for DistinctPrompts<'_> {
    fn full(&self) -> bool {
        self.hashes.len() > MAX_RANKED_PROMPTS
    }

    fn take(&mut self, row: Row, _: Option<(u64, &str)>) {
        rlhf_base::progress::advance();
        let row = row.as_written();
        let Some(opening) = prompt_hash(self.data, &row) else { return };
        self.hashes.insert(opening);

        if !self.data.options.predates_identities
            && let Some(conversation) = conversation_hash(self.data, &row, opening)
        {
            let hashes = self.conversations.entry(opening).or_default();
            if hashes.len() <= MAX_RANKED_PROMPTS {
                hashes.insert(conversation);
            }
        }
    }
}

/// The hash of an `opening` and of all questions after the first answer; `None` if there are none.
fn conversation_hash(data: &Data, row: &Row, opening: u64) -> Option<u64> {
    let mut content = prompt_key::later_questions(data, row)?;
    content.extend(opening.to_be_bytes());
    Sha256::digest(content).first_chunk().copied().map(u64::from_be_bytes)
}

fn prompt_hash(data: &Data, row: &Row) -> Option<u64> {
    let content = prompt_key::opening(data, row, prompt_key::columns_by_name(data), None)?;
    Sha256::digest(content).first_chunk().copied().map(u64::from_be_bytes)
}
