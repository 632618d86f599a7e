//! The guard of every conversation: the model reads all that the template renders, and the template renders every message.

use rlhf_base::Result;
use rlhf_graph::diag::Diagnostic;
use serde_json::Value as Json;

use super::eos::SENTINEL;
use super::rendered_turn::Bridge;
use super::{Tokenizer, Turn};
use crate::split::thoughts::without_tags;
use crate::{Conversation, answer_of};

/// Characters of a missing text that a diagnostic quotes.
const QUOTED: usize = 60;

/// A role at the beginning of a conversation or later.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct RolePosition {
    role: String,
    is_first: bool,
}

/// Whether an error is the guard's.
pub fn is_unread(error: &Diagnostic) -> bool {
    ["D311", "D324"].contains(&error.code.as_str())
}

impl Tokenizer {
    /// Checks that the text `read` has the messages of `chat` from index `from` on. D311 for one that the template drops, and D324
    /// for one that it renders.
    pub(super) fn check_messages_read(&self, chat: &Conversation, from: usize, turn: Turn, read: &str) -> Result<()> {
        let mut unread = read;
        // Templates may drop thoughts, and gpt-oss's takes the text beside a call for one.
        for (index, message) in chat.messages.iter().enumerate().skip(from).filter(|(_, own)| own.calls().is_empty()) {
            let text = message.text();
            let text = if message.role() == "assistant" { answer_of(&text) } else { &text }.trim();
            let as_json = || unread.split_once(Json::from(text).to_string().trim_matches('"'));
            let after = unread.split_once(text).or_else(as_json).map(|(_, after)| after);
            unread = after.unwrap_or(unread);
            // A short text may be found by chance, so each role is probed once.
            let position = RolePosition { role: message.role().into(), is_first: index == 0 };
            if text.is_empty()
                || after.is_some() && self.rendered_roles.read().is_ok_and(|known| known.contains(&position))
            {
                continue;
            }
            let Ok(marked) = self.render(&chat.replacing(index, message.with("content", SENTINEL)), turn) else {
                continue;
            };
            let whole = self.render(chat, turn)?;
            if whole == marked {
                let message =
                    format!("the chat template drops a message with the role `{}`: {}", message.role(), quoted(text));
                let help = "change or move such messages, or give the model a `template:` that renders them";
                return Err(Box::new(Diagnostic::bare("D311", message).help(help)));
            }
            if let Ok(mut known) = self.rendered_roles.write() {
                known.insert(position);
            }
            // The template may have changed the text, or moved it.
            let rendered = difference(&whole, &marked);
            if after.is_none() && !read.contains(rendered.trim()) {
                return Err(missing(rendered));
            }
        }
        Ok(())
    }

    /// D324 if the messages from index `from` on, which `bridge` has, make the template change the text before them.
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
        let whole = render(chat.messages.len(), turn)?;
        if let Ok(history) = render(from, Turn::Closed) {
            check_text_read(&whole, &[&*history, &bridge.end, &without_tags(&bridge.rest)].concat())?;
        }
        // A system message may replace the template's default one.
        if chat.messages[from..].iter().any(|message| message.role() == "system")
            && check_text_read(&render(from - 1, Turn::Open)?, &whole).is_err()
        {
            let message = "a later system message changes how the chat template renders the earlier turns";
            return Err(Box::new(Diagnostic::bare("D324", message).help("give it the role `user`, or put it first")));
        }
        Ok(())
    }
}

/// D324 unless `read` is the template's text `rendered` with insertions, and with other white space.
pub(super) fn check_text_read(mut rendered: &str, mut read: &str) -> Result<()> {
    loop {
        let shared = common_bytes(rendered.chars(), read.chars());
        read = &read[shared..];
        rendered = rendered[shared..].trim_start();
        let Some(word) = rendered.split_inclusive([' ', '\n', '>', ']']).next() else {
            return Ok(());
        };
        read = &read[read.find(word.trim_end()).ok_or_else(|| missing(rendered))?..];
    }
}

/// The part of `text` between the beginning and the end that it shares with `other`.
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
    Box::new(Diagnostic::bare("D324", message).help(help))
}

fn quoted(text: &str) -> String {
    let text = rlhf_image::reference::shown(text);
    let shown = String::from_iter(text.chars().take(QUOTED));
    format!("{shown:?}{}", if shown.len() < text.len() { "…" } else { "" })
}
