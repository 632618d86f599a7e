//! Checks that a conversation loses no text: the template renders every message, and the model reads all that is rendered.
//!
//! The model's input can differ from the template's rendering, because it is joined from separately rendered turns.

use rlhf_base::Result;
use rlhf_graph::diag::{Code, Diagnostic};
use serde_json::Value as Json;

use super::eos::SENTINEL;
use super::rendered_turn::Bridge;
use super::{Tokenizer, Turn};
use crate::message_fields::probe_tools;
use crate::split::thoughts::without_tags;
use crate::{Conversation, Message, answer_of};

/// Characters of a missing text that a diagnostic quotes.
const MAX_QUOTED_CHARS: usize = 60;

/// A message's role, and whether the message is the first: templates often treat that one differently.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct RolePosition {
    role: String,
    is_first: bool,
}

/// Whether an error says that the model would not read a part of a conversation.
pub(super) fn is_unread(error: &Diagnostic) -> bool {
    error.has_code_in(&[Code::UnknownRole, Code::TextNotRead])
}

impl Tokenizer {
    /// Checks that `model_input` has the messages of `chat` from index `from` on. A missing message is D311 if the template drops
    /// it, and D324 if the template renders it.
    ///
    /// Each message's text is searched for in `model_input`, in order. When in doubt, the message is probed: the
    /// conversation is rendered again with a sentinel as its content, and the difference shows what the template makes
    /// of the message.
    pub(super) fn check_messages_read(
        &self,
        chat: &Conversation,
        from: usize,
        turn: Turn,
        model_input: &str,
    ) -> Result<()> {
        let mut remaining = model_input;
        // Thoughts are not checked, since templates may drop them. Nor are messages with tool calls, whose text
        // gpt-oss's template treats as a thought.
        for (index, message) in
            chat.messages.iter().enumerate().skip(from).filter(|(_, message)| message.calls().is_empty())
        {
            let text = message.text();
            let text = if message.role() == "assistant" { answer_of(&text) } else { &text }.trim();
            let as_json = || remaining.split_once(Json::from(text).to_string().trim_matches('"'));
            let after = remaining.split_once(text).or_else(as_json).map(|(_, after)| after);
            remaining = after.unwrap_or(remaining);

            // A short text may be found by chance, so each role is probed once.
            let position = RolePosition { role: message.role().into(), is_first: index == 0 };
            let was_probed = || self.rendered_roles.read().is_ok_and(|roles| roles.contains(&position));
            if text.is_empty() || after.is_some() && was_probed() {
                continue;
            }

            // If other content renders to the same text, the template drops the message.
            let Ok(marked) = self.render(&chat.replacing(index, message.with("content", SENTINEL)), turn) else {
                continue;
            };
            let original = self.render(chat, turn)?;
            if original == marked {
                let message =
                    format!("the chat template drops a message with the role `{}`: {}", message.role(), quoted(text));
                let help = "change or move such messages, or give the model a `template:` that renders them";
                return Err(Box::new(Diagnostic::bare(Code::UnknownRole, message).help(help)));
            }
            if let Ok(mut roles) = self.rendered_roles.write() {
                roles.insert(position);
            }

            // The template may have changed the text, or moved it.
            let rendered = difference(&original, &marked);
            if after.is_none() && !model_input.contains(rendered.trim()) {
                return Err(missing(rendered));
            }
        }
        Ok(())
    }

