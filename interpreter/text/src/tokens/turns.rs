//! Messages of the data as the response to a chat: what the template writes after the prompt.

use std::borrow::Cow;
use std::ops::Range;

use rlhf_base::{Result, failure};
use rlhf_lang::diag::Diagnostic;

use super::ending::MARK;
use super::template::Rendered;
use super::{Answer, Tokens, Turn};
use crate::{Conversation, Message, remark};

/// A conversation as text, and the bytes of it that are learnt.
struct Written {
    text: String,
    learnt: Vec<Range<usize>>,
}

/// A prompt with the messages after it, and what the template has written of them so far.
struct Whole {
    chat: Conversation,
    /// The response begins with this message.
    from: usize,
    /// How the prompt ends.
    turn: Turn,
    prompt: String,
    /// All messages.
    text: String,
}

impl Whole {
    /// The first messages as text.
    fn beginning(&self, tokens: &Tokens, count: usize, turn: Turn) -> Result<Cow<'_, str>> {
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

impl Tokens {
    /// What the template writes of `response` after `prompt`. The assistant's tokens are those between the
    /// template's `{% generation %}` marks; of a template without them, what it writes after asking for an
    /// answer, up to the end token.
    ///
    /// Some templates leave the thoughts out of earlier answers. Then every answer stands as the model gives it
    /// when it is asked, and stays so in what follows.
    pub(super) fn turns(&self, prompt: &Conversation, response: &Conversation) -> Result<Answer> {
        let Some(first) = response.messages.first() else {
            return Err(Box::new(no_answer(prompt)));
        };
        // Both are of one row, whose variables a question that the program writes does not have.
        let prompt = match prompt.variables().next() {
            Some(_) => prompt.clone(),
            None => response.with(prompt.messages.clone()),
        };
        let whole = prompt.followed_by(self.readable_messages(&response.messages));
        let turn = match first.role() {
            "assistant" => Turn::Open,
            _ => Turn::Closed,
        };
        let mut before = self.render(&prompt, turn)?;
        let Rendered { text, said } = self.marked(&whole, Turn::Closed)?;
        let from = prompt.messages.len();
        let mut remarks = self.left_out(&whole, from);
        let whole = Whole {
            chat: whole,
            from,
            turn,
            prompt: before.clone(),
            text,
        };
        if turn == Turn::Open && !whole.text.starts_with(&before) {
            let shorter = self
                .asked(&whole, from)?
                .filter(|asked| before.len() > asked.len() && before.starts_with(asked));
            if let Some(asked) = shorter {
                remarks.push(asked_otherwise(&before[asked.len()..]));
                before = asked;
            }
        }
        let mut written = match self.in_place(&whole, &before, said)? {
            Some(written) => written,
            None => {
                remarks.push(rewritten());
                self.as_asked(&whole, &before)?
                    .ok_or_else(no_continuation)?
            }
        };
        if self.answering.ends_by_role {
            self.end_by_role(&whole, &mut written);
        }
        let (ids, places) = self.behind(&before, &written.text[before.len()..])?;
        let learnt = |place: &Range<usize>| {
            let (lo, hi) = (place.start + before.len(), place.end + before.len());
            lo < hi && written.learnt.iter().any(|s| lo < s.end && s.start < hi)
        };
        let text = match &response.messages[..] {
            [one] => one.text().into(),
            _ => self.decode(&ids),
        };
        Ok(Answer {
            prompt: self.encode(&before, false)?,
            assistant: places.iter().map(learnt).collect(),
            response: ids,
            text,
            remarks,
        })
    }

    /// Adds the next role's mark to each answer that is learnt. Behind the last answer it writes the one that would follow.
    fn end_by_role(&self, Whole { chat, .. }: &Whole, Written { text, learnt }: &mut Written) {
        if let Some(last) = chat
            .messages
            .last()
            .filter(|last| last.role() == "assistant")
        {
            let calls = last
                .get("tool_calls")
                .filter(|calls| calls.as_array().is_none_or(|all| !all.is_empty()));
            let result = calls
                .and_then(|_| self.opening_end(chat, &Message::new("tool", "Done."), &self.eos));
            text.extend(
                result
                    .as_ref()
                    .or(self.end_of_turn())
                    .map(|end| end.text.as_str()),
            );
        }
        for answer in learnt {
            answer.end += self
                .leading_end(&text[answer.end..], &self.eos)
                .map_or(0, |end| end.text.len());
        }
    }

