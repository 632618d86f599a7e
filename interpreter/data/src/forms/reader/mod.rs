//! Finds the form of one row, and makes the cells of the normal form from it.
//!
//! A form is a known layout, such as Alpaca's `instruction`, `input` and `output`. The normal form is a `prompt`, with
//! a `completion` or with `chosen` and `rejected`. The reader first tries the `split_` methods, for rows in which one
//! cell holds both the prompt and a response, and otherwise calls `read_separate`. A column is mapped if a setting such
//! as `demos.prompt=question` names its source.
//!
//! The held-out split and the identities of rows hash the cells as the methods in this file give them, so stored runs rely on
//! these. A correction is a later step, such as [`align`], and goes through `replace`. [`invariant`] checks the result.

mod align;
mod invariant;
pub(super) mod token_ids;
mod tool_calls;

use std::borrow::Cow;

use rlhf_graph::diag::Code;
use rlhf_graph::{Column, Data, DataFormat, Elem, NO_DATA, TextPrompts};
use rlhf_text::{Message, PLAIN_TEXT, as_text, prefix};
use serde_json::{Map, Value as Json, json};

use super::table::{
    ALPACA, CHOSEN, COMPLETIONS, FORMS, Form, HISTORY, INPUTS, LABELS, Layout, REJECTED, REJECTED_BESIDE_MESSAGES,
    SYSTEMS,
};
use super::{EARLIER_MESSAGES, column, transcript};
use crate::conversation::{self, CellError, UNSPLIT_CALL, parse_text, role_and_text};
use crate::headers::{is_declared, is_same_name};
use crate::reading::{ColumnUse, FormError, Reading, is_blank};
use crate::{advice, coerce, describe};

type Result<T> = std::result::Result<T, FormError>;

/// The roles with which a conversation or a response may begin.
const ROLES: [&str; 8] = ["system", "developer", "user", "assistant", "tool", "human", "gpt", "function_call"];

/// The value of a cell that stands for an empty text.
static EMPTY: Json = Json::String(String::new());

/// A cell of the file.
#[derive(Clone, Copy)]
struct Cell<'r> {
    index: usize,
    name: &'r str,
    value: &'r Json,
}

/// The place from which a row's prompt was taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PromptOrigin {
    /// A cell that was split into the prompt and a response.
    Split,
    /// A column of prompts.
    Column,
    /// A conversation, without its last answer.
    Conversation,
    /// A conversation that is also read as a response.
    Response,
}

/// Converts one row. The `take` methods mark a cell of the file as read; the `put` methods add a cell of the normal form.
pub(super) struct FormReader<'r> {
    data: &'r Data,
    prompt: &'r Column,
    /// The columns `completion`, `chosen` and `rejected`.
    responses: [Option<&'r Column>; 3],
    label: Option<&'r Column>,
    row: &'r Map<String, Json>,
    reading: &'r mut Reading,
    /// The cells of the normal form so far, by their names in the file.
    normal: Vec<(&'r str, Cow<'r, Json>)>,
    prompt_origin: PromptOrigin,
}

impl<'r> FormReader<'r> {
    pub fn new(data: &'r Data, prompt: &'r Column, row: &'r Map<String, Json>, reading: &'r mut Reading) -> Self {
        let label = data.columns.iter().find(|column| column.name == "label" && column.elem == Elem::Bool);
        let responses = ["completion", "chosen", "rejected"].map(|name| column(data, name));
        FormReader { data, prompt, responses, label, row, reading, normal: vec![], prompt_origin: PromptOrigin::Split }
    }

    /// Returns the cells of the normal form. An error is stored in the [`Reading`], and reported once, for the prompt column.
    pub fn read(mut self) -> Vec<(&'r str, Cow<'r, Json>)> {
        if let Err(error) = self.read_and_check() {
            self.reading.written_cells.clear();
            self.reading.error = Some(Box::new(error));
            for column in super::NORMAL.into_iter().filter_map(|name| column(self.data, name)) {
                self.put(column, json!([]));
            }
        }
        self.normal
    }

    fn read_and_check(&mut self) -> Result<()> {
        self.read_all()?;
        let is_ordinary = self.is_ordinary();
        if !is_ordinary {
            self.refuse_token_ids()?;
            self.align()?;
            self.or_column_error(self.check_roles())?;
        }
        self.refuse_token_masks()?;
        self.or_column_error(self.check_cells())?;

        // These steps change messages on purpose, so they come after the comparison with the file's cells.
        if !is_ordinary {
            self.arrange_calls();
        }
        self.wrap_tools();
        Ok(())
    }

