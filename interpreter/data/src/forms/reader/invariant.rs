//! The invariant of the normal form: each message of a row is in it once, in its order and under its own role, and a
//! response begins with an answer.
//!
//! It is checked on the result of any reader, against the cells of the file, so that a reader's mistake is a refusal.

use std::sync::LazyLock;

use regex::Regex;
use rlhf_graph::{Column, DataFormat, NO_DATA};
use rlhf_text::PLAIN_TEXT;
use serde_json::Value as Json;

use super::{Cell, FormReader, PromptOrigin, Result, is_message, listed, parsed, wrong_messages};
use crate::advice;
use crate::cell::excerpt;
use crate::conversation::{parse_container, role_and_text};
use crate::forms::table::{COMPLETIONS, FORMS, HISTORY, INPUTS, Layout, REJECTED_VARIANTS, SYSTEMS};
use crate::forms::{is_mapped_addition, is_normal, transcript};
use crate::headers::{is_declared, is_same_name};
use crate::reading::{ColumnUse, FormError};

/// The roles of which it is known whether they are answers.
const KNOWN_ROLES: [&str; 7] = ["system", "developer", "user", "assistant", "tool", "function", "ipython"];

impl<'r> FormReader<'r> {
    /// Drops the error of a check if a cell is missing or malformed, since that is reported for its own column.
    pub(super) fn or_column_error(&self, checked: Result<()>) -> Result<()> {
        let mut columns = self.response_columns().chain([self.prompt]);
        if checked.is_err() && columns.all(|column| self.normal_messages(column).is_some()) { checked } else { Ok(()) }
    }

    /// Checks the roles in the normal form.
    pub(super) fn check_roles(&self) -> Result<()> {
        self.response_columns().try_for_each(|column| self.check_opening(column))?;
        if self.data.options.predates_message_check {
            return Ok(());
        }
        self.check_call_role()?;
        self.check_lone_answer()
    }

    /// Compares the normal form with the cells of the file.
    pub(super) fn check_cells(&self) -> Result<()> {
        if self.data.options.predates_message_check {
            return Ok(());
        }

        if matches!(self.data.format, DataFormat::Csv | DataFormat::Xlsx) {
            self.response_columns().chain([self.prompt]).try_for_each(|column| self.check_damage(column))?;
        }
        if self.reading.has_history {
            self.check_last_turn()?;
        }
        self.cells().try_for_each(|cell| match self.reading.columns[cell.index] {
            ColumnUse::Read => self.check_read(cell),
            ColumnUse::Ignored if !cell.value.is_number() => self.check_unread(cell),
            _ => Ok(()),
        })
    }

