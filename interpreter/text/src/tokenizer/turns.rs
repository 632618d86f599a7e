//! Tokenizes dataset messages as the response to a chat prompt, with the assistant mask.

use std::borrow::Cow;
use std::ops::Range;

use indexmap::IndexSet;
use rlhf_base::{Result, failure};
use rlhf_graph::diag::Diagnostic;

use super::eos::SENTINEL;
use super::template::Rendered;
use super::{EncodedExample, Tokenizer, Turn};
use crate::{Conversation, Message, warning};

/// A rendered conversation and the byte ranges that are trained on.
struct MaskedText {
    text: String,
    trained: Vec<Range<usize>>,
}

/// A prompt with its response messages, and their cached renderings.
struct Dialogue {
    chat: Conversation,
    /// Index of the response's first message.
    from: usize,
    /// The end of the rendered prompt.
    turn: Turn,
    prompt: String,
    /// The rendering of all messages.
    text: String,
}

impl Dialogue {
    /// Renders the first `count` messages.
    fn render_prefix(&self, tokens: &Tokenizer, count: usize, turn: Turn) -> Result<Cow<'_, str>> {
        if (count, turn) == (self.from, self.turn) {
            return Ok(self.prompt.as_str().into());
        }
        if (count, turn) == (self.chat.messages.len(), Turn::Closed) {
            return Ok(self.text.as_str().into());
        }
        let first = self.chat.with(&self.chat.messages[..count]);
        Ok(tokens.render(&first, turn)?.into())
    }
}

impl Tokenizer {
    /// Tokenizes `response` as the template renders it after `prompt`. Assistant tokens are those inside `{% generation %}` blocks;
    /// without such blocks, those from the generation prompt up to EOS.
    ///
    /// Some templates drop the reasoning of earlier turns. Then every turn is rendered as the model would generate it, and stays so
    /// in the context of later turns.
    pub(super) fn turns(&self, prompt: &Conversation, response: &Conversation) -> Result<EncodedExample> {
        let Some(first) = response.messages.first() else {
            return Err(Box::new(no_answer(prompt)));
        };
        // Both come from one row, but a prompt built by the program lacks the row's variables.
        let prompt = match prompt.variables().next() {
            Some(_) => prompt.clone(),
            None => response.with(prompt.messages.clone()),
        };
        let dialogue = prompt.followed_by(self.bounded_messages(&response.messages));
        let turn = match first.role() {
            "assistant" => Turn::Open,
            _ => Turn::Closed,
        };
        let mut before = self.render(&prompt, turn)?;
        let Rendered { text, generated } = self.render_marked(&dialogue, Turn::Closed)?;
        let from = prompt.messages.len();
        let mut warnings = self.dropped_fields(&dialogue, from);
        let dialogue = Dialogue { chat: dialogue, from, turn, prompt: before.clone(), text };
        if turn == Turn::Open && !dialogue.text.starts_with(&before) {
            let shorter = self
                .turn_prompt(&dialogue, from)?
                .filter(|asked| before.len() > asked.len() && before.starts_with(asked));
            if let Some(asked) = shorter {
                warnings.push(prompt_mismatch(&before[asked.len()..]));
                before = asked;
            }
        }
        let mut written = match self.render_whole(&dialogue, &before, generated)? {
            Some(written) => written,
            None => {
                warnings.push(rewritten());
                self.render_per_turn(&dialogue, &before)?.ok_or_else(no_continuation)?
            }
        };
        if self.turn_format.ends_by_role {
            self.end_by_role(&dialogue, &mut written);
        }
        let (ids, offsets) = self.encode_after(&before, &written.text[before.len()..])?;
        let trained = |place: &Range<usize>| {
            let (lo, hi) = (place.start + before.len(), place.end + before.len());
            lo < hi && written.trained.iter().any(|s| lo < s.end && s.start < hi)
        };
        let text = match &response.messages[..] {
            [one] => one.text().into(),
            _ => self.decode(&ids),
        };
        Ok(EncodedExample {
            prompt: self.encode(&before, false)?,
            assistant: offsets.iter().map(trained).collect(),
            response: ids,
            text,
            warnings,
        })
    }

    /// Extends each trained turn by the next role's token. After the last turn, appends the one that would follow.
    fn end_by_role(&self, Dialogue { chat, .. }: &Dialogue, MaskedText { text, trained }: &mut MaskedText) {
        if let Some(last) = chat.messages.last().filter(|last| last.role() == "assistant") {
            let calls = last.get("tool_calls").filter(|calls| calls.as_array().is_none_or(|all| !all.is_empty()));
            let result = calls.and_then(|_| self.opening_end(chat, &Message::new("tool", "Done."), &self.eos));
            text.extend(result.as_ref().or(self.end_of_turn()).map(|end| end.text.as_str()));
        }
        for answer in trained {
            answer.end += self.leading_end(&text[answer.end..], &self.eos).map_or(0, |end| end.text.len());
        }
    }