    /// Whether the normal form is a question and answers to it, with only the usual roles and texts. Most rows are, and this one
    /// pass lets them skip the alignment and the checks of roles.
    fn is_ordinary(&self) -> bool {
        // The roles of the first and the last message.
        let ends = |column: &Column| {
            let mut ends = None;
            for message in listed(self.normal_cell(column)?) {
                let (role @ ("system" | "user" | "assistant" | PLAIN_TEXT), Some(_)) = role_and_text(message) else {
                    return None;
                };
                message.as_object().filter(|keys| keys.len() == 2)?;
                ends = Some((ends.map_or(role, |(first, _)| first), role));
            }
            ends.filter(|_| column.name == column.source || !token_ids::is_ids_column(&column.source))
        };
        matches!(ends(self.prompt), Some((_, "user" | PLAIN_TEXT)))
            && self.response_columns().all(|column| matches!(ends(column), Some(("assistant" | PLAIN_TEXT, _))))
    }

    fn read_all(&mut self) -> Result<()> {
        if let Some(response) = self.response_columns().find(|column| column.source == self.prompt.source) {
            return Err(self.shared_with_prompt(response));
        }
        if let Some(label) = self.label
            && let Some(cell) = self.response(label, LABELS)?
        {
            self.reading.mark(cell.index);
            self.normal.push((&label.source, Cow::Borrowed(cell.value)));
        }

        let [completion, chosen, rejected] = self.responses;
        let is_split = match (completion, chosen, rejected) {
            (Some(completion), None, None) => self.split_example(completion)? || self.split_completion(completion),
            (None, Some(chosen), Some(rejected)) => self.split_pair([chosen, rejected])?,
            _ => false,
        };
        if !is_split {
            self.read_separate([(completion, COMPLETIONS), (chosen, CHOSEN), (rejected, REJECTED)])?;
        }

        self.read_further_prompts();
        Ok(())
    }

    /// Reads each column of chats such as `hinted_prompt` like the prompt itself.
    fn read_further_prompts(&mut self) {
        for column in
            self.data.columns.iter().filter(|column| column.elem == Elem::Chat && column.name.ends_with("_prompt"))
        {
            let Some(cell) = self.declared(column) else { continue };
            let prompt = self.take(cell);
            if prompt.is_string() && self.data.options.trl == Some(TextPrompts::Plain) {
                self.put(column, text_message(PLAIN_TEXT, prompt.into_owned()));
            } else {
                let history = if prompt.is_string() { self.take_history() } else { vec![] };
                self.put_chat_prompt(column, history, prompt);
            }
        }
    }

    /// Reads a row that has its prompt and its completion in one cell. Returns whether it is such a row.
    fn split_example(&mut self, completion: &'r Column) -> Result<bool> {
        // A table of merged datasets has blank cells in the columns of the other forms.
        let declared = self.declared(completion).filter(|cell| !is_blank(cell.value));
        if declared.is_some() && completion.name == completion.source {
            return Ok(false);
        }

        let holds_whole_example = |(form, cell): &(&Form, Cell)| match form.layout {
            Layout::Conversation => declared.is_none_or(|declared| declared.index == cell.index),
            Layout::Document => {
                declared.is_none() && self.declared(self.prompt).is_none_or(|cell| is_blank(cell.value))
            }
            _ => false,
        };
        let is_only_form = || self.forms().count() == 1 && self.declared(self.prompt).is_none();
        let is_candidate = |(_, cell): &(&Form, Cell)| !is_blank(cell.value) || is_only_form();
        let Some((form, cell)) = self.forms().filter(is_candidate).find(holds_whole_example) else { return Ok(false) };
        let separate_answer = if declared.is_none() { self.find(COMPLETIONS).next() } else { None };

        if form.layout == Layout::Document {
            let text = self.take(cell);
            self.put(self.prompt, text_message(PLAIN_TEXT, "".into()));
            self.put_response(completion, text, PLAIN_TEXT);
        } else {
            let mut messages = self.take_messages(cell)?;
            // An older run has hashed the opening of a conversation that ends with a tool's result, and keeps that prompt.
            let is_unanswered = |role: &str| {
                if self.data.options.predates_message_check { role == "user" } else { role != "assistant" }
            };
            if separate_answer.is_some() && messages.last().is_some_and(|last| is_unanswered(last.role())) {
                return Ok(false);
            }
            self.mark_repeated_prompt(&messages);
            self.add_system(&mut messages);
            self.put_conversation(completion, messages);
        }

        self.reading.form = Some(form.name);
        // A row that was read as plain text may also have an answer column. Tell the user which setting would train on
        // that.
        let other = self.forms().find(|(other, _)| !matches!(other.layout, Layout::Conversation | Layout::Document));
        if let Some(answer) = separate_answer
            && form.layout == Layout::Document
        {
            self.reading.other_form = Some(match other {
                Some((other, _)) => {
                    format!("{} reads it as {}", advice::mapping(self.data, completion, answer.name), other.name)
                }
                None => format!("{} trains on `{}`", advice::mapping(self.data, self.prompt, cell.name), answer.name),
            });
        }
        Ok(true)
    }

