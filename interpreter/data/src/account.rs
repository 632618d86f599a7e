//! Tracks how a dataset was read: the forms of its rows, the columns that were used, and those that were ignored.
//!
//! A form is a known layout of rows, such as Alpaca or ShareGPT. The result ends the dataset's status line, so that
//! users see what is left out.
//!
//! The ignored parts are the columns, the nested fields, and the fields of messages that the chat template does not
//! read, such as `messages[].score`. Empty cells, pandas' index column, and the ids and names that match a tool's
//! result to its call are not listed. `rlhf check` accounts for the rows that it has read, and a run for all rows.

use std::sync::Arc;

use indexmap::{IndexMap, IndexSet};
use rlhf_graph::{Data, Elem};
use rlhf_text::{MessageFields, Tokenizer};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::headers::is_parameter;
use crate::reading::{ColumnUse, FileSchema};
use crate::{Row, conversation, count, for_rewards, path};

/// Names beyond this many are not recorded: rows may use ids as keys.
const MAX_NAMES: usize = 1024;
/// Names that a line lists at most.
const MAX_LISTED: usize = 24;

/// Columns that are not reported as ignored: the row numbers that pandas adds to a Parquet file, and a row's source.
const HARMLESS: [&str; 2] = ["__index_level_0__", rlhf_graph::DATA_SOURCE];

/// Running counts of the forms and columns of the rows read so far.
#[derive(Clone, Debug, Default)]
pub struct Account {
    /// The number of rows of each form.
    forms: Vec<(&'static str, usize)>,
    other_form: Option<String>,
    columns: IndexMap<String, RowCounts>,
    ignored_parts: IndexSet<String>,
    last_schema: Option<Arc<FileSchema>>,
    pub(crate) message_fields: MessageFields,
}

/// The numbers of rows in which a column was read or ignored.
#[derive(Clone, Debug, Default)]
struct RowCounts {
    read: usize,
    ignored: usize,
}

/// The result of an [`Account`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DataUse {
    /// The form of the rows, or several with their numbers of rows; empty without `trl:`.
    pub form: String,
    /// A hint that names the setting for another form, if the rows also match one.
    pub other_form: Option<String>,
    /// The columns that were read.
    pub columns: Vec<String>,
    /// The columns and the fields of messages that were not read, in at least one row.
    pub ignored: Vec<String>,
    /// The subset of `ignored` that a reward gets if it asks for them.
    pub for_rewards: Vec<String>,
    /// Other parts of cells that were left out, in words.
    pub ignored_parts: Vec<String>,
    /// The subset of `for_rewards` that a reward is known to take.
    #[serde(skip)]
    taken: Vec<String>,
}

impl Account {
    /// Adds rows, with the fields of their messages.
    pub fn extend(&mut self, data: &Data, rows: &[Row]) {
        for row in rows {
            self.add(data, row);
            for column in data.columns.iter().filter(|column| column.elem == Elem::Chat) {
                if let Some(Ok(chat)) = row.object.get(&column.source).map(|cell| conversation(cell, &row.object)) {
                    self.message_fields.add(&chat);
                }
            }
        }
    }

    /// Summarizes the rows so far. The chat template of `tokenizer` decides which fields of messages are read.
    pub fn summary(&self, data: &Data, tokenizer: Option<&Tokenizer>) -> DataUse {
        let form = match self.forms[..] {
            [(only, _)] => only.into(),
            _ => {
                Vec::from_iter(self.forms.iter().map(|(form, rows)| format!("{form} ({})", count(*rows)))).join(" and ")
            }
        };
        let names = |rows: fn(&RowCounts) -> usize| {
            Vec::from_iter(self.columns.iter().filter(|(_, counts)| rows(counts) > 0).map(|(name, _)| name.clone()))
        };

        let mut ignored = names(|counts| counts.ignored);
        ignored.retain(|name| !HARMLESS.contains(&name.as_str()));
        let is_offered = |name: &&String| {
            data.options.reads_all_columns || for_rewards(data).iter().any(|column| path::below(name, column).is_some())
        };
        let for_rewards = ignored.iter().filter(is_offered).cloned().collect();
        ignored.extend(tokenizer.into_iter().flat_map(|tokenizer| self.message_fields.ignored_by(tokenizer)));

        DataUse {
            form,
            other_form: self.other_form.clone(),
            columns: names(|counts| counts.read),
            ignored,
            for_rewards,
            ignored_parts: self.ignored_parts.iter().cloned().collect(),
            taken: vec![],
        }
    }

