//! The record of how one row was read. A column counts as ignored unless a reader marks it.
//!
//! A form is a known layout of rows, such as Alpaca. In a dataset with `trl:`, each row is converted from its form to
//! the normal form: a `prompt` and its responses.

use std::borrow::Cow;
use std::sync::Arc;

use rlhf_graph::diag::Code;
use rlhf_graph::{Data, Elem};
use rlhf_text::PLAIN_TEXT;
use serde_json::Value as Json;

use crate::conversation::TEMPLATE_VARIABLES;
use crate::headers::is_declared;
use crate::{Row, forms, null_padding};

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Reading {
    /// The name of the row's form, in a dataset with `trl:`.
    pub form: Option<&'static str>,
    /// A hint that names the setting for another form, if the row also matches one.
    pub other_form: Option<String>,
    pub error: Option<Box<FormError>>,
    /// Whether the row has no prompt, so that the common beginning of its two texts serves as one.
    pub has_common_text_as_prompt: bool,
    /// Whether a column of earlier turns was read.
    pub has_history: bool,
    /// The use of each column that the file has. The normal form appends its own after them.
    pub columns: Vec<ColumnUse>,
    /// The parts of cells that are left out, as messages name them.
    pub ignored_parts: Vec<String>,
    /// The cells of the normal form that were corrected, as they were before, by their names in the file.
    pub written_cells: Vec<(String, Json)>,
    pub schema: Option<Arc<FileSchema>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ColumnUse {
    Blank,
    Ignored,
    Read,
}

/// The facts about all rows of a Parquet file.
#[derive(Debug, PartialEq)]
pub(crate) struct FileSchema {
    /// The paths of the fields that no row has, since they were not decoded.
    pub undecoded: Vec<String>,
    /// Whether the arguments of tool calls are structs, in which null stands for a missing field.
    pub has_struct_arguments: bool,
}

/// The reason why a row has no normal form.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FormError {
    pub code: Code,
    pub problem: String,
    pub help: String,
}

impl Reading {
    pub fn mark(&mut self, column: usize) {
        self.columns[column] = ColumnUse::Read;
    }

    pub fn ignore(&mut self, part: impl Into<String>) {
        self.ignored_parts.push(part.into());
    }
}

impl Row {
    /// Brings a row of the file into the form that the program reads, and records what that has used.
    pub(crate) fn normalized(mut self, data: &Data) -> Row {
        let initial_use = |cell: &Json| if is_blank(cell) { ColumnUse::Blank } else { ColumnUse::Ignored };
        self.reading.columns = self.object.values().map(initial_use).collect();

        // Arrow's null padding is removed before normalizing, because it would make the shared prompt of `chosen` and
        // `rejected` differ. It is removed again afterwards, because normalizing may parse cells that hold JSON as
        // text.
        null_padding::remove(data, &mut self.object, &mut self.reading);
        forms::normalize(data, &mut self.object, &mut self.reading);
        null_padding::remove(data, &mut self.object, &mut self.reading);

        for (index, name) in self.object.keys().enumerate().take(self.reading.columns.len()) {
            if self.reading.columns[index] == ColumnUse::Ignored && self.is_read_directly(data, name) {
                self.reading.mark(index);
            }
        }
        self
    }

    /// The row before the corrections of its normal form. Its identity and its side of a split are hashed from this, so that a
    /// correction moves no row of a stored run.
    pub(crate) fn as_written(&self) -> Cow<'_, Row> {
        if self.reading.written_cells.is_empty() {
            return Cow::Borrowed(self);
        }

        let mut row = self.clone();
        row.object.extend(std::mem::take(&mut row.reading.written_cells));
        Cow::Owned(row)
    }

    /// Whether the program reads a column as it is. Columns that go through the normal form are not counted here: the
    /// conversion marks those that it uses.
    fn is_read_directly(&self, data: &Data, name: &str) -> bool {
        if is_declared(data, name) {
            return self.reading.form.is_none()
                || !(forms::is_normal(data, name) || forms::is_mapped_addition(data, name));
        }
        if TEMPLATE_VARIABLES.contains(&name) {
            let chats = data.columns.iter().filter(|column| column.elem == Elem::Chat);
            return chats.filter_map(|column| self.object.get(&column.source)).any(|chat| chat["role"] != PLAIN_TEXT);
        }
        forms::image_columns(data).contains(&name) && self.implicit_images().is_some_and(|(images, _)| images == name)
    }
}

/// Whether a cell holds nothing that could be lost.
pub(crate) fn is_blank(cell: &Json) -> bool {
    match cell {
        Json::Null => true,
        Json::String(text) => text.is_empty(),
        Json::Array(items) => items.is_empty(),
        _ => false,
    }
}