    /// Refuses a text that a spreadsheet has damaged: an error in its place, or a list of messages that is cut short.
    fn check_damage(&self, column: &Column) -> Result<()> {
        static MESSAGES: LazyLock<Regex> =
            LazyLock::new(|| rlhf_text::pattern(r#"^\[\s*\{\s*["'](?:role|content|from)["']\s*:"#));

        let Some(text) = self.normal_cell(column).and_then(|cell| role_and_text(cell).1) else { return Ok(()) };
        let (problem, help) = if self.is_spreadsheet_error(text) {
            (
                "is a spreadsheet's error",
                "a text that begins with `=`, `+` or `-` needs a cell that is formatted as text",
            )
        } else if text.starts_with('[') && MESSAGES.is_match(text) && parse_container(text).is_none() {
            ("is a broken list of messages", "a spreadsheet truncates long cells; write the rows as JSON Lines")
        } else {
            return Ok(());
        };
        Err(wrong_messages(format!("`{}` {problem}: {}", column.source, excerpt(text)), help))
    }

    fn check_opening(&self, column: &Column) -> Result<()> {
        let Some(role) = self.opening_role(column).filter(|_| self.begins_with_prompt(column)) else { return Ok(()) };
        let problem = format!(
            "the responses do not follow the same prompt: `{}` would begin with a message of the role `{role}`",
            column.source
        );
        Err(wrong_messages(problem, "give both sides the same system message and questions, or leave such rows out"))
    }

    /// Refuses ms-swift's role for calls. No template takes it for the assistant's, so the calls would not be trained.
    fn check_call_role(&self) -> Result<()> {
        if self.normal_form().all(|message| role_and_text(message).0 != "tool_call") {
            return Ok(());
        }
        let help = "write a tool call as an `assistant` message with `tool_calls`, and its result with the role `tool`";
        Err(wrong_messages("a message has the role `tool_call`, which chat templates do not know".into(), help))
    }

    /// Refuses ms-swift's form of a document: a conversation that is a single assistant message.
    fn check_lone_answer(&self) -> Result<()> {
        let is_lone_answer = self.prompt_origin == PromptOrigin::Split && self.opening_role(self.prompt).is_none();
        if !is_lone_answer || self.normal_form().count() != 1 {
            return Ok(());
        }
        let help = "add the user's message; a text without a prompt belongs in a column named `text`";
        Err(wrong_messages("the conversation is only an answer, and has no prompt".into(), help))
    }

    /// Refuses a history that ends with the row's own question, or with its question and answer.
    fn check_last_turn(&self) -> Result<()> {
        let messages = Vec::from_iter(self.conversation(self.response_columns().next()).map(role_and_text));
        let Some(question) = messages.iter().rposition(|(role, _)| *role == "user") else {
            return Ok(());
        };

        let is_copy = |index: usize, distance: usize| {
            let earlier = index.checked_sub(distance).map(|earlier| messages[earlier]);
            earlier.zip(messages.get(index)).is_some_and(|(earlier, message)| earlier == *message)
        };
        if is_copy(question, 1) || is_copy(question, 2) && is_copy(question + 1, 2) {
            let problem = "the history ends with the row's own question, which the model would read twice";
            return Err(wrong_messages(problem.into(), "a history has only the earlier turns"));
        }
        Ok(())
    }

    fn check_read(&self, cell: Cell) -> Result<()> {
        let Some(messages) = cell.value.as_array().filter(|items| items.first().is_some_and(is_message)) else {
            return Ok(());
        };
        let is_other_column = is_declared(self.data, cell.name)
            && !is_normal(self.data, cell.name)
            && !is_mapped_addition(self.data, cell.name);
        if is_other_column {
            return Ok(());
        }

        // A reader may leave out the last answer, or what follows it, if the status line says so.
        let lost = self.first_lost(messages);
        let mut lost_roles = messages[lost..].iter().map(|message| role_and_text(message).0);
        if let Some(role) = lost_roles.find(|role| !KNOWN_ROLES.contains(role)) {
            let problem = format!("`{}` has a message with the role `{role}` that would be left out", cell.name);
            return Err(wrong_messages(problem, "answers need the role `assistant`; remove any other such message"));
        }
        let answers = messages[lost..].iter().filter(|message| role_and_text(message).0 == "assistant").count();
        let is_announced = !self.reading.ignored_parts.is_empty() && [0, messages.len() - lost].contains(&answers);
        if lost == messages.len() || is_announced { Ok(()) } else { Err(self.lost_message(cell, lost)) }
    }

    /// Refuses a cell that is meant for the model, unless it only repeats what the normal form has.
    fn check_unread(&self, cell: Cell) -> Result<()> {
        if let Some((_, shared)) = REJECTED_VARIANTS.iter().find(|(name, _)| is_same_name(cell.name, name)) {
            return self.check_rejected_variant(cell, shared);
        }

        let is_chat = || self.opening_role(self.prompt) != Some(PLAIN_TEXT);
        let is_addition = |names: &[&str]| match self.mapped(names[0]) {
            Some(column) => column.source == cell.name,
            None => names.iter().any(|name| is_same_name(cell.name, name)) && !is_declared(self.data, cell.name),
        };
        let is_list = || {
            let value = parsed(cell.value);
            value.is_array() || is_message(&value)
        };
        let is_mapped = |name: &str| self.mapped(name).is_some_and(|column| column.source == cell.name);
        let is_missing = |role: Option<&str>| !self.has_texts_of(&parsed(cell.value), role);
        let ignoring = |name: &str| format!("{} ignores the column", advice::setting(self.data, name, NO_DATA));

        let text = cell.value.as_str();
        let is_document = self.prompt_origin == PromptOrigin::Split && !self.reading.has_common_text_as_prompt;
        let is_for_chat = |names: &[&str]| is_addition(names) && !is_chat() && !is_document && is_missing(None);
        let reading_as = |name: &str| advice::setting(self.data, name, cell.name);

        let (cause, help) = if is_for_chat(SYSTEMS) || is_for_chat(HISTORY) && is_list() {
            let name = if is_addition(SYSTEMS) { "system" } else { "history" };
            (
                "the prompt is plain text, which has no roles",
                format!("put its text into the prompt; {}", ignoring(name)),
            )
        } else if is_addition(SYSTEMS) {
            if !(is_chat() && (cell.value.is_string() || is_list()) && is_missing(Some("system"))) {
                return Ok(());
            }
            let cause = if cell.value.is_string() { "the row has another system message" } else { "it is not a text" };
            (cause, format!("give the row one system message; {}", ignoring("system")))
        } else if is_addition(HISTORY) && is_chat() && (is_mapped("history") || is_list()) && is_missing(None) {
            let cause =
                "a history is a list of [question, answer] pairs or of messages, before a prompt that is a text";
            (cause, format!("write the whole conversation as a list of messages; {}", ignoring("history")))
        } else if is_mapped(INPUTS[0]) && is_missing(None) {
            ("an input is added only to a prompt that is a text", "put it into the user's message".into())
        } else if is_addition(&INPUTS[..1]) && text.is_some() && self.has_no_use_for_input() && is_missing(None) {
            let help = format!("{} appends it to the prompt; {}", reading_as("input"), ignoring("input"));
            ("only an `instruction` is continued by it", help)
        } else if cell.name == self.prompt.source
            && is_missing(None)
            && (is_mapped("prompt") || is_list() || text.is_some_and(|text| !self.has_variant_of(text)))
        {
            let cause = "another column has the whole conversation, with a different prompt";
            (cause, format!("keep one of the two prompts; {}", ignoring("prompt")))
        } else if self.may_be_prompt_of_pair(cell) && is_missing(None) {
            let help = format!("{} reads it as the prompt; {}", reading_as("prompt"), ignoring("prompt"));
            ("the common beginning of the two responses is taken for the prompt", help)
        } else {
            return self.check_unread_form(cell);
        };
        let value = text.map_or(String::new(), |text| format!(". It is {}", excerpt(text)));
        Err(wrong_messages(format!("`{}` would not reach the model: {cause}{value}", cell.name), &help))
    }

    /// Whether only the prompt could use an `input`. A reward may give it to a program that the model wrote.
    fn has_no_use_for_input(&self) -> bool {
        self.prompt_origin == PromptOrigin::Column
            && self.response_columns().next().is_some()
            && !self.data.has_python_reward
    }

    /// Whether a text is a question of the conversation in another case or punctuation, abridged, or within a template.
    fn has_variant_of(&self, text: &str) -> bool {
        let letters = |text: &str| text.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "");
        let given = letters(text);
        let is_variant = |own: &str| text.contains(own) || letters(own).contains(&given);
        self.normal_form().any(|message| role_and_text(message).0 != "assistant" && any_text(message, &is_variant))
    }

    /// Whether a cell looks more like a pair's prompt than the common beginning of its responses does.
    fn may_be_prompt_of_pair(&self, cell: Cell) -> bool {
        if !self.reading.has_common_text_as_prompt || self.prompt.source == NO_DATA || is_declared(self.data, cell.name)
        {
            return false;
        }
        let is_sentence =
            |text: &str| text.ends_with(['？', '。']) || text.contains(' ') && text.ends_with(['.', '?', '!']);
        let common = self.normal_cell(self.prompt).and_then(|prompt| role_and_text(prompt).1);
        cell.value.as_str().is_some_and(|text| is_sentence(text.trim())) && !common.is_some_and(transcript::has_turns)
    }

    /// Refuses a conversation or a question that is unread because another column took precedence, unless the user chose that.
    fn check_unread_form(&self, cell: Cell) -> Result<()> {
        let Some(form) = FORMS.iter().find(|form| is_same_name(cell.name, form.column)) else { return Ok(()) };
        let is_chosen = self.declared(self.prompt).is_some()
            || self.response_columns().chain([self.prompt]).any(|column| column.name != column.source);
        match form.layout {
            Layout::Conversation if !is_chosen => self.check_unread_conversation(cell),
            Layout::Question if !is_chosen => self.check_question_beside_document(cell),
            _ => Ok(()),
        }
    }

    fn check_question_beside_document(&self, cell: Cell) -> Result<()> {
        let is_document =
            self.opening_role(self.prompt) == Some(PLAIN_TEXT) && self.prompt_origin == PromptOrigin::Split;
        if !is_document || self.responses[0].is_none() || self.has_texts_of(cell.value, None) {
            return Ok(());
        }

        let answer = self.find(COMPLETIONS).chain(self.find(&["text"])).next().map_or("text", |answer| answer.name);
        let help = format!(
            "{} trains on `{answer}` as its answer; {} trains on `text` as a document",
            advice::setting(self.data, "completion", answer),
            advice::setting(self.data, "prompt", NO_DATA)
        );
        Err(wrong_messages(
            format!("`{}` would not reach the model, since `text` is read as a document", cell.name),
            &help,
        ))
    }

    fn check_unread_conversation(&self, cell: Cell) -> Result<()> {
        let value = parsed(cell.value);
        let Some(messages) = value.as_array().filter(|items| items.iter().all(is_message)) else { return Ok(()) };
        let lost = self.first_lost(messages);
        let is_last_answer = messages[lost..].iter().all(|message| role_and_text(message).0 == "assistant");
        if is_last_answer { Ok(()) } else { Err(self.lost_message(cell, lost)) }
    }

    /// Refuses a pair whose rejected side has its own tools or images, as ms-swift allows.
    fn check_rejected_variant(&self, cell: Cell, shared: &str) -> Result<()> {
        let is_pair = self.response_columns().any(|column| column.name == "rejected");
        if !is_pair || self.row.get(shared).is_some_and(|value| parsed(value) == parsed(cell.value)) {
            return Ok(());
        }
        let problem = format!("`{}` differs from `{shared}`, but both sides of a pair have one prompt", cell.name);
        Err(wrong_messages(problem, "leave such rows out"))
    }

    fn lost_message(&self, cell: Cell, index: usize) -> FormError {
        let problem = format!(
            "message {} of `{}` would not reach the model, since the row is read from other columns",
            index + 1,
            cell.name
        );
        wrong_messages(problem, "remove the columns that should not be read, or make them agree")
    }

    /// The index of the first of `messages` that no conversation of the normal form has in order; their number if one has all.
    fn first_lost(&self, messages: &[Json]) -> usize {
        let found = |response: Option<&'r Column>| {
            let mut conversation = self.conversation(response).map(role_and_text);
            let is_found = |(role, text): &(&str, Option<&str>)| {
                conversation.any(|(own_role, own_text)| {
                    own_role == *role
                        && text.zip(own_text).is_none_or(|(text, own)| text == own || text.trim() == own.trim())
                })
            };
            messages.iter().map(role_and_text).take_while(is_found).count()
        };
        self.response_columns().map(Some).map(found).max().unwrap_or_else(|| found(None))
    }