    /// Adds the form and the columns of a row.
    pub(crate) fn add(&mut self, data: &Data, row: &Row) {
        let reading = &row.reading;
        if let Some(form) = reading.form {
            match self.forms.iter_mut().find(|(known, _)| *known == form) {
                Some((_, rows)) => *rows += 1,
                None => self.forms.push((form, 1)),
            }
        }
        if self.other_form.is_none() {
            self.other_form.clone_from(&reading.other_form);
        }

        for (position, ((name, cell), used)) in row.object.iter().zip(&reading.columns).enumerate() {
            let has_declared_field = || {
                data.columns
                    .iter()
                    .any(|column| path::below(&column.source, name).is_some_and(|field| !field.is_empty()))
            };
            if *used == ColumnUse::Ignored && has_declared_field() {
                self.add_other_fields(data, name, cell);
            } else {
                self.add_column(position, name, *used);
            }
        }
        if self.ignored_parts.len() < MAX_NAMES {
            self.ignored_parts.extend(reading.ignored_parts.iter().cloned());
        }

        // The undecoded columns of a Parquet file appear in no row. Record them once per file, from its schema.
        if let Some(schema) = &reading.schema
            && self.last_schema.as_ref().is_none_or(|last| !Arc::ptr_eq(last, schema))
        {
            schema.undecoded.iter().for_each(|name| self.add_column(0, name, ColumnUse::Ignored));
            self.last_schema = Some(schema.clone());
        }
    }

    /// Records the unread fields of a nested cell. If the program declares only `meta.answer`, then `meta.source`
    /// counts as ignored.
    fn add_other_fields(&mut self, data: &Data, name: &str, cell: &Json) {
        let paths = || data.columns.iter().map(|column| &column.source);
        let cells = Map::from_iter([(name.into(), cell.clone())]);
        for field in path::names(&cells) {
            if paths().any(|path| path::below(&field, path).is_some()) {
                continue;
            }

            let read_items = paths().filter(|path| path::below(path, &field).is_some()).count();
            let items = || path::find(&cells, &field, Elem::Json).and_then(|list| Some(list.as_array()?.len()));
            if read_items == 0 {
                self.add_column(0, &field, ColumnUse::Ignored);
            } else if items().is_some_and(|items| items > read_items) {
                self.ignored_parts.insert(format!("the other items of `{field}`"));
            }
        }
    }

    /// Counts one row's use of a column. `position` is only a guess at the column's index in `self.columns`; any value
    /// is correct.
    fn add_column(&mut self, position: usize, name: &str, used: ColumnUse) {
        // Most rows have their columns in the order of the first, which saves hashing.
        let is_in_place = self.columns.get_index(position).is_some_and(|(known, _)| known == name);
        let index = match is_in_place.then_some(position).or_else(|| self.columns.get_index_of(name)) {
            Some(index) => index,
            None if self.columns.len() < MAX_NAMES => self.columns.insert_full(name.into(), RowCounts::default()).0,
            None => return,
        };

        match used {
            ColumnUse::Read => self.columns[index].read += 1,
            ColumnUse::Ignored => self.columns[index].ignored += 1,
            ColumnUse::Blank => {}
        }
    }
}

impl DataUse {
    /// Leaves the columns that rewards have as `parameters` out of the status line.
    pub fn note_taken(&mut self, parameters: &[String]) {
        self.taken = self.for_rewards.iter().filter(|name| is_parameter(name, parameters)).cloned().collect();
    }

    /// Whether these held-out rows ignore anything that the `training` rows do not, and so need a status line of their own.
    pub fn adds_to(&self, training: &DataUse) -> bool {
        self.ignored.iter().any(|name| !training.ignored.contains(name) && !self.taken.contains(name))
            || self.ignored_parts.iter().any(|part| !training.ignored_parts.contains(part))
    }

    /// The end of a status line: ``; format: Alpaca; columns read: `instruction`, `output`; ignored: `id` ``.
    pub fn clauses(&self) -> String {
        let quoted = |name: &String| format!("`{}`", name.escape_debug());
        let ignored_name =
            |name: &String| quoted(name) + if self.columns.contains(name) { " in some rows" } else { "" };
        let unused = self.ignored.iter().filter(|name| !self.for_rewards.contains(name));
        let offered = self.for_rewards.iter().filter(|name| !self.taken.contains(name));

        let mut text = String::new();
        if !self.form.is_empty() {
            text += &format!(
                "; format: {}; columns read: {}",
                self.form,
                listed(self.columns.iter().map(quoted).collect())
            );
        }
        for (title, names) in [
            ("ignored", Vec::from_iter(unused.map(ignored_name).chain(self.ignored_parts.iter().cloned()))),
            ("ignored unless a reward function asks for them", offered.map(ignored_name).collect()),
        ] {
            if !names.is_empty() {
                text += &format!("; {title}: {}", listed(names));
            }
        }
        text.extend(self.other_form.iter().map(|choice| format!("; {choice}")));
        text
    }
}

fn listed(names: Vec<String>) -> String {
    match names.split_at_checked(MAX_LISTED) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
