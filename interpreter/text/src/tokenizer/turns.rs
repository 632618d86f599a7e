//! Tokenizes dataset messages as the response to a chat prompt, with the assistant mask.
//!
//! An answer is an assistant message of the response. Each answer is first rendered as the last message of a
//! conversation, which is the form in which a model generates it. If the template's rendering of the full conversation
//! has every answer in that form, it is used as it is. Otherwise the answers are joined by bridges: the template's text
//! between one answer and the next.
//!
//! An answer ends with the template's end token. The mask includes that token only if it would also stop sampling.

use std::ops::Range;

use indexmap::IndexSet;
use rlhf_base::{Result, failure};
use rlhf_graph::diag::{Code, Diagnostic};

use super::guard::check_text_read;
use super::rendered_turn::RenderedTurn;
use super::template::Rendered;
use super::{EncodedExample, Tokenizer, Turn};
use crate::{Conversation, Message, warning};

const JOINED_HELP: &str =
    "no text is lost: each answer is trained as the model would generate it, and later turns see it in that form";

/// A rendered conversation and the byte ranges that are trained on.
struct MaskedText {
    text: String,
    trained: Vec<Range<usize>>,
}

/// An assistant message of the response.
struct Answer {
    index: usize,
    /// The message as the model would generate it, but with the end token that it has in the conversation. `turn.prompt` is empty
    /// for all answers but the first.
    turn: RenderedTurn,
    /// Bytes of the turn's text that are trained on.
    trained: usize,
    /// The position of the turn's text in the template's rendering of the conversation, if it is there after its prompt.
    start: Option<usize>,
}

impl Tokenizer {
    /// Tokenizes `response` as the template renders it after `prompt`. Assistant tokens are those inside `{% generation %}` blocks;
    /// without such blocks, those from the generation prompt up to EOS.
    ///
    /// Some templates drop the reasoning of earlier turns. Then every turn is rendered as the model would generate it, and stays so
    /// in the context of later turns.
    pub(super) fn turns(&self, prompt: &Conversation, response: &Conversation) -> Result<EncodedExample> {
        if response.messages.is_empty() {
            return Err(Box::new(no_answer(prompt)));
        }

        let prompt = prompt.with_row_variables(response);
        let chat = prompt.followed_by(self.bounded_messages(&response.messages));
        let from = prompt.messages.len();
        let mut rendered = self.render_marked(&chat, Turn::Closed)?;

        let mut warnings = vec![];
        let mut located = self.masked_text(&chat, &chat, from, &rendered, &mut warnings)?;

        let is_unchanged = located.as_ref().is_some_and(|(_, masked)| masked.text == rendered.text);
        let shortened = if is_unchanged { None } else { self.without_moved_text(&chat, from) };
        if let Some(history) = &shortened {
            warnings.clear();
            rendered = self.render_marked(history, Turn::Closed)?;
            located = self.masked_text(&chat, history, from, &rendered, &mut warnings)?;
        }

        let Some((prompt_text, mut masked)) = located else {
            self.check_messages_read(&chat, 0, Turn::Closed, &rendered.text)?;
            return Err(no_continuation());
        };
        self.check_messages_read(&chat, 0, Turn::Closed, &masked.text)?;
        if masked.text != rendered.text {
            check_text_read(&rendered.text, &masked.text)?;
            self.check_opening_stays(&chat, from)?;
            warnings.push(if shortened.is_some() { move_warning() } else { rewrite_warning() });
        }
        warnings.splice(..0, self.dropped_fields(&chat, from, &masked.text[prompt_text.len()..]));

        if self.turn_format.ends_by_role {
            self.end_by_role(&chat, &mut masked);
        }
        let (ids, offsets) = self.encode_after(&prompt_text, &masked.text[prompt_text.len()..])?;
        let is_trained = |token: &Range<usize>| {
            let start = token.start + prompt_text.len();
            let end = token.end + prompt_text.len();
            start < end && masked.trained.iter().any(|range| start < range.end && range.start < end)
        };

        let text = match &response.messages[..] {
            [one] => one.text().into(),
            _ => self.decode(&ids),
        };
        Ok(EncodedExample {
            prompt: self.encode(&prompt_text, false)?,
            assistant: offsets.iter().map(is_trained).collect(),
            response: ids,
            text,
            warnings,
        })
    }