    /// The conversation as the template writes it whole; none where the answers in it are not those that the
    /// model would give.
    fn in_place(
        &self,
        whole: &Whole,
        before: &str,
        said: Vec<Range<usize>>,
    ) -> Result<Option<Written>> {
        let text = &whole.text;
        if !text.starts_with(before) {
            return Ok(None);
        }
        let places = || -> Result<Option<Vec<Range<usize>>>> {
            let mut found = vec![];
            for (i, message) in answers(whole) {
                let Some((asked, answer)) = self.given(whole, i)? else {
                    return Ok(None);
                };
                let there = text.strip_prefix(asked.as_str());
                if !there.is_some_and(|rest| rest.starts_with(&answer)) {
                    return Ok(None);
                }
                if message.is_learnt() {
                    found.push(asked.len()..asked.len() + answer.len());
                }
            }
            Ok(Some(found))
        };
        let learnt = match said.is_empty() {
            true => places()?,
            false if answers(whole).all(|(_, message)| message.is_learnt()) => Some(said),
            false => places()?.map(|learnt| {
                let within = |mark: &Range<usize>| {
                    let overlaps = |l: &Range<usize>| l.start < mark.end && mark.start < l.end;
                    learnt.iter().any(overlaps)
                };
                said.into_iter().filter(within).collect()
            }),
        };
        Ok(learnt.map(|learnt| Written {
            text: text.clone(),
            learnt,
        }))
    }

    /// What the template writes when it asks for a message of the assistant, and then of the message, up to its
    /// end token. None where the first is not how the second begins.
    fn given(&self, whole: &Whole, i: usize) -> Result<Option<(String, String)>> {
        let Some(asked) = self.asked(whole, i)? else {
            return Ok(None);
        };
        let said = whole.beginning(self, i + 1, Turn::Closed)?;
        let answer = said.strip_prefix(asked.as_str());
        Ok(answer.map(|answer| {
            let answer = answer[..self.ended_at(answer)].to_string();
            (asked, answer)
        }))
    }

    /// What the template writes before message `i` when it asks for it. Where it asks with words that no answer
    /// follows, such as the begin of a thought, these are left out.
    fn asked(&self, whole: &Whole, i: usize) -> Result<Option<String>> {
        let before = whole.chat.with(&whole.chat.messages[..i]);
        let mut asked = whole.beginning(self, i, Turn::Open)?.into_owned();
        let answer = before.followed_by(&[Message::new("assistant", MARK)]);
        let said = self.render(&answer, Turn::Closed)?;
        if said.starts_with(&asked) {
            return Ok(Some(asked));
        }
        let closed = whole.beginning(self, i, Turn::Closed)?;
        let Some((request, answer)) = asked
            .strip_prefix(&*closed)
            .zip(said.strip_prefix(&*closed))
        else {
            return Ok(None);
        };
        let kept = closed.len() + self.common_tokens(request, answer)?;
        asked.truncate(kept);
        Ok(Some(asked))
    }

    /// Bytes of the whole tokens that two texts begin with alike: `<think>` and `</think>` share none.
    fn common_tokens(&self, a: &str, b: &str) -> Result<usize> {
        let ((ours, places), (theirs, _)) = (self.behind("", a)?, self.behind("", b)?);
        let alike = ours.iter().zip(&theirs).take_while(|(a, b)| a == b).count();
        let mut ends = places[..alike].iter().map(|place| place.end);
        Ok(ends
            .rfind(|end| a.get(..*end).is_some_and(|common| b.starts_with(common)))
            .unwrap_or(0))
    }

    /// The byte behind the first end token of a text, or before it if it opens the next message; the length where it has none.
    fn ended_at(&self, text: &str) -> usize {
        let ends = self.eos().iter().filter_map(|id| self.text_of(*id));
        let ends = ends.filter(|end| !end.is_empty());
        let own = |end: &str| {
            if self.answering.ends_by_role {
                0
            } else {
                end.len()
            }
        };
        let ends = ends.filter_map(|end| Some(text.find(&end)? + own(&end)));
        ends.min().unwrap_or(text.len())
    }