    /// Reads a completion that begins with its prompt, as the `chosen` of many preference sets does. Returns whether it is one.
    fn split_completion(&mut self, completion: &'r Column) -> bool {
        let Some(cell) = self.declared(completion) else { return false };
        let value = self.value(cell);
        let has_several_items = value.get(1).is_some();
        if !has_several_items {
            return false;
        }
        let Ok(mut messages) = conversation::written_messages(&value) else { return false };
        if !["system", "developer", "user"].contains(&messages[0].role()) {
            return false;
        }

        // Any other prompt comes before these messages.
        if let Some(prompt) = self.declared(self.prompt) {
            let is_repeated = match conversation::written_messages(prompt.value) {
                Ok(given) => !given.is_empty() && messages.starts_with(&given),
                Err(_) => messages.iter().any(|message| *prompt.value == *message.text()),
            };
            if !is_repeated {
                return false;
            }
            self.reading.mark(prompt.index);
        }

        self.reading.mark(cell.index);
        self.reading.form = Some("messages");
        self.add_system(&mut messages);
        self.put_conversation(completion, messages);
        true
    }

    /// Splits a conversation into prompt and completion, before its first answer. If the dataset has a `label`, the
    /// completion is only the last answer, since the label refers to that one.
    fn put_conversation(&mut self, completion: &'r Column, mut messages: Vec<Message>) {
        let last_answer = messages.iter().rposition(|message| message.role() == "assistant");
        let start = match last_answer {
            Some(last) if self.label.is_some() => {
                if last + 1 < messages.len() {
                    self.reading.ignore("the messages after the last answer");
                }
                messages.truncate(last + 1);
                last
            }
            _ => prefix::opening(&messages).len(),
        };

        let answers = messages.split_off(start);
        self.put(self.prompt, Json::from_iter(messages));
        self.put(completion, Json::from_iter(answers));
    }