    /// The template's rendering of the whole conversation; `None` if its assistant turns differ from what the model would generate.
    fn render_whole(
        &self,
        dialogue: &Dialogue,
        before: &str,
        generated: Vec<Range<usize>>,
    ) -> Result<Option<MaskedText>> {
        let text = &dialogue.text;
        if !text.starts_with(before) {
            return Ok(None);
        }
        let offsets = || -> Result<Option<Vec<Range<usize>>>> {
            let mut found = vec![];
            for (i, message) in answers(dialogue) {
                let Some((asked, answer)) = self.prompt_and_turn(dialogue, i)? else {
                    return Ok(None);
                };
                let there = text.strip_prefix(asked.as_str());
                if !there.is_some_and(|rest| rest.starts_with(&answer)) {
                    return Ok(None);
                }
                if message.is_trained() {
                    found.push(asked.len()..asked.len() + answer.len());
                }
            }
            Ok(Some(found))
        };
        let trained = match generated.is_empty() {
            true => offsets()?,
            false if answers(dialogue).all(|(_, message)| message.is_trained()) => Some(generated),
            false => offsets()?.map(|trained| {
                let within = |mark: &Range<usize>| {
                    let overlaps = |l: &Range<usize>| l.start < mark.end && mark.start < l.end;
                    trained.iter().any(overlaps)
                };
                generated.into_iter().filter(within).collect()
            }),
        };
        Ok(trained.map(|trained| MaskedText { text: text.clone(), trained }))
    }

    /// The rendered prompt of assistant message `i`, and the rendered message up to EOS. `None` if the prompt is no prefix of the
    /// conversation with that message.
    fn prompt_and_turn(&self, dialogue: &Dialogue, i: usize) -> Result<Option<(String, String)>> {
        let Some(asked) = self.turn_prompt(dialogue, i)? else {
            return Ok(None);
        };
        let said = dialogue.render_prefix(self, i + 1, Turn::Closed)?;
        let answer = said.strip_prefix(asked.as_str());
        Ok(answer.map(|answer| {
            let answer = answer[..self.eos_offset(answer)].to_string();
            (asked, answer)
        }))
    }

    /// The rendered prompt of message `i`, without the end of the generation prompt that a rendered turn does not have, such as an
    /// opening `<think>`.
    fn turn_prompt(&self, dialogue: &Dialogue, i: usize) -> Result<Option<String>> {
        let before = dialogue.chat.with(&dialogue.chat.messages[..i]);
        let mut asked = dialogue.render_prefix(self, i, Turn::Open)?.into_owned();
        let answer = before.followed_by(&[Message::new("assistant", SENTINEL)]);
        let said = self.render(&answer, Turn::Closed)?;
        if said.starts_with(&asked) {
            return Ok(Some(asked));
        }
        let closed = dialogue.render_prefix(self, i, Turn::Closed)?;
        let Some((request, answer)) = asked.strip_prefix(&*closed).zip(said.strip_prefix(&*closed)) else {
            return Ok(None);
        };
        let kept = closed.len() + self.common_tokens(request, answer)?;
        asked.truncate(kept);
        Ok(Some(asked))
    }

    /// Bytes of the common prefix of two texts, in whole tokens: `<think>` and `</think>` share none.
    fn common_tokens(&self, a: &str, b: &str) -> Result<usize> {
        let ((ours, offsets), (theirs, _)) = (self.encode_after("", a)?, self.encode_after("", b)?);
        let alike = ours.iter().zip(&theirs).take_while(|(a, b)| a == b).count();
        let mut ends = offsets[..alike].iter().map(|place| place.end);
        Ok(ends.rfind(|end| a.get(..*end).is_some_and(|common| b.starts_with(common))).unwrap_or(0))
    }

    /// The byte after a text's first EOS token, or before it if it opens the next message; the length if there is none.
    fn eos_offset(&self, text: &str) -> usize {
        let ends = self.eos().iter().filter_map(|id| self.text_of(*id));
        let ends = ends.filter(|end| !end.is_empty());
        let by_role = self.turn_format.ends_by_role;
        let own = |end: &str| if by_role { 0 } else { end.len() };
        let ends = ends.filter_map(|end| Some(text.find(&end)? + own(&end)));
        ends.min().unwrap_or(text.len())
    }

