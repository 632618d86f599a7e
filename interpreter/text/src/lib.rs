//! Text without libtorch, shared by `rlhf check` and the ranks: tokenizers, chat templates, tool calls, conversations, numbers,
//! and the evaluator of a row's expressions.

pub mod as_text;
pub mod big_integers;
mod conversation;
pub mod images;
mod jinja;
mod message_fields;
pub mod prefix;
pub mod python_literal;
pub mod row;
pub mod scoring;
mod split;
mod tokenizer;
pub mod tool_calls;
mod usable;

use regex::Regex;
use rlhf_graph::diag::{Code, Diagnostic, Level};

pub use conversation::{Conversation, ExactConversation, LOSS_FIELDS, Message, PLAIN_TEXT};
pub use jinja::local_time;
pub use message_fields::MessageFields;
pub use rlhf_graph::numbers;
pub use split::thoughts::{answer_of, empty_thought, verdict_of};
pub use split::{SplitTurn, ThoughtMarks, Tools};
pub use tokenizer::{
    EncodedExample, EndToken, Ending, MAX_BYTES_PER_TOKEN, Padding, TemplateOptions, TextOrChatRef, Tokenizer, Turn,
    adapter, decoded_tokens, teacher,
};
pub use usable::{AnswerLimits, Unusable, is_blank};

/// Compiles a regular expression that is a constant of the source.
pub fn pattern(text: &str) -> Regex {
    Regex::new(text).expect("the pattern is constant")
}

/// A warning without a label.
fn warning(code: Code, message: impl Into<String>, help: &str) -> Diagnostic {
    let mut warning = Diagnostic::bare(code, message).help(help);
    warning.level = Level::Warning;
    warning
}