    /// Reads a pair whose two sides begin with their prompt. Returns whether it is such a pair.
    fn split_pair(&mut self, pair: [&'r Column; 2]) -> Result<bool> {
        let Some((chosen, rejected)) = self.answer(pair[0], CHOSEN)?.zip(self.answer(pair[1], REJECTED)?) else {
            return Ok(false);
        };

        let cells = match (&*self.take(chosen), &*self.take(rejected)) {
            (Json::String(chosen), Json::String(rejected)) => self.split_texts(chosen, rejected),
            (chosen @ Json::Array(_), rejected @ Json::Array(_)) => self.split_conversations(chosen, rejected),
            _ => None,
        };
        let Some(cells) = cells else { return Ok(false) };

        for (column, cell) in [self.prompt, pair[0], pair[1]].into_iter().zip(cells) {
            self.put(column, cell);
        }
        self.reading.form = Some("pairs that include their prompt");
        Ok(true)
    }

    /// Splits two texts into their common prompt, the chosen response and the rejected one.
    fn split_texts(&mut self, chosen: &str, rejected: &str) -> Option<[Json; 3]> {
        if self.declared(self.prompt).is_some() {
            return None;
        }

        // The common prefix is no prompt if another column has one: two answers may begin alike.
        let common = prefix::common_text(chosen, rejected);
        // They may even begin with the words of their question, so the prefix must have that as a turn of its own.
        let accepts_any_prefix = self.data.options.predates_message_check
            || self.data.options.trl == Some(TextPrompts::Plain)
            || self.prompt.source == NO_DATA;
        let is_in_prefix = |question: &str| {
            let mut ends = common.match_indices(question).map(|(start, _)| start + question.len());
            ends.any(|end| accepts_any_prefix || question.is_empty() || transcript::begins_turn(&common[end..]))
        };
        let is_separate_prompt = |(form, cell): (&Form, Cell)| {
            form.layout != Layout::Document && cell.value.as_str().is_none_or(|text| !is_in_prefix(text.trim()))
        };
        if common.is_empty() || self.forms().any(is_separate_prompt) {
            return None;
        }

        self.reading.has_common_text_as_prompt = true;
        let end = super::word_boundary::last_before([chosen, rejected], common.len());
        Some([&chosen[..end], &chosen[end..], &rejected[end..]].map(|text| text_message(PLAIN_TEXT, text.into())))
    }

    /// Splits two conversations into their common prompt, the chosen response and the rejected one.
    fn split_conversations(&mut self, chosen: &Json, rejected: &Json) -> Option<[Json; 3]> {
        if chosen[0]["role"] == "assistant" {
            return None;
        }
        let mut chosen = conversation::written_messages(chosen).ok()?;
        let mut rejected = conversation::written_messages(rejected).ok()?;
        let common = prefix::common_messages(&chosen, &rejected);
        if prefix::opening(common).is_empty() {
            return None;
        }

        // A `prompt` of messages comes before the pair, unless the pair repeats it.
        if let Some(cell) = self.declared(self.prompt)
            && let Ok(given) = conversation::written_messages(cell.value)
        {
            if !common.starts_with(&given) {
                return None;
            }
            self.reading.mark(cell.index);
        }
        self.mark_repeated_prompt(common);

        let length = common.len();
        let mut prompt = Vec::from_iter(chosen.drain(..length));
        self.add_system(&mut prompt);
        Some([prompt, chosen, rejected.split_off(length)].map(Json::from_iter))
    }

    /// Reads a row that has its prompt and each response in a cell of their own.
    fn read_separate(&mut self, responses: [(Option<&'r Column>, &'static [&'static str]); 3]) -> Result<()> {
        let mut answers = vec![];
        let mut has_trl_names = self.declared(self.prompt).is_some() && self.mapped("prompt").is_none();
        for (column, other_names) in responses {
            if let Some(column) = column
                && let Some(cell) = self.answer(column, other_names)?
            {
                has_trl_names &= cell.name == column.source && self.mapped(&column.name).is_none();
                let answer = self.take(cell);
                answers.push((column, extracted_json(cell).map_or(answer, |text| Cow::Owned(text.into()))));
            }
        }

        self.reading.form = Some(match responses {
            [(Some(_), _), ..] => "prompt and completion",
            [_, (Some(_), _), _] => "prompt, chosen and rejected",
            _ if self.find(&["reward_model"]).next().is_some() => "verl",
            _ => "prompts",
        });

        let mut role = PLAIN_TEXT;
        let mut prompt = self.take_prompt()?;
        if self.reading.form == Some(ALPACA) || self.mapped("input").is_some() {
            prompt = prompt.map(|instruction| self.with_input(instruction));
        }

        match prompt {
            None => {}
            Some(text) if text.is_string() && self.data.options.trl == Some(TextPrompts::Plain) => {
                self.put(self.prompt, text_message(PLAIN_TEXT, text.into_owned()));
            }
            Some(prompt) => {
                let history = if prompt.is_string() { self.take_history() } else { vec![] };
                // As in LLaMA-Factory, the answers of a history are trained on too.
                if let [(completion, answer)] = &answers[..]
                    && let Some((question, answer)) = prompt.as_str().zip(answer.as_str())
                    && !history.is_empty()
                {
                    let mut messages = history;
                    messages.extend([Message::new("user", question), Message::new("assistant", answer)]);
                    self.add_system(&mut messages);
                    self.put_conversation(completion, messages);
                    return Ok(());
                }

                self.put_chat_prompt(self.prompt, history, prompt);
                // Under TRL's own column names, a text response stays plain text. In any other form it becomes an
                // assistant message.
                if !has_trl_names {
                    role = "assistant";
                }
            }
        }

        for (column, answer) in answers {
            self.put_response(column, answer, role);
        }
        Ok(())
    }

    /// The prompt as a text or as messages; `None` if no column has it.
    fn take_prompt(&mut self) -> Result<Option<Cow<'r, Json>>> {
        self.prompt_origin = PromptOrigin::Column;
        let (form, cell) = match self.declared(self.prompt) {
            Some(cell) => {
                let is_mapped = self.mapped("prompt").is_some();
                match FORMS.iter().find(|form| is_mapped && is_same_name(cell.name, form.column)) {
                    Some(form) if form.layout != Layout::Document => (form, cell),
                    _ => return Ok(Some(self.take(cell))),
                }
            }
            None => match self.prompt_form()? {
                Some(form_and_cell) => form_and_cell,
                None => return Ok(None),
            },
        };

        self.reading.form = Some(form.name);
        let is_response = self.responses[1].is_some() && self.reading.columns[cell.index] == ColumnUse::Read;
        let prompt = self.take(cell);
        Ok(Some(match form.layout {
            Layout::Conversation => {
                let mut messages = self.take_messages(cell)?;
                self.prompt_origin = if is_response { PromptOrigin::Response } else { PromptOrigin::Conversation };
                if messages.pop_if(|last| last.role() == "assistant").is_some() && !is_response {
                    self.reading.ignore(format!("the last answer in `{}`", cell.name));
                }
                Cow::Owned(Json::from_iter(messages))
            }
            Layout::Input => self.take_request(cell).map_or(prompt, Cow::Owned),
            Layout::Question | Layout::Document => prompt,
        }))
    }

    /// The form that has the prompt in place of the declared column.
    fn prompt_form(&self) -> Result<Option<(&'static Form, Cell<'r>)>> {
        if !self.accepts_other_names(self.prompt) {
            return Ok(None);
        }

        let mut candidates = Vec::from_iter(self.forms().filter(|(form, _)| form.layout != Layout::Document));
        if candidates.iter().any(|(form, _)| form.layout != Layout::Input) {
            candidates.retain(|(form, _)| form.layout != Layout::Input);
        }
        match candidates[..] {
            [] => Ok(None),
            [only] => Ok(Some(only)),
            _ => Err(self.ambiguous(self.prompt, candidates.iter().map(|(_, cell)| cell.name).collect())),
        }
    }

    /// Joins Alpaca's instruction and input as LLaMA-Factory does.
    fn with_input(&mut self, instruction: Cow<'r, Json>) -> Cow<'r, Json> {
        let Some(cell) = self.addition(INPUTS) else { return instruction };
        let input = self.value(cell);
        let Some((task, input)) = instruction.as_str().zip(as_text::text(&input)) else { return instruction };

        self.reading.mark(cell.index);
        Cow::Owned(if task.is_empty() { input.into() } else { format!("{task}\n{input}").into() })
    }

    /// The messages of a cell that holds a request to OpenAI's API. Its tools become the row's.
    fn take_request(&mut self, cell: Cell<'r>) -> Option<Json> {
        let Json::Object(mut request) = parsed(cell.value).into_owned() else { return None };
        let messages = request.shift_remove("messages").filter(Json::is_array)?;

        self.reading.form = Some("OpenAI's preferences");
        for (name, value) in request.into_iter().filter(|(_, value)| !is_blank(value)) {
            if name == "tools" && self.row.get("tools").is_none_or(is_blank) {
                self.normal.push(("tools", Cow::Owned(value)));
            } else {
                self.reading.ignore(format!("`{}.{name}`", cell.name));
            }
        }
        Some(messages)
    }

    /// The earlier turns, from pairs of a question and its answer or from messages.
    fn take_history(&mut self) -> Vec<Message> {
        let Some(cell) = self.addition(HISTORY) else { return vec![] };
        let history = parsed(cell.value);
        let turn = |pair: &Json| match &pair.as_array()?[..] {
            [question, answer] => {
                Some([Message::new("user", question.as_str()?), Message::new("assistant", answer.as_str()?)])
            }
            _ => None,
        };

        let turns = history.as_array().and_then(|pairs| pairs.iter().map(turn).collect::<Option<Vec<_>>>());
        let messages = turns.map(Vec::into_flattened).or_else(|| conversation::written_messages(&history).ok());
        if messages.is_some() {
            self.reading.mark(cell.index);
            self.reading.has_history = true;
        }
        messages.unwrap_or_default()
    }

    /// Begins a conversation with the row's system prompt, unless it has its own.
    fn add_system(&mut self, messages: &mut Vec<Message>) {
        let Some(cell) = self.addition(SYSTEMS) else { return };
        let Some(text) = cell.value.as_str() else { return };

        match messages.iter().find(|message| message.role() == "system") {
            Some(existing) if existing.text() != text => return,
            Some(_) => {}
            None => messages.insert(0, Message::new("system", text)),
        }
        self.reading.mark(cell.index);
    }

    /// Marks a `prompt` as read if it only repeats one of the messages.
    fn mark_repeated_prompt(&mut self, messages: &[Message]) {
        let is_repeated = |cell: &Cell| messages.iter().any(|message| *cell.value == *message.text());
        if let Some(cell) = self.declared(self.prompt).filter(is_repeated) {
            self.reading.mark(cell.index);
        }
    }

    fn put_chat_prompt(&mut self, column: &'r Column, mut earlier: Vec<Message>, prompt: Cow<'r, Json>) {
        if prompt.is_string() {
            let mut text = text_message("user", prompt.into_owned());
            self.add_system(&mut earlier);
            if !earlier.is_empty() {
                text[EARLIER_MESSAGES] = Json::from_iter(earlier);
            }
            self.put(column, text);
        } else if self.addition(SYSTEMS).is_some()
            && let Ok(mut messages) = conversation::written_messages(&prompt)
        {
            self.add_system(&mut messages);
            self.put(column, Json::from_iter(messages));
        } else {
            self.normal.push((&column.source, prompt));
        }
    }

    fn put_response(&mut self, column: &'r Column, response: Cow<'r, Json>, role_of_text: &str) {
        if response.is_string() {
            self.put(column, text_message(role_of_text, response.into_owned()));
        } else {
            self.normal.push((&column.source, response));
        }
    }

    /// Corrects a cell of the normal form, and records its original value for the hashes of the row.
    fn replace(&mut self, column: &'r Column, messages: Vec<Message>) {
        let index = self.normal.iter().position(|(name, _)| *name == column.source);
        if let Some((name, written)) = index.map(|index| self.normal.remove(index))
            && self.reading.written_cells.iter().all(|(known, _)| known != name)
        {
            let mut written = written.into_owned();
            remove_marks(&mut written);
            self.reading.written_cells.push((name.into(), written));
        }
        self.put(column, Json::from_iter(messages));
    }

    fn put(&mut self, column: &'r Column, cell: Json) {
        self.normal.push((&column.source, Cow::Owned(cell)));
    }
}

/// Lookup of cells. A null cell counts as missing.
impl<'r> FormReader<'r> {
    fn cells(&self) -> impl Iterator<Item = Cell<'r>> + use<'r> {
        // A workbook cannot tell an empty text from a missing one.
        let is_workbook = self.data.format == DataFormat::Xlsx;

        let cells = self.row.iter().enumerate().map(move |(index, (name, value))| Cell {
            index,
            name,
            value: if is_workbook && value.is_null() { &EMPTY } else { value },
        });
        cells.filter(|cell| !cell.value.is_null())
    }

    fn response_columns(&self) -> impl Iterator<Item = &'r Column> + use<'r> {
        self.responses.into_iter().flatten()
    }

    /// The cell of the normal form that was made for a column.
    fn normal_cell(&self, column: &Column) -> Option<&Json> {
        self.normal.iter().find(|(name, _)| *name == column.source).map(|(_, cell)| &**cell)
    }

    fn normal_messages(&self, column: &Column) -> Option<Vec<Message>> {
        conversation::messages(self.normal_cell(column)?).ok()
    }

    /// The role of the first message in a cell of the normal form.
    fn opening_role(&self, column: &Column) -> Option<&str> {
        Some(role_and_text(listed(self.normal_cell(column)?).next()?).0)
    }

    /// Whether a response begins with a message that belongs to a prompt. One of an unknown role does if an answer follows it;
    /// otherwise it may be a misnamed answer.
    fn begins_with_prompt(&self, response: &Column) -> bool {
        let mut roles = self.normal_cell(response).into_iter().flat_map(listed).map(|message| role_and_text(message).0);
        match roles.next() {
            None | Some("assistant" | "tool" | PLAIN_TEXT) => false,
            Some("system" | "developer" | "user") => true,
            Some(_) => roles.any(|role| role == "assistant"),
        }
    }

    fn declared(&self, column: &Column) -> Option<Cell<'r>> {
        self.cells().find(|cell| cell.name == column.source)
    }

    fn find(&self, names: &'static [&'static str]) -> impl Iterator<Item = Cell<'r>> + use<'r> {
        self.cells().filter(|cell| names.iter().any(|name| is_same_name(cell.name, name)))
    }

    /// The forms whose column the row has, in the table's order.
    fn forms(&self) -> impl Iterator<Item = (&'static Form, Cell<'r>)> {
        FORMS.iter().filter_map(|form| Some((form, self.find(std::slice::from_ref(&form.column)).next()?)))
    }

    /// A cell that adds to the prompt, unless the program reads it itself.
    fn addition(&self, names: &'static [&'static str]) -> Option<Cell<'r>> {
        match self.mapped(names[0]) {
            Some(column) => self.declared(column).filter(|cell| !is_blank(cell.value)),
            None => self.find(names).find(|cell| !is_blank(cell.value) && !is_declared(self.data, cell.name)),
        }
    }