    /// The conversation with every answer as the model gives it when it is asked. None where the template does
    /// not tell what stands between the answers.
    fn as_asked(&self, whole: &Whole, before: &str) -> Result<Option<Written>> {
        let (mut text, mut learnt, mut last) = (String::new(), vec![], None);
        for (i, message) in answers(whole) {
            let Some((unused, answer)) = self.given_behind(whole, i)? else {
                return Ok(None);
            };
            match last {
                None => text = whole.beginning(self, i, Turn::Open)?.into_owned(),
                Some(last) => match self.behind_mark(whole, last, i, Turn::Open)? {
                    Some(between) => text += &between[self.ended_at(&between)..],
                    None => return Ok(None),
                },
            }
            if text.ends_with(&unused) {
                text.truncate(text.len() - unused.len());
            }
            if message.is_learnt() {
                learnt.push(text.len()..text.len() + answer.len());
            }
            text += &answer;
            last = Some(i);
        }
        let end = whole.chat.messages.len();
        let rest = match last {
            Some(last) => self.behind_mark(whole, last, end, Turn::Closed)?,
            None => None,
        };
        let rest = rest.map(|rest| rest[self.ended_at(&rest)..].to_string());
        let there = text.starts_with(before);
        Ok(rest.filter(|_| there).map(|rest| Written {
            text: text + &rest,
            learnt,
        }))
    }

    /// The end of the request for message `i` that the template leaves out when it writes the answer, and the answer behind the
    /// rest.
    fn given_behind(&self, whole: &Whole, i: usize) -> Result<Option<(String, String)>> {
        let Some(before) = i.checked_sub(1) else {
            return Ok(self
                .given(whole, i)?
                .map(|(_, answer)| (String::new(), answer)));
        };
        let asked = self.behind_mark(whole, before, i, Turn::Open)?;
        let said = self.behind_mark(whole, before, i + 1, Turn::Closed)?;
        let closed = self.behind_mark(whole, before, i, Turn::Closed)?;
        let (Some(asked), Some(said), Some(closed)) = (asked, said, closed) else {
            return Ok(None);
        };
        let kept = if said.starts_with(&asked) {
            asked.len()
        } else {
            self.common_tokens(&asked, &said)?
        };
        let answer = &said[kept..];
        let is_answer = kept == asked.len() || kept > closed.len();
        Ok(is_answer.then(|| (asked[kept..].into(), answer[..self.ended_at(answer)].into())))
    }

    /// What the template writes behind the content of message `i`, up to message `end`.
    fn behind_mark(
        &self,
        Whole { chat, .. }: &Whole,
        i: usize,
        end: usize,
        turn: Turn,
    ) -> Result<Option<String>> {
        let mut messages = chat.messages[..end].to_vec();
        messages[i] = messages[i].with("content", MARK);
        let text = self.render(&chat.with(messages), turn)?;
        Ok(text.rsplit_once(MARK).map(|(_, behind)| behind.into()))
    }
}

/// The assistant's messages in the response.
fn answers(whole: &Whole) -> impl Iterator<Item = (usize, &Message)> {
    let messages = whole.chat.messages.iter().enumerate().skip(whole.from);
    messages.filter(|(_, message)| message.role() == "assistant")
}

/// A conversation in which the assistant says nothing.
fn no_answer(prompt: &Conversation) -> Diagnostic {
    let mut roles: Vec<String> = vec![];
    for message in prompt.messages.iter() {
        let role = format!("`{}`", message.role());
        if !roles.contains(&role) {
            roles.push(role);
        }
    }
    let message = if roles.is_empty() {
        "the response has no messages".into()
    } else {
        format!(
            "the response has no messages; those before it are of {}",
            roles.join(", ")
        )
    };
    failure(message).help(
        "the messages of the model have the role `assistant`; rename it in the data, or leave out rows \
         without an answer",
    )
}

fn rewritten() -> Diagnostic {
    remark(
        "D308",
        "the template writes earlier answers in another way than the model gives them",
        "each answer is trained as it is asked for, and the next ones read it so; a chat_template.jinja \
         that writes all answers the same way is taken as it is",
    )
}

fn asked_otherwise(words: &str) -> Diagnostic {
    remark(
        "D308",
        format!(
            "the template asks for an answer with {words:?}, in another way than it writes one"
        ),
        "these words are left out of the prompt, as TRL does; a chat_template.jinja that writes them before \
         every answer trains what the model is asked for",
    )
}

fn no_continuation() -> Box<Diagnostic> {
    let message = "the template writes this prompt in another way when an answer follows";
    Box::new(Diagnostic::bare("D308", message).help(
        "a template that leaves out or moves earlier messages gives no response; another \
         chat_template.jinja beside the weights is read first",
    ))
}
