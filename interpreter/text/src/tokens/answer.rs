//! A prompt and its response from the data as token ids: the one place that makes them, for runs and checks.

use std::ops::Range;

use rlhf_base::{Result, failure};
use rlhf_lang::diag::Diagnostic;

use super::{Ending, Tokens, Turn};
use crate::Conversation;

/// Words of the data.
#[derive(Clone, Copy, Debug)]
pub enum Said<'a> {
    /// A text as it is.
    Text(&'a str),
    /// Messages, which the chat template writes.
    Chat(&'a Conversation),
}

impl<'a> From<&'a str> for Said<'a> {
    fn from(text: &'a str) -> Said<'a> {
        Said::Text(text)
    }
}

impl<'a> From<&'a Conversation> for Said<'a> {
    fn from(chat: &'a Conversation) -> Said<'a> {
        Said::Chat(chat)
    }
}

/// A prompt with its response.
#[derive(Clone, Debug, PartialEq)]
pub struct Answer {
    /// The prompt's tokens, at least one.
    pub prompt: Vec<u32>,
    /// All that follows it, with the end token, uncut.
    pub response: Vec<u32>,
    /// Whether each response token is one that the assistant says and that is to be learnt.
    pub assistant: Vec<bool>,
    /// What is said, as a text.
    pub text: String,
    /// What a reader of the data should know of it: warnings without a place.
    pub remarks: Vec<Diagnostic>,
}

/// Tokens and the bytes of the text that they stand for.
pub(crate) type Pieces = (Vec<u32>, Vec<Range<usize>>);

/// What a tokenizer does at the edges of a text.
#[derive(Clone, Debug, Default)]
pub(crate) struct Edges {
    /// The tokens that it puts before a text, such as BOS.
    before: Vec<u32>,
    /// A text that stands alone has the tokens that it has behind another one.
    alike: bool,
}

impl Edges {
    pub(crate) fn of(tokenizer: &tokenizers::Tokenizer) -> Edges {
        let ids = |text: &str| {
            let encoding = tokenizer.encode_fast(text, false);
            encoding.map_or(vec![], |e| e.get_ids().to_vec())
        };
        let line = ids("\n");
        let alike = |text: &&str| ids(&format!("\n{text}")) == [line.clone(), ids(text)].concat();
        let around = tokenizer.encode("a", true).ok();
        let before = around.map(|e| {
            let added = e.get_special_tokens_mask().iter().take_while(|m| **m == 1);
            e.get_ids()[..added.count()].to_vec()
        });
        Edges {
            before: before.unwrap_or_default(),
            alike: ["a", "1", "The"].iter().all(alike),
        }
    }
}

impl Tokens {
    /// The tokens that a model is asked with. A chat asks for the assistant's answer. What the tokenizer puts
    /// behind a text is left out, since the model goes on there. None for an empty text where it puts nothing
    /// before one either.
    pub fn prompt(&self, prompt: Said) -> Result<Vec<u32>> {
        match prompt {
            Said::Text(text) => Ok([&self.edges.before[..], &self.encode(text, false)?].concat()),
            Said::Chat(chat) => self.chat(chat),
        }
    }

    /// A prompt and its response. The prompt has the tokens of [`Tokens::prompt`], and the response those that
    /// it has behind them, also where a tokenizer puts a space before a text that stands alone.
    ///
    /// A text ends with the end token that belongs there, unless it brings one. Behind an empty prompt, its
    /// first token is the prompt.
    ///
    /// An error for messages that the template does not write behind the prompt, and D310 without a template.
    pub fn answer(&self, prompt: Said, response: Said) -> Result<Answer> {
        if let Said::Chat(chat) = prompt
            && chat.sampled().is_some()
        {
            let answer = self.answer(Said::Chat(&chat.with(chat.messages.clone())), response)?;
            return Ok(Answer {
                prompt: self.chat(chat)?,
                ..answer
            });
        }
        let (before, text, ending, mut asked) = match (prompt, response) {
            (Said::Chat(prompt), Said::Chat(response)) => return self.turns(prompt, response),
            (Said::Text(_), Said::Chat(_)) => {
                let message = "messages answer a chat, and this prompt is a text";
                return Err(failure(message));
            }
            (Said::Text(before), Said::Text(text)) => {
                let asked = self.prompt(prompt)?;
                (
                    before.to_string(),
                    text.to_string(),
                    self.end_of_text(),
                    asked,
                )
            }
            (Said::Chat(prompt), Said::Text(text)) => {
                let before = self.render(prompt, Turn::Open)?;
                let text = format!("{}{text}", self.answering.gap);
                let asked = self.encode(&before, false)?;
                (before, text, self.end_of_turn(), asked)
            }
        };
        let mut response_ids = self.ended(&before, text, ending)?;
        if asked.is_empty() && response_ids.len() > 1 {
            asked.push(response_ids.remove(0));
        }
        if asked.is_empty() {
            return Err(Box::new(
                failure("the prompt and the response are empty")
                    .help("a model needs at least one token to continue from"),
            ));
        }
        let said = match response {
            Said::Text(text) => text,
            Said::Chat(_) => "",
        };
        Ok(Answer {
            prompt: asked,
            assistant: vec![true; response_ids.len()],
            response: response_ids,
            text: said.into(),
            remarks: vec![],
        })
    }

    /// The tokens of a text behind another, with what ends it. One that the text brings is not doubled.
    fn ended(&self, before: &str, text: String, ending: Option<&Ending>) -> Result<Vec<u32>> {
        let brought = text.trim_end();
        let ends = |id: &u32| {
            self.text_of(*id)
                .is_some_and(|end| !end.is_empty() && brought.ends_with(&end))
        };
        if self.eos().iter().any(ends) {
            return Ok(self.behind(before, brought)?.0);
        }
        let Some(Ending { text: end, id }) = ending else {
            return Ok(self.behind(before, &text)?.0);
        };
        let ids = self.behind(before, &format!("{text}{end}"))?.0;
        if ids.last() == Some(id) {
            return Ok(ids);
        }
        // A token that is not read from texts.
        let mut ids = self.behind(before, &text)?.0;
        ids.push(*id);
        Ok(ids)
    }

    /// The tokens that a text has behind another, whose own tokens stay as they are. Of a text of megabytes only a beginning
    /// is read, which is longer than any response may be.
    pub(crate) fn behind(&self, before: &str, text: &str) -> Result<Pieces> {
        let text = self.readable(text);
        if !self.edges.alike {
            let first = self.encode(before, false)?;
            if let Some(pieces) = self.rest(&first, before.len(), &format!("{before}{text}"))? {
                return Ok(pieces);
            }
            // A token would reach over the border. Behind a line break no space is put before a text.
            let line = self.encode("\n", false)?;
            if let Some(pieces) = self.rest(&line, 1, &format!("\n{text}"))? {
                return Ok(pieces);
            }
        }
        let pieces = self.rest(&[], 0, text)?;
        Ok(pieces.unwrap_or_default())
    }

    /// The pieces of a text behind its first tokens, which end at a byte; none where it begins with others.
    fn rest(&self, first: &[u32], from: usize, text: &str) -> Result<Option<Pieces>> {
        let encoding = self.tokenizer.encode(text, false);
        let encoding = encoding.map_err(|e| failure(format!("the tokenizer failed: {e}")))?;
        let Some(ids) = encoding.get_ids().strip_prefix(first) else {
            return Ok(None);
        };
        let places = encoding.get_offsets()[first.len()..].iter();
        let places = places.map(|(lo, hi)| lo.saturating_sub(from)..hi.saturating_sub(from));
        Ok(Some((ids.to_vec(), places.collect())))
    }
}