    /// The column `name`, if a setting has chosen its source. Such a column is recognized by its span, which lies in a
    /// different text than the dataset's declaration. A `from` within the declaration does not count.
    fn mapped(&self, name: &str) -> Option<&'r Column> {
        self.data.columns.iter().find(|column| column.name == name && column.span.file != self.data.span.file)
    }

    /// The cell of `column`, or the only cell with one of `other_names`.
    fn response(&self, column: &Column, other_names: &'static [&'static str]) -> Result<Option<Cell<'r>>> {
        if !self.accepts_other_names(column) {
            return Ok(self.declared(column));
        }

        let candidates = Vec::from_iter(self.find(other_names).filter(|cell| !is_declared(self.data, cell.name)));
        match candidates[..] {
            [] if column.name == "chosen" => Ok(self.preferred_conversation()),
            [] => Ok(None),
            [only] => Ok(Some(only)),
            _ => Err(self.ambiguous(column, candidates.iter().map(|cell| cell.name).collect())),
        }
    }

    /// Like [`Self::response`], but a cell without a value is an empty text: null, or a spreadsheet's error such as `#NAME?`.
    fn answer(&self, column: &Column, other_names: &'static [&'static str]) -> Result<Option<Cell<'r>>> {
        if let Some(cell) = self.response(column, other_names)? {
            let is_error = cell.value.as_str().is_some_and(|text| self.is_spreadsheet_error(text));
            return Ok(Some(if is_error { Cell { value: &EMPTY, ..cell } } else { cell }));
        }

        let is_synonym = |name: &str| other_names.iter().any(|other| is_same_name(name, other));
        let null = self.row.iter().enumerate().find(|(_, (name, value))| {
            value.is_null() && (**name == column.source || self.accepts_other_names(column) && is_synonym(name))
        });
        Ok(null.map(|(index, (name, _))| Cell { index, name, value: &EMPTY }))
    }

    /// Whether a text is what a spreadsheet exports in place of a cell that it took for a formula.
    fn is_spreadsheet_error(&self, text: &str) -> bool {
        self.data.format == DataFormat::Csv
            && !self.data.options.predates_message_check
            && (text == "#N/A" || coerce::ERRORS.contains(&text))
    }

    /// The conversation that ends with the preferred answer, in a pair of ms-swift.
    fn preferred_conversation(&self) -> Option<Cell<'r>> {
        self.row.keys().find(|name| REJECTED_BESIDE_MESSAGES.iter().any(|rejected| is_same_name(name, rejected)))?;
        self.forms().find(|(form, _)| form.layout == Layout::Conversation).map(|(_, cell)| cell)
    }

    /// Whether a synonym may replace `column`: only if it is not mapped and the row lacks its key. A misspelled mapping or a null
    /// cell must not fall back to another column.
    fn accepts_other_names(&self, column: &Column) -> bool {
        column.name == column.source && self.row.keys().all(|name| *name != column.source)
    }

    fn ambiguous(&self, column: &Column, names: Vec<&str>) -> FormError {
        let choices = Vec::from_iter(names.iter().map(|name| advice::mapping(self.data, column, name)));
        FormError {
            code: Code::MissingColumn,
            problem: format!("`{}` could be `{}`", column.name, names.join("` or `")),
            help: format!("choose one: {}", choices.join(" or ")),
        }
    }

    fn shared_with_prompt(&self, response: &Column) -> FormError {
        let is_conversation =
            self.declared(response).is_some_and(|cell| self.value(cell).get(1).is_some_and(is_message));
        let help = if is_conversation {
            format!("{} alone reads a whole conversation", advice::mapping(self.data, response, &response.source))
        } else {
            "give each its own column; a text without a prompt belongs in a column named `text`".into()
        };
        let problem = format!("`{}` is both the prompt and `{}`", response.source, response.name);
        FormError { code: Code::MissingColumn, problem, help }
    }

    fn take(&mut self, cell: Cell<'r>) -> Cow<'r, Json> {
        self.reading.mark(cell.index);
        self.value(cell)
    }

    fn take_messages(&mut self, cell: Cell<'r>) -> Result<Vec<Message>> {
        self.reading.mark(cell.index);
        conversation::written_messages(cell.value).map_err(|error| match error {
            CellError::Part(problem, help) => FormError { code: Code::WrongColumnType, problem, help },
            _ => FormError {
                code: Code::WrongColumnType,
                problem: format!("`{}` is {}, not a list of messages", cell.name, describe(cell.value)),
                help: conversation::FORM.into(),
            },
        })
    }

    /// A cell's value, with a number as text, and messages that are stored as text parsed.
    fn value(&self, cell: Cell<'r>) -> Cow<'r, Json> {
        // In a format with lists, a text that encodes messages may be a literal answer. It is parsed only if the prompt is
        // encoded too.
        let stores_messages_as_text = || {
            matches!(self.data.format, DataFormat::Csv | DataFormat::Xlsx)
                || self
                    .declared(self.prompt)
                    .or_else(|| Some(self.forms().next()?.1))
                    .is_none_or(|prompt| messages_in_text(prompt.value).is_some())
        };
        if let Some(messages) = messages_in_text(cell.value)
            && stores_messages_as_text()
        {
            return Cow::Owned(messages);
        }
        coerce::cast(Elem::Text, cell.value, &|| None).map_or(Cow::Borrowed(cell.value), Cow::Owned)
    }
}

/// The text of an `output` that is an object or a list, as in Alpaca's rows for extraction, and holds no messages.
fn extracted_json(cell: Cell) -> Option<String> {
    let first = cell.value.get(0).unwrap_or(cell.value);
    let is_structured = cell.value.is_object() || cell.value.is_array();
    if is_structured && !is_message(first) && !has_known_role(first) && is_same_name(cell.name, "output") {
        as_text::text(cell.value)
    } else {
        None
    }
}

fn wrong_messages(problem: String, help: &str) -> FormError {
    FormError { code: Code::WrongColumnType, problem, help: help.into() }
}

/// The messages of a cell of the normal form.
fn listed(cell: &Json) -> impl Iterator<Item = &Json> {
    let earlier = cell.as_object().filter(|keys| keys.len() > 2).and_then(|keys| keys.get(EARLIER_MESSAGES));
    let list = earlier.unwrap_or(cell).as_array().map_or(&[][..], Vec::as_slice);
    list.iter().chain(Some(cell).filter(|cell| cell.is_object()))
}

fn remove_marks(value: &mut Json) {
    match value {
        Json::Array(items) => items.iter_mut().for_each(remove_marks),
        Json::Object(fields) => {
            fields.shift_remove(UNSPLIT_CALL);
            fields.values_mut().for_each(remove_marks);
        }
        _ => {}
    }
}

fn has_known_role(value: &Json) -> bool {
    let role = value["role"].as_str().or(value["from"].as_str());
    role.is_some_and(|role| ROLES.iter().any(|known| role.eq_ignore_ascii_case(known)))
}

pub(crate) fn is_message(value: &Json) -> bool {
    let has = |key: &str| value.as_object().is_some_and(|fields| fields.keys().any(|name| name == key));
    has("role") && (has("content") || has("tool_calls")) || has("from") && has("value")
}

/// The message or the list of messages that a text encodes.
fn messages_in_text(cell: &Json) -> Option<Json> {
    let value = parse_text(cell)?;
    let first = value.get(0).unwrap_or(&value);

    // An answer in JSON may have such keys too.
    (is_message(first) && has_known_role(first)).then_some(value)
}

/// The list or the object that a text encodes, or else the cell itself.
fn parsed(cell: &Json) -> Cow<'_, Json> {
    parse_text(cell).map_or(Cow::Borrowed(cell), Cow::Owned)
}

fn text_message(role: &str, text: Json) -> Json {
    Json::from_iter([("role", role.into()), ("content", text)])
}
