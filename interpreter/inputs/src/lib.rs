//! What a program reads beside weights: rows of data files, tokenizers with their chat templates, and
//! rewards written in Python.
//!
//! Nothing here needs libtorch, so `rlhf check` and the ranks read the same files in the same way.

pub mod as_text;
pub mod big_integers;
mod conversation;
pub mod engine;
pub mod files;
pub mod numbers;
mod outage;
pub mod prefix;
pub mod progress;
mod python_literal;
pub mod reward;
pub mod rows;
mod service;
pub mod tokens;
pub mod untrusted;

use rlhf_lang::diag::{Diagnostic, Level};

pub use conversation::{Conversation, Message};
pub use tokens::{Answer, Ending, Padding, Said, Tokens, Turn};

/// Results of this crate. A diagnostic without labels has no place in the program yet.
pub type Result<T> = std::result::Result<T, Box<Diagnostic>>;

/// An error without a page and without a place.
fn failure(message: impl Into<String>) -> Box<Diagnostic> {
    Box::new(Diagnostic::bare("", message))
}

/// A warning without a place.
fn remark(code: &str, message: impl Into<String>, help: &str) -> Diagnostic {
    let mut remark = Diagnostic::bare(code, message).help(help);
    remark.level = Level::Warning;
    remark
}
