//! D302: responses that are texts and contain their prompt.
//!
//! One such row proves nothing, since an answer may begin with the words of its question. So this judges every window of
//! [`HEAD`] consecutive rows, which also finds a source with this fault among others in one file.

use std::collections::VecDeque;

use rlhf_graph::Data;
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_text::answer_of;
use serde_json::Value as Json;

use super::Place;
use crate::cell::excerpt;
use crate::conversation::role_and_text;
use crate::forms::transcript::begins_turn;
use crate::{HEAD, Row, forms};

/// Bytes of the shortest prompt that counts. Any answer may begin with a shorter one.
const MIN_PROMPT_BYTES: usize = 6;
/// Bytes of a response within which a repeated prompt begins.
const MAX_PREAMBLE_BYTES: usize = 1024;
/// The fewest repetitions that count if they are not the majority.
const MIN_REPETITIONS: usize = 8;
/// This many repetitions in succession show a source that has the fault throughout.
const MIN_SUCCESSIVE: usize = 32;

/// The first window of a dataset's rows in which too many responses repeat their prompt.
pub(super) struct RepeatedPrompts<'a> {
    data: &'a Data,
    /// The rows seen, up to the end of a faulty window.
    rows: usize,
    columns: Vec<ResponseColumn<'a>>,
}

struct ResponseColumn<'a> {
    name: &'a str,
    prompt: &'a str,
    /// The rows of the current window in which it repeats the prompt: the index, the place and the response's beginning.
    repeating: VecDeque<(usize, Place, String)>,
    /// The number of latest rows in which it repeats the prompt as a turn.
    successive_turns: usize,
}

/// The way in which a response repeats its prompt.
enum Repetition {
    /// The prompt ends as a sentence or a line, or a label marks the turns.
    Turn,
    /// The response begins with the prompt, and goes on in the same sentence.
    Continuation,
}

impl<'a> RepeatedPrompts<'a> {
    pub fn new(data: &'a Data) -> Self {
        let responses = forms::response_columns(data).filter(|_| !data.options.predates_message_check);
        let columns = responses.filter_map(|column| {
            let [prompt, _] = forms::prompt_and_response(data, &column.source)?;
            Some(ResponseColumn {
                name: &column.source,
                prompt: prompt?,
                repeating: VecDeque::new(),
                successive_turns: 0,
            })
        });
        RepeatedPrompts { data, rows: 0, columns: columns.collect() }
    }

    pub fn observe(&mut self, row: &Row) {
        if self.faulty_column().is_some_and(|column| self.rows >= HEAD || column.ends_in_succession()) {
            return;
        }

        // An answer that continues its prompt, as a definition does, counts only where that is the form of the file or of one side.
        let counts_continuations = self.rows < HEAD || self.columns.len() > 1;
        for column in &mut self.columns {
            column.repeating.pop_front_if(|(index, ..)| *index + HEAD == self.rows);
            let found = column.exchange(row).and_then(|(question, text)| Some((repetition(question, text)?, text)));
            let is_turn = matches!(found, Some((Repetition::Turn, _)));
            column.successive_turns = if is_turn { column.successive_turns + 1 } else { 0 };
            if let Some((_, text)) = found.filter(|_| is_turn || counts_continuations) {
                column.repeating.push_back((self.rows, Place::of(row), excerpt(text)));
            }
        }
        self.rows += 1;
    }

    /// An error if too many rows of a window repeat their prompt.
    pub fn error(&self) -> Option<Diagnostic> {
        let ResponseColumn { name, repeating, .. } = self.faulty_column()?;
        let (_, place, text) = repeating.front()?;

        let path = &self.data.path;
        let message = format!(
            "`{name}` repeats the prompt in {} of {} consecutive rows of `{path}`, so the model would read it twice",
            repeating.len(),
            self.rows.min(HEAD)
        );
        let help = format!(
            "the first is {}: {text}; keep only the answer in `{name}`. If answers are meant to repeat their prompt, write \
             them as lists of messages",
            place.describe(path)
        );
        Some(Diagnostic::error(Code::WrongColumnType, self.data.path_span, message).help(help))
    }

    /// A column that repeats the prompt in half of the window's rows, or in many successive ones. An eighth is enough if
    /// the other side of a pair seldom does, since the repetition then gives the preference away.
    fn faulty_column(&self) -> Option<&ResponseColumn<'a>> {
        let rows = self.rows.min(HEAD);
        self.columns.iter().find(|column| {
            let count = column.repeating.len();
            let is_one_sided = self.columns.iter().any(|other| 4 * other.repeating.len() < count);
            let enough = rows.div_ceil(if is_one_sided { 8 } else { 2 });
            count > (rows / 2).max(1) || count >= enough.max(MIN_REPETITIONS) || column.ends_in_succession()
        })
    }
}

impl ResponseColumn<'_> {
    fn ends_in_succession(&self) -> bool {
        self.successive_turns >= MIN_SUCCESSIVE
    }

    /// The last question of a row and the response to it, if the file has that response as a text.
    fn exchange<'r>(&self, row: &'r Row) -> Option<(&'r str, &'r str)> {
        // Rows have few columns, so comparing their names is faster than hashing one.
        let cell = |source: &str| row.object.iter().find(|(name, _)| *name == source).map(|(_, cell)| cell);
        let prompt = cell(self.prompt)?;
        let prompt = prompt.as_array().and_then(|messages| messages.last()).unwrap_or(prompt);

        // A text after a history has become the last of several messages.
        let response = cell(self.name)?;
        let (question, response): (&Json, &Json) = match response.as_array().map(Vec::as_slice) {
            Some([.., question, answer]) if row.reading.has_history => (question, answer),
            Some([answer]) if row.reading.has_history => (prompt, answer),
            _ => (prompt, response),
        };
        Some((role_and_text(question).1?.trim(), role_and_text(response).1?.trim()))
    }
}

/// The repetition of a question in a response that has an answer after it. A mention does not count: within a sentence, a
/// quotation, a block of code or a thought.
fn repetition(question: &str, text: &str) -> Option<Repetition> {
    if question.len() < MIN_PROMPT_BYTES || text.len() <= question.len() {
        return None;
    }
    // This decides for nearly all rows. The standard library finds up to 32 bytes with SIMD.
    let beginning = &question[..question.floor_char_boundary(32)];
    if !text[..text.floor_char_boundary(MAX_PREAMBLE_BYTES)].contains(beginning) {
        return None;
    }
    let (before, after) = text.split_once(question)?;

    let is_whole = after.starts_with(['\n', '\r']) || after.starts_with(' ') && question.ends_with(['.', '?', '!']);
    let is_labelled =
        is_whole && before.trim_end().ends_with([':', '：', '>', ']']) && !after.trim_start().starts_with("</");
    let is_turn = before.is_empty() && is_whole || before.starts_with("[{") || is_labelled || begins_turn(after);
    let is_in_thought = || !before.is_empty() && answer_of(before).is_empty();
    let repeats = (is_turn || before.is_empty()) && after.contains(char::is_alphanumeric);
    (repeats && !before.contains("```") && !is_in_thought()).then_some(if is_turn {
        Repetition::Turn
    } else {
        Repetition::Continuation
    })
}
