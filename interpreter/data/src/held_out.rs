//! The train/test split of one source, by a hash of each row's prompt.
//!
//! It depends on neither a seed nor the order of rows and files. Stored runs resume on it, so the hash must never change.
//!
//! A prompt is held out if its hash is below a threshold, so rows with the same prompt are always on the same side.
//! Conversations that share only their opening, such as a greeting, are told apart if they would distort the share.
//! Such openings are sought among the rows of the first [`MAX_RANKED_PROMPTS`] prompts, so there the order can matter.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::{Column, Data, DataPart, Elem};
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;
use sha2::{Digest, Sha256};

use crate::forms::EARLIER_MESSAGES;
use crate::{DataFile, Extent, ReadError, Row, Sink, feed};

/// Up to this many distinct prompts, the threshold is chosen from their sorted hashes, so that exactly the requested
/// share is held out. With more, it is that share of the range of hashes, which is approximate but needs no pass over
/// the whole source.
const MAX_RANKED_PROMPTS: usize = 4096;

/// Names of columns that hold a prompt, or a part of one.
const PROMPTS: [&str; 6] = ["prompt", "question", "problem", "instruction", "input", "query"];
/// Names of columns that are no part of a prompt.
const RESPONSES: [&str; 8] = ["answer", "solution", "completion", "response", "output", "chosen", "rejected", "label"];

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
    let chats = data.columns.iter().filter(|column| column.elem == Elem::Chat && !PROMPTS.contains(&&*column.name));
    let mut content = vec![];
    for messages in chats.filter_map(|column| row.object.get(&column.source)?.as_array()) {
        let later = messages.iter().skip_while(|message| !is_answer(message));
        for question in later.filter(|message| message["role"] == "user" || message["from"] == "human") {
            append_content(question, &mut content);
        }
    }
    if content.is_empty() {
        return None;
    }

    content.extend(opening.to_be_bytes());
    Sha256::digest(content).first_chunk().copied().map(u64::from_be_bytes)
}

fn is_answer(message: &Json) -> bool {
    message["role"] == "assistant" || message["from"] == "gpt"
}

/// The hash of a row's prompt with its images; `None` if the row has none of the declared columns, or no form.
fn prompt_hash(data: &Data, row: &Row) -> Option<u64> {
    let cells = || data.columns.iter().filter_map(|column| Some((column, row.object.get(&column.source)?)));
    if cells().next().is_none() || row.reading.error.is_some() {
        return None;
    }

    // The prompt consists of the images and the columns in `PROMPTS`. If none has such a name, it is all columns but
    // `RESPONSES`.
    let has_named_prompt = data.columns.iter().any(|column| PROMPTS.contains(&&*column.name));
    let is_prompt = |column: &Column| {
        let name = column.name.as_str();
        column.elem.is_image() || PROMPTS.contains(&name) || !(has_named_prompt || RESPONSES.contains(&name))
    };
    let mut content = vec![];
    for (column, cell) in cells().filter(|(column, _)| is_prompt(column)) {
        match cell {
            // A whole conversation has its prompt before the first answer.
            Json::Array(messages) if column.elem == Elem::Chat && !has_named_prompt => {
                for message in messages.iter().take_while(|message| !is_answer(message)) {
                    append_content(message, &mut content);
                }
            }
            _ => append_content(cell, &mut content),
        }
    }
    if let Some((_, images)) = row.implicit_images() {
        append_content(images, &mut content);
    }

    // A text for language modelling has no prompt.
    if content.is_empty() {
        cells().for_each(|(_, cell)| append_content(cell, &mut content));
    }
    Sha256::digest(content).first_chunk().copied().map(u64::from_be_bytes)
}

/// Appends the texts and numbers of a cell without its structure, so that a text equals a message with that text.
fn append_content(cell: &Json, content: &mut Vec<u8>) {
    match cell {
        Json::Null => {}
        Json::String(text) if text.trim().is_empty() => {}
        Json::String(text) => content.extend(text.trim().bytes().chain([0])),
        Json::Bool(_) | Json::Number(_) => content.extend(cell.to_string().bytes().chain([0])),
        Json::Array(items) => items.iter().for_each(|item| append_content(item, content)),
        Json::Object(fields) => {
            for name in BTreeSet::from_iter(fields.keys().filter(|name| *name != "role" && *name != EARLIER_MESSAGES)) {
                append_content(&fields[name], content);
            }
        }
    }
}