    /// For templates without an end token, such as GLM's, where the model stops by writing the next role's token:
    /// extends each trained range over that token. After a final answer, the token is appended first.
    fn end_by_role(&self, chat: &Conversation, MaskedText { text, trained }: &mut MaskedText) {
        if let Some(last) = chat.messages.last().filter(|last| last.role() == "assistant") {
            let first_call = last.calls().first();
            let tool_role = first_call.and_then(|_| self.opening_end(chat, &Message::new("tool", "Done."), &self.eos));
            text.extend(tool_role.as_ref().or(self.end_of_turn()).map(|end| end.text.as_str()));
        }

        for answer in trained {
            answer.end += self.leading_end(&text[answer.end..], &self.eos).map_or(0, |end| end.text.len());
        }
    }

    /// The rendered prompt, and the text that continues it with the messages from index `from` on. `None` if they cannot be located.
    ///
    /// Each answer comes from `chat`, and the text around it from `history`, whose rendering is `full`. The two differ only by
    /// [`Tokenizer::without_moved_text`].
    fn masked_text(
        &self,
        chat: &Conversation,
        history: &Conversation,
        from: usize,
        full: &Rendered,
        warnings: &mut Vec<Diagnostic>,
    ) -> Result<Option<(String, MaskedText)>> {
        let mut indices = (from..chat.messages.len()).filter(|index| chat.messages[*index].role() == "assistant");
        let uses_blocks = !full.generated.is_empty() && indices.clone().all(|index| chat.messages[index].is_trained());
        let mut answers = vec![];
        if let Some(first) = indices.next() {
            let Some(answer) = self.answer(&chat.messages[first], history, first, &full.text)? else {
                return Ok(None);
            };
            answers.push(answer);
        }

        let prompt_text = match answers.first().filter(|first| first.index == from) {
            Some(first) => {
                warnings.extend(prompt_mismatch(&first.turn));
                first.turn.prompt.clone()
            }
            None => self.render(&chat.with(&chat.messages[..from]), Turn::Closed)?,
        };

        // The template's `{% generation %}` blocks are the mask, unless an answer has weight 0.
        if uses_blocks && full.text.starts_with(&prompt_text) {
            return Ok(Some((prompt_text, MaskedText { text: full.text.clone(), trained: full.generated.clone() })));
        }

        for index in indices {
            let Some(mut answer) = self.answer(&chat.messages[index], history, index, &full.text)? else {
                return Ok(None);
            };
            if !answer.turn.follows_prompt() {
                warnings.extend(prompt_mismatch(&answer.turn));
            }
            answer.turn.prompt = String::new();
            answers.push(answer);
        }

        let masked = match mask_full_rendering(full, &answers) {
            Some(masked) => Some(masked),
            None => self.join_turns(history, &answers)?,
        };
        Ok(masked.filter(|masked| masked.text.starts_with(&prompt_text)).map(|masked| (prompt_text, masked)))
    }

    /// Renders an assistant's `message` at `index` of `chat`. `full` is the rendered conversation.
    fn answer(&self, message: &Message, chat: &Conversation, index: usize, full: &str) -> Result<Option<Answer>> {
        let is_last = index + 1 == chat.messages.len();
        let turn = if is_last {
            self.last_turn(chat, full)?
        } else {
            self.rendered_answer(&chat.with(&chat.messages[..index]), message.clone())?
        };
        let Some(mut turn) = turn else {
            return Ok(None);
        };

        let mut trained = turn.text.len();
        if let Some((last, earlier)) = self.turn_format.end.as_ref().zip(self.turn_format.earlier_end.as_ref())
            && !is_last
            && let Some(body) = turn.text.strip_suffix(&last.text)
        {
            // This template ends earlier answers with a different token than the last one. Train on that token only if
            // it is an EOS: otherwise the model would learn an end at which sampling does not stop.
            trained = body.len() + if self.eos.contains(&earlier.id) { earlier.text.len() } else { 0 };
            turn.text = format!("{body}{}", earlier.text);
        }

        let is_unchanged = full.strip_prefix(&turn.prompt).is_some_and(|rest| rest.starts_with(&turn.text));
        Ok(Some(Answer {
            index,
            start: is_unchanged.then_some(turn.prompt.len()),
            turn,
            trained: if message.is_trained() { trained } else { 0 },
        }))
    }

