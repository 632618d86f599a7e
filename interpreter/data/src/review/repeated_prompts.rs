//! D302: responses that are texts and contain their prompt.
//!
//! One such row proves nothing, since an answer may begin with the words of its question. So this judges blocks of consecutive
//! rows, which also finds a source with this fault among others in one file.

use rlhf_graph::Data;
use rlhf_graph::diag::{Code, Diagnostic};
use serde_json::Value as Json;

use super::Place;
use crate::conversation::role_and_text;
use crate::{HEAD, Row, forms};

/// Beginnings of a text that is a whole conversation, rendered or as JSON.
const OPENINGS: [&str; 9] = ["Human:", "User:", "USER:", "System:", "### ", "<|", "<s>", "[INST]", "[{"];

/// Bytes of the shortest prompt that counts. Any answer may begin with a shorter one.
const MIN_PROMPT_BYTES: usize = 6;

/// The first block of a dataset's rows in which most responses repeat their prompt.
pub(super) struct RepeatedPrompts<'a> {
    data: &'a Data,
    /// The rows seen, up to the end of a faulty block.
    rows: usize,
    columns: Vec<ResponseColumn<'a>>,
}

struct ResponseColumn<'a> {
    name: &'a str,
    prompt: &'a str,
    /// The rows of the current block in which it repeats the prompt.
    repeating: Vec<Place>,
}

impl<'a> RepeatedPrompts<'a> {
    pub fn new(data: &'a Data) -> Self {
        let responses = forms::response_columns(data).filter(|_| !data.options.predates_message_check);
        let columns = responses.filter_map(|column| {
            let [prompt, _] = forms::prompt_and_response(data, &column.source)?;
            Some(ResponseColumn { name: &column.source, prompt: prompt?, repeating: vec![] })
        });
        RepeatedPrompts { data, rows: 0, columns: columns.collect() }
    }

    pub fn observe(&mut self, row: &Row) {
        if self.rows.is_multiple_of(HEAD) {
            if self.faulty_column().is_some() {
                return;
            }
            self.columns.iter_mut().for_each(|column| column.repeating.clear());
        }
        self.rows += 1;

        for column in &mut self.columns {
            let cells = row.object.get(column.prompt).zip(row.object.get(column.name));
            if cells.is_some_and(|(prompt, response)| repeats(prompt, response)) {
                column.repeating.push(Place::of(row));
            }
        }
    }

    /// An error if most rows of a block repeat their prompt.
    pub fn error(&self) -> Option<Diagnostic> {
        let ResponseColumn { name, repeating, .. } = self.faulty_column()?;

        let path = &self.data.path;
        let message = format!(
            "`{name}` repeats the prompt in {} of {} consecutive rows of `{path}`, so the model would read it twice",
            repeating.len(),
            (self.rows - 1) % HEAD + 1
        );
        let help = format!(
            "the first is {}; keep only the answer in `{name}`. If answers are meant to repeat their prompt, write them as \
             lists of messages",
            repeating[0].describe(path)
        );
        Some(Diagnostic::error(Code::WrongColumnType, self.data.path_span, message).help(help))
    }

    /// A column that repeats the prompt in most rows of the current block, and in more than one. A short last block
    /// counts as a whole one, since a few rows prove nothing about a long file.
    fn faulty_column(&self) -> Option<&ResponseColumn<'a>> {
        self.columns.iter().find(|column| column.repeating.len() > (self.rows.min(HEAD) / 2).max(1))
    }
}

/// Whether a response that is a text has the last message of its prompt, and an answer after that.
fn repeats(prompt: &Json, response: &Json) -> bool {
    let question = prompt.as_array().map_or(Some(prompt), |messages| messages.last());
    let question = question.and_then(|message| role_and_text(message).1).map(str::trim);
    let (Some(question), Some(text)) = (question, role_and_text(response).1) else { return false };

    // The beginning decides for nearly all rows, so that a large file is not searched.
    let text = text.trim();
    let is_suspect = text.starts_with(question) || OPENINGS.iter().any(|opening| text.starts_with(opening));
    is_suspect
        && question.len() >= MIN_PROMPT_BYTES
        && text.split_once(question).is_some_and(|(_, answer)| !answer.is_empty())
}
