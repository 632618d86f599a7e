//! M120 as a warning: a teacher has its student's vocabulary, but begins or ends a response differently.
//!
//! The teacher scores the student's tokens as they are, as in TRL and verl.

use rlhf_graph::diag::{Code, Diagnostic, Level};

use super::Tokenizer;
use crate::Conversation;

/// The message on which templates are compared, where no prompt is known.
pub const PROBE: &str = "hello";

/// The names of two models in a program.
#[derive(Clone, Copy)]
pub struct Roles<'a> {
    pub teacher: &'a str,
    pub student: &'a str,
}

impl Roles<'_> {
    /// The warning for tokenizers that render a `chat` differently, or else end a response differently. Plain text has no `chat`.
    pub fn compare(self, teacher: &Tokenizer, student: &Tokenizer, chat: Option<&Conversation>) -> Option<Diagnostic> {
        if let Some(chat) = chat
            && let (Ok(expected), Ok(given)) = (teacher.chat(chat), student.chat(chat))
            && expected != given
        {
            return Some(self.other_template());
        }

        let end = if chat.is_some() { student.end_of_turn() } else { student.end_of_text() };
        let unexpected =
            end.filter(|end| !teacher.eos().contains(&end.id)).map(|end| (end.id, self.student, self.teacher));
        let ignored = teacher.eos().iter().find(|id| !student.eos().contains(id));
        let (id, with, without) = unexpected.or(ignored.map(|id| (*id, self.teacher, self.student)))?;

        let message = format!("`{}` is an end token of `{with}`, but not of `{without}`", student.text_of(id)?);
        let help = format!(
            "`{}` may learn not to stop; use checkpoints with the same chat template and the same `eos_token_id`",
            self.student
        );
        Some(warning(message, help))
    }

    /// The warning for templates that are known to differ.
    pub fn other_template(self) -> Diagnostic {
        let Roles { teacher, student } = self;
        let message =
            format!("`{teacher}` reads prompts in the chat template of `{student}`, which differs from its own");
        let help =
            format!("its scores may be worse for that; `template=FILE` gives `{student}` the template of `{teacher}`");
        warning(message, help)
    }
}

fn warning(message: String, help: String) -> Diagnostic {
    Diagnostic { level: Level::Warning, ..Diagnostic::bare(Code::TokenizerMismatch, message).help(help) }
}