    /// Whether each text of a value is part of a message of the normal form, with the `role` if one is given.
    fn has_texts_of(&self, value: &Json, role: Option<&str>) -> bool {
        let messages = || self.normal_form().filter(|message| role.is_none_or(|role| role_and_text(message).0 == role));
        !any_text(value, &|text| !messages().any(|message| any_text(message, &|own| own.contains(text))))
    }

    /// The messages of the prompt and of one response.
    fn conversation(&self, response: Option<&'r Column>) -> impl Iterator<Item = &Json> {
        [self.prompt].into_iter().chain(response).filter_map(|column| self.normal_cell(column)).flat_map(listed)
    }

    /// The messages of the prompt and of all responses.
    fn normal_form(&self) -> impl Iterator<Item = &Json> {
        let columns = [self.prompt].into_iter().chain(self.response_columns());
        columns.filter_map(|column| self.normal_cell(column)).flat_map(listed)
    }
}

/// Whether `is_wanted` holds for any text in a value that is not blank, apart from the names of roles and parts.
fn any_text(value: &Json, is_wanted: &dyn Fn(&str) -> bool) -> bool {
    match value {
        Json::String(text) => !text.trim().is_empty() && is_wanted(text.trim()),
        Json::Array(items) => items.iter().any(|item| any_text(item, is_wanted)),
        Json::Object(fields) => fields
            .iter()
            .any(|(name, field)| !["role", "from", "type"].contains(&name.as_str()) && any_text(field, is_wanted)),
        _ => false,
    }
}
