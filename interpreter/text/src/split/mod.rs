//! Splits a sampled turn into its thought, its answer and its tool calls, for everything that reads one of them.
//!
//! A thought is the model's reasoning, as in `<think>…</think>`. A header is the template's text that opens a turn,
//! such as `<|im_start|>assistant`. Some prompts end with `<think>`, so that the turn begins inside a thought.

pub(crate) mod channels;
pub(crate) mod thoughts;

use rlhf_graph::Thoughts;
use serde_json::Value as Json;

use crate::tool_calls::{self, CallFormat, ParsedCall, parse};
use crate::{Conversation, Message, Tokenizer};
use thoughts::{TAG, TurnEnd, TurnStart};

/// Maximum length of the role's name that stands between a header's special tokens and the turn.
const MAX_ROLE_BYTES: usize = 12;

/// The parts of a sampled turn, without its end token.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitTurn {
    /// The reasoning, without its tags and outer white space.
    pub thought: String,
    /// The text after the thought and before the calls; empty if the thought is not closed.
    pub answer: String,
    pub calls: Vec<ParsedCall>,
    /// The thought and the answer as one text, as sampled. `None` for a harmony turn with calls.
    inline: Option<String>,
}

/// The tools that a turn may call.
#[derive(Clone, Copy, Debug)]
pub struct Tools<'a> {
    pub format: CallFormat,
    pub schemas: &'a [Json],
}

/// The way in which a model's thoughts are marked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThoughtMarks {
    /// By tags that are ordinary text, if there are thoughts at all.
    Text,
    /// By tags that are special tokens. Code written for an inference server never sees those.
    SpecialTokens,
    /// By the headers of harmony's messages, which decoding removes.
    Channels,
    /// The template renders thoughts in a form that is not recognised.
    Unknown,
}

impl SplitTurn {
    /// The turn as an assistant message. It has `tool_calls` only if all calls are well formed.
    pub fn message(&self, thoughts: Thoughts) -> Message {
        let message = match &self.inline {
            Some(text) if thoughts == Thoughts::Inline => Message::new("assistant", text),
            _ if self.thought.is_empty() => Message::new("assistant", &self.answer),
            _ => Message::new("assistant", &self.answer).with("reasoning_content", &*self.thought),
        };
        if are_well_formed(&self.calls) { tool_calls::with_calls(&message, &self.calls) } else { message }
    }
}

impl Tokenizer {
    /// Splits the `turn` that was sampled after `prompt`. Without `tools`, a call between tags is part of the answer.
    pub fn split(&self, prompt: &[u32], turn: &[u32], tools: Option<Tools>) -> SplitTurn {
        let (body, end) = match turn.split_last() {
            Some((last, body)) if self.eos.contains(last) => (body, TurnEnd::Complete),
            _ => (turn, TurnEnd::Truncated),
        };
        if let Some(channels) = self.channels
            && let Some(split) = channels.split(self, prompt, body, tools.map(|tools| tools.schemas))
        {
            return split;
        }

        let start = self.turn_start(prompt);
        let mut calls = vec![];
        let mut before_calls = None;
        if let Some(Tools { format, schemas }) = tools {
            let text = self.decode_all(body);
            let before;
            (before, calls) = parse::read(format, &text, start, schemas);
            before_calls = are_well_formed(&calls).then(|| before.to_string());
        }

        let text = before_calls.unwrap_or_else(|| self.decode(body));
        let (thought, answer) = thoughts::split(&text, start, end);
        SplitTurn {
            thought: thoughts::without_tags(thought).trim().into(),
            answer: answer.into(),
            calls,
            inline: Some(text),
        }
    }

    /// Whether the template or the decoded `text` of a turn has the marks of a thought. It decodes nothing.
    pub fn has_thought_marks(&self, text: &str) -> bool {
        self.channels.is_some() || TAG.is_match(text) || TAG.is_match(self.template().unwrap_or_default())
    }

