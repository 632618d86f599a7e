//! The rule that decides whether a written response can be trained on, and on how many of its tokens.

use rlhf_graph::LongResponses;

use crate::{Ending, Message, PLAIN_TEXT, TextOrChatRef, Tokenizer, empty_thought};

/// The reason why a row is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unusable {
    /// An answer says nothing, so it would teach the model to stop at once.
    Blank,
    /// The response has more tokens than its limit, or truncation leaves none of the assistant's.
    OverLimit,
    /// The prompt and the response do not fit the model's context.
    OverContext,
}

/// The bounds on the responses of one `answer` call.
#[derive(Clone, Copy, Debug)]
pub struct AnswerLimits {
    /// The limit of the response axis.
    pub tokens: usize,
    /// The model's context length.
    pub positions: usize,
    /// The treatment of longer responses.
    pub long: LongResponses,
}

impl Unusable {
    /// All reasons.
    pub const ALL: [Unusable; 3] = [Unusable::Blank, Unusable::OverLimit, Unusable::OverContext];

    /// The words after "rows with" in a message.
    pub fn noun(self) -> &'static str {
        match self {
            Unusable::Blank => "a blank answer",
            Unusable::OverLimit => "a response beyond the limit",
            Unusable::OverContext => "more tokens than the model's context",
        }
    }
}

impl AnswerLimits {
    /// The bounds for the response to a prompt. A plain document, which has an empty prompt, is always truncated.
    pub fn after(self, prompt: TextOrChatRef) -> AnswerLimits {
        match prompt {
            TextOrChatRef::Text("") => AnswerLimits { long: LongResponses::Truncated, ..self },
            _ => self,
        }
    }

    /// The number of tokens that are kept of a `response` after a `prompt`, given the tokens of both.
    pub fn kept_tokens(self, prompt: usize, response: usize) -> Result<usize, Unusable> {
        let room = self.positions.saturating_sub(prompt);
        let kept = match self.long {
            // A limit that no prompt leaves room for stands for the context.
            LongResponses::Truncated if self.tokens >= self.positions => response.min(room.max(1)),
            LongResponses::Truncated => response.min(self.tokens),
            LongResponses::LeftOut if response > self.tokens && response <= room => return Err(Unusable::OverLimit),
            LongResponses::LeftOut | LongResponses::Whole => response,
        };
        if prompt + kept <= self.positions { Ok(kept) } else { Err(Unusable::OverContext) }
    }

    /// [`AnswerLimits::kept_tokens`] for a row of the data, which is useless if truncation removes all tokens of the `assistant`.
    pub fn kept_of_row(self, prompt: usize, assistant: &[bool]) -> Result<usize, Unusable> {
        let kept = self.kept_tokens(prompt, assistant.len())?;
        match assistant.iter().position(|is_assistant| *is_assistant) {
            Some(first) if first >= kept && kept < self.tokens => Err(Unusable::OverContext),
            Some(first) if first >= kept => Err(Unusable::OverLimit),
            _ => Ok(kept),
        }
    }
}

/// Whether a response has no answer to train on, or an answer without content. A response without an end token is only a
/// beginning, which may be empty.
pub fn is_blank(tokenizer: &Tokenizer, prompt: TextOrChatRef, response: TextOrChatRef, ending: Ending) -> bool {
    let has_content =
        |answer: &Message| !says_nothing(tokenizer, &answer.text()) || answer.without(&["content"]).has_content();
    let has_blank_answer = |messages: &[Message]| {
        let mut answers = messages.iter().filter(|message| message.is_trained() || message.role() == PLAIN_TEXT);
        !(answers.next().is_some_and(has_content) && answers.all(has_content))
    };
    match (prompt, response) {
        _ if ending == Ending::Open => false,
        (_, TextOrChatRef::Text(text)) => says_nothing(tokenizer, text),
        (TextOrChatRef::Chat(prompt), TextOrChatRef::Chat(last)) => match last.with_earlier_turns(prompt) {
            Some((_, response)) => has_blank_answer(&response.messages),
            None => has_blank_answer(&last.messages),
        },
        (_, TextOrChatRef::Chat(response)) => has_blank_answer(&response.messages),
    }
}

/// Whether a text has only invisible characters, empty thoughts, and tokens such as the end token.
fn says_nothing(tokenizer: &Tokenizer, mut text: &str) -> bool {
    let is_invisible =
        |c: char| c.is_whitespace() || matches!(c, '\0' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}');
    loop {
        text = text.trim_start_matches(is_invisible);
        if text.starts_with(char::is_alphanumeric) {
            return false;
        }
        match empty_thought(text).map(str::len).or_else(|| tokenizer.leading_framing_bytes(text)) {
            Some(bytes) => text = &text[bytes..],
            None => return text.is_empty(),
        }
    }
}
