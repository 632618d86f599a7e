//! Diagnostics without spans, which can be cached while the program is edited elsewhere.

use rlhf_lang::diag::{Code, Diagnostic, Level};
use serde::{Deserialize, Serialize};

use super::view::View;

/// A part of the program by its index in the [`View`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Subject {
    /// The whole call.
    Call(usize),
    /// A call's prompt.
    Prompt(usize),
    /// The text that `answer` takes.
    Response(usize),
    /// The limit of a call's response axis.
    Limit(usize),
    /// A model's forward pass.
    TokenReader(usize),
    /// A reward's declaration.
    Reward(usize),
    /// A reward that is an expression.
    RewardFormula(usize),
}

/// A diagnostic with a [`Subject`] in place of a span.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// `D303`
    pub code: String,
    pub level: Level,
    /// One line.
    pub message: String,
    /// The suggested fix.
    pub help: String,
    /// The part to change.
    pub place: Subject,
}

impl Finding {
    /// A finding that stops a run.
    pub fn error(code: Code, place: Subject, message: String, help: impl Into<String>) -> Finding {
        Finding { code: code.into(), level: Level::Error, message, help: help.into(), place }
    }

    /// A likely mistake.
    pub fn warning(code: Code, place: Subject, message: String, help: impl Into<String>) -> Finding {
        Finding { level: Level::Warning, ..Finding::error(code, place, message, help) }
    }

    /// Changes the level.
    pub fn with_level(self, level: Level) -> Finding {
        Finding { level, ..self }
    }

    /// Attaches another crate's diagnostic to a part of the program.
    pub fn from_diagnostic(diagnostic: Diagnostic, place: Subject) -> Finding {
        Finding {
            code: diagnostic.code,
            level: diagnostic.level,
            message: diagnostic.message,
            help: diagnostic.help.unwrap_or_default(),
            place,
        }
    }

    /// Attaches another crate's diagnostic about a row, whose position then precedes the message.
    pub fn in_row(row: &str, diagnostic: &Diagnostic, place: Subject) -> Finding {
        let mut finding = Finding::from_diagnostic(diagnostic.clone(), place);
        finding.message = format!("{row}: {}", diagnostic.message);
        finding
    }

    /// The diagnostic, with its span in this version of the program.
    pub fn diagnostic(&self, view: &View) -> Diagnostic {
        Diagnostic {
            level: self.level,
            help: (!self.help.is_empty()).then(|| self.help.clone()),
            ..Diagnostic::error(&self.code, view.span(self.place), &self.message)
        }
    }
}