    /// The end of `prompt` from the tag that opens the next turn's thought; empty if it opens none.
    pub fn opened_thought(&self, prompt: &[u32]) -> String {
        let TurnStart::InThought([tag, _]) = self.turn_start(prompt) else { return String::new() };
        let text = self.decode(prompt);
        text.rfind(tag).map_or(tag, |at| &text[at..]).into()
    }

    /// The prefilled start of a turn in `prompt`, from its thought's opening tag on. `None` if it has no thought, open or closed.
    pub fn continued_thought(&self, prompt: &[u32]) -> Option<String> {
        let after_header = || {
            let header = prompt.iter().rposition(|id| self.turn_format.header.contains(id))?;
            let text = self.decode(&prompt[header + 1..]);
            let tag = TAG.find(&text).filter(|tag| thoughts::opens(tag.as_str()))?;
            let (role, turn) = text.split_at(tag.start());

            // A template turns thinking off with an empty thought.
            let (thought, _) = thoughts::split(turn, TurnStart::InAnswer, TurnEnd::Truncated);
            let has_thought = !thoughts::without_tags(thought).trim().is_empty();
            (has_thought && role.trim().len() <= MAX_ROLE_BYTES).then(|| turn.to_string())
        };
        after_header().or_else(|| Some(self.opened_thought(prompt)).filter(|thought| !thought.is_empty()))
    }

    /// Finds out how the template marks a thought, by rendering a message with reasoning and splitting it again. If the
    /// reasoning ends up in the answer, the marks are unknown.
    pub fn thought_marks(&self) -> ThoughtMarks {
        const THOUGHT: &str = "let me see";
        let is_in_answer = || {
            let answer = Message::new("assistant", "so").with("reasoning_content", THOUGHT);
            let turn = self.rendered_answer(&Conversation::user("What is said?"), answer).ok()??;
            let [prompt, turn] = [turn.prompt, turn.text].map(|text| self.encode(&text, false).ok());
            Some(self.split(&prompt?, &turn?, None).answer.contains(THOUGHT))
        };
        let is_special = |tag: regex::Match| self.id_of(tag.as_str()).is_some_and(|id| self.is_special(id));

        if is_in_answer() == Some(true) {
            ThoughtMarks::Unknown
        } else if self.channels.is_some() {
            ThoughtMarks::Channels
        } else if TAG.find_iter(self.template().unwrap_or_default()).any(is_special) {
            ThoughtMarks::SpecialTokens
        } else {
            ThoughtMarks::Text
        }
    }

    /// Whether `prompt` leaves the next turn inside a thought. It does if the last tag after the last header is an
    /// opening tag that either begins the turn or ends the prompt.
    fn turn_start(&self, prompt: &[u32]) -> TurnStart {
        let header = prompt.iter().rposition(|id| self.turn_format.header.contains(id));
        let suffix = self.decode_all(&prompt[header.map_or(0, |at| at + 1)..]);

        let opening_tag = TAG.find_iter(&suffix).last().filter(|&tag| {
            let before = &suffix[..tag.start()];
            let begins_turn = match header {
                Some(_) => thoughts::without_tags(before).trim().len() <= MAX_ROLE_BYTES,
                None => before.trim_end().ends_with(':') || !thoughts::is_in_sentence(&suffix, tag),
            };
            thoughts::opens(tag.as_str()) && (begins_turn || suffix[tag.end()..].trim().is_empty())
        });
        opening_tag.and_then(|tag| thoughts::pair_of(tag.as_str())).map_or(TurnStart::InAnswer, TurnStart::InThought)
    }
}

/// Whether a token is a thought's tag, or its first part.
pub(crate) fn begins_tag(token: &str) -> bool {
    thoughts::TAGS.as_flattened().iter().any(|tag| tag.starts_with(token))
}

fn are_well_formed(calls: &[ParsedCall]) -> bool {
    !calls.is_empty() && calls.iter().all(ParsedCall::is_ok)
}