    /// The conversation with every assistant turn as the model would generate it. `None` if the text between the turns cannot be
    /// derived from the template.
    fn render_per_turn(&self, dialogue: &Dialogue, before: &str) -> Result<Option<MaskedText>> {
        let (mut text, mut trained, mut last) = (String::new(), vec![], None);
        for (i, message) in answers(dialogue) {
            let Some((unused, answer)) = self.turn_after_prompt(dialogue, i)? else {
                return Ok(None);
            };
            match last {
                None => text = dialogue.render_prefix(self, i, Turn::Open)?.into_owned(),
                Some(last) => match self.render_after(dialogue, last, i, Turn::Open)? {
                    Some(between) => text += &between[self.eos_offset(&between)..],
                    None => return Ok(None),
                },
            }
            if text.ends_with(&unused) {
                text.truncate(text.len() - unused.len());
            }
            if message.is_trained() {
                trained.push(text.len()..text.len() + answer.len());
            }
            text += &answer;
            last = Some(i);
        }
        let end = dialogue.chat.messages.len();
        let rest = match last {
            Some(last) => self.render_after(dialogue, last, end, Turn::Closed)?,
            None => None,
        };
        let rest = rest.map(|rest| rest[self.eos_offset(&rest)..].to_string());
        let there = text.starts_with(before);
        Ok(rest.filter(|_| there).map(|rest| MaskedText { text: text + &rest, trained }))
    }

    /// The end of the generation prompt that the template omits when it renders message `i`, and the rendered message after the
    /// rest of that prompt.
    fn turn_after_prompt(&self, dialogue: &Dialogue, i: usize) -> Result<Option<(String, String)>> {
        let Some(before) = i.checked_sub(1) else {
            return Ok(self.prompt_and_turn(dialogue, i)?.map(|(_, answer)| (String::new(), answer)));
        };
        let asked = self.render_after(dialogue, before, i, Turn::Open)?;
        let said = self.render_after(dialogue, before, i + 1, Turn::Closed)?;
        let closed = self.render_after(dialogue, before, i, Turn::Closed)?;
        let (Some(asked), Some(said), Some(closed)) = (asked, said, closed) else {
            return Ok(None);
        };
        let kept = if said.starts_with(&asked) { asked.len() } else { self.common_tokens(&asked, &said)? };
        let answer = &said[kept..];
        let is_answer = kept == asked.len() || kept > closed.len();
        Ok(is_answer.then(|| (asked[kept..].into(), answer[..self.eos_offset(answer)].into())))
    }

    /// The rendered text after the content of message `i`, up to message `end`.
    fn render_after(
        &self,
        Dialogue { chat, .. }: &Dialogue,
        i: usize,
        end: usize,
        turn: Turn,
    ) -> Result<Option<String>> {
        let mut messages = chat.messages[..end].to_vec();
        messages[i] = messages[i].with("content", SENTINEL);
        let text = self.render(&chat.with(messages), turn)?;
        Ok(text.rsplit_once(SENTINEL).map(|(_, behind)| behind.into()))
    }
}

/// The assistant's messages in the response.
fn answers(dialogue: &Dialogue) -> impl Iterator<Item = (usize, &Message)> {
    let messages = dialogue.chat.messages.iter().enumerate().skip(dialogue.from);
    messages.filter(|(_, message)| message.role() == "assistant")
}

/// The error for a response without messages.
fn no_answer(prompt: &Conversation) -> Diagnostic {
    let roles = prompt.messages.iter().map(|m| format!("`{}`", m.role()));
    let roles = Vec::from_iter(roles.collect::<IndexSet<_>>());
    let message = if roles.is_empty() {
        "the response has no messages".into()
    } else {
        format!("the response has no messages; the messages before it have the roles {}", roles.join(", "))
    };
    failure(message).help(
        "the model's messages need the role `assistant`; rename it in the data, or leave out rows without an answer",
    )
}

fn rewritten() -> Diagnostic {
    warning(
        "D308",
        "the template renders earlier answers differently from how the model generates them",
        "each answer is trained as it is generated, and later turns see it in that form; a chat_template.jinja that \
         renders all answers alike is used unchanged",
    )
}

fn prompt_mismatch(words: &str) -> Diagnostic {
    warning(
        "D308",
        format!("the template's generation prompt has {words:?}, which its rendered answers lack"),
        "this text is left out of the prompt, as TRL does; use a chat_template.jinja that writes it before every answer \
         to make training match generation",
    )
}

fn no_continuation() -> Box<Diagnostic> {
    let message = "the template renders this prompt differently when an answer follows";
    Box::new(Diagnostic::bare("D308", message).help(
        "the response cannot be located if the template drops or moves earlier messages; a chat_template.jinja next to \
         the weights takes precedence",
    ))
}