    /// Fails with D324 if the messages from index `from` on make the template take the system message or the tools out of an
    /// earlier turn, as some of Mistral's do. Those move both to the last user message, and drop the system message if a tool's
    /// result comes last.
    pub(super) fn check_opening_stays(&self, chat: &Conversation, from: usize) -> Result<()> {
        const MARK: &str = "opening_mark";
        let has_system = chat.messages.first().is_some_and(|first| first.role() == "system");
        let has_tools = chat.variables().any(|(name, tools)| name == "tools" && tools.get(0).is_some());
        let may_move_tools = has_tools && chat.messages[from..].iter().any(|message| message.role() == "user");
        if !(has_system || may_move_tools) {
            return Ok(());
        }

        let turns = [("system", MARK), ("user", "What is said?"), ("assistant", SENTINEL), ("user", "And then?")];
        let messages = turns[usize::from(!has_system)..].iter().map(|(role, text)| Message::new(*role, *text));
        let probe = chat.with(Vec::from_iter(messages)).add_variables(may_move_tools.then(|| probe_tools(MARK)));

        // A template that writes the text in every turn has moved nothing.
        let render = |messages: &[Message]| self.render(&probe.with(messages), Turn::Open).unwrap_or_default();
        let has_moved = |(earlier, later): (&str, &str)| {
            let first_prompt = || render(&probe.messages[..probe.messages.len() - 2]);
            later.contains(MARK) && earlier.matches(MARK).count() < first_prompt().matches(MARK).count()
        };
        if !render(&probe.messages).split_once(SENTINEL).is_some_and(has_moved) {
            return Ok(());
        }
        let message = "the chat template moves the system message or the tools to the last user message";
        let help = "earlier turns keep their tokens, so the model would read another text than when it is served; give it a \
                    `template:` that only appends";
        Err(Box::new(Diagnostic::bare(Code::TextNotRead, message).help(help)))
    }

    /// Fails with D324 if appending the messages from index `from` on makes the template change the text of the earlier
    /// ones. `bridge` is the rendered text of the appended messages.
    pub(super) fn check_history_kept(
        &self,
        chat: &Conversation,
        from: usize,
        turn: Turn,
        bridge: &Bridge,
    ) -> Result<()> {
        let render = |count: usize, turn| {
            self.render(&chat.with(&chat.messages[..count]), turn).map(|text| without_tags(&text).into_owned())
        };

        let full_text = render(chat.messages.len(), turn)?;
        if let Ok(history) = render(from, Turn::Closed) {
            check_text_read(&full_text, &[&*history, &bridge.end, &without_tags(&bridge.rest)].concat())?;
        }

        // A system message may replace the template's default one.
        if chat.messages[from..].iter().any(|message| message.role() == "system")
            && check_text_read(&render(from - 1, Turn::Open)?, &full_text).is_err()
        {
            let message = "a later system message changes how the chat template renders the earlier turns";
            return Err(Box::new(
                Diagnostic::bare(Code::TextNotRead, message).help("give it the role `user`, or put it first"),
            ));
        }
        Ok(())
    }
}

/// Checks that `model_input` has all words of the template's text `rendered`, in order (D324). It may have more.
pub(super) fn check_text_read(mut rendered: &str, mut model_input: &str) -> Result<()> {
    loop {
        let shared = common_bytes(rendered.chars(), model_input.chars());
        model_input = &model_input[shared..];
        rendered = rendered[shared..].trim_start();

        let Some(word) = rendered.split_inclusive([' ', '\n', '>', ']']).next() else {
            return Ok(());
        };
        let word_start = model_input.find(word.trim_end()).ok_or_else(|| missing(rendered))?;
        model_input = &model_input[word_start..];
    }
}

/// Strips from `text` the prefix and the suffix that it shares with `other`.
fn difference<'t>(text: &'t str, other: &str) -> &'t str {
    let start = common_bytes(text.chars(), other.chars());
    let end = common_bytes(text[start..].chars().rev(), other[start..].chars().rev());
    &text[start..text.len() - end]
}

fn common_bytes(a: impl Iterator<Item = char>, b: impl Iterator<Item = char>) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).map(|(a, _)| a.len_utf8()).sum()
}

fn missing(text: &str) -> Box<Diagnostic> {
    let message = format!("the model would not read {}, which the chat template renders", quoted(text));
    let help = "the template moves or rewrites this text when messages follow each other, and earlier turns keep their tokens; \
                give the model a `template:` that only appends";
    Box::new(Diagnostic::bare(Code::TextNotRead, message).help(help))
}

fn quoted(text: &str) -> String {
    let text = rlhf_image::reference::shown(text);
    let shown = String::from_iter(text.chars().take(MAX_QUOTED_CHARS));
    format!("{shown:?}{}", if shown.len() < text.len() { "…" } else { "" })
}