    /// The conversation with every answer as the model would generate it. `None` if the template drops earlier answers.
    fn join_turns(&self, chat: &Conversation, answers: &[Answer]) -> Result<Option<MaskedText>> {
        let mut text = String::new();
        let mut trained = vec![];
        for (number, answer) in answers.iter().enumerate() {
            text += &answer.turn.prompt;
            trained.extend(answer.trained_from(text.len()));
            text += &answer.turn.text;

            let next = answers.get(number + 1);
            let bridge = match next {
                Some(next) => self.bridge(&chat.with(&chat.messages[..next.index]), answer.index, Turn::Open)?,
                None if answer.index + 1 < chat.messages.len() => self.bridge(chat, answer.index, Turn::Closed)?,
                None => return Ok(Some(MaskedText { text: text + &answer.turn.tail, trained })),
            };
            let Some(bridge) = bridge else {
                return Ok(None);
            };

            if self.turn_format.ends_by_role {
                text += &bridge.end;
            }
            // Without an end token, the answer's text already includes the template's suffix, with which the bridge
            // begins too.
            let is_unended = bridge.end.is_empty() && self.turn_format.end.is_none();
            let overlap = if is_unended { self.turn_format.suffix.as_str() } else { "" };
            let rest = bridge.rest.strip_prefix(overlap).unwrap_or(&bridge.rest);
            text += next.and_then(|next| rest.strip_suffix(&next.turn.unused)).unwrap_or(rest);
        }
        Ok(Some(MaskedText { text, trained }))
    }
}

impl Answer {
    /// The bytes that are trained on, if the answer begins at `start`.
    fn trained_from(&self, start: usize) -> Option<Range<usize>> {
        (self.trained > 0).then_some(start..start + self.trained)
    }
}

/// The template's rendering of the conversation; `None` if it has an answer in another form than the model would generate.
fn mask_full_rendering(full: &Rendered, answers: &[Answer]) -> Option<MaskedText> {
    let mut trained = vec![];
    for answer in answers {
        trained.extend(answer.trained_from(answer.start?));
    }

    if !full.generated.is_empty() {
        let is_trained =
            |block: &&Range<usize>| trained.iter().any(|range| range.start < block.end && block.start < range.end);
        trained = full.generated.iter().filter(is_trained).cloned().collect();
    }
    Some(MaskedText { text: full.text.clone(), trained })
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

fn rewrite_warning() -> Diagnostic {
    warning(
        Code::TemplateNotAPrefix,
        "the template removes text from earlier turns, such as their thoughts; here it stays",
        JOINED_HELP,
    )
}

fn move_warning() -> Diagnostic {
    warning(
        Code::TemplateNotAPrefix,
        "the template moves the text beside tool calls after their results; here it stays before them",
        JOINED_HELP,
    )
}

/// A warning if an answer lacks the end of its generation prompt.
pub(super) fn prompt_mismatch(turn: &RenderedTurn) -> Option<Diagnostic> {
    let unused = Some(&turn.unused).filter(|unused| !unused.is_empty())?;
    Some(if turn.follows_prompt() {
        warning(
            Code::TemplateNotAPrefix,
            format!("the template's generation prompt has {unused:?}, which this answer lacks"),
            "the answer is trained as the template renders it; an option such as `chat(…, enable_thinking: false)` may \
             make the two agree",
        )
    } else {
        warning(
            Code::PromptedInOtherFormat,
            format!("the generation prompt has {unused:?}, which rendered answers lack"),
            "the model would be trained and prompted in different formats; give it a `template:` that writes the same before every answer",
        )
    })
}

pub(super) fn no_continuation() -> Box<Diagnostic> {
    let message = "the template renders this prompt differently when an answer follows";
    Box::new(Diagnostic::bare(Code::TemplateNotAPrefix, message).help(
        "the response cannot be located if the template drops or moves earlier messages; give the model another `template:`",
    ))
}
