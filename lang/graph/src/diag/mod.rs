//! Diagnostics: a message, its source locations and a suggested fix.
//!
//! They are plain values: this crate never prints. The command line renders them with miette, as JSON or on one line
//! each; a rank sends them over its pipe.

mod code;

use serde::{Deserialize, Serialize};

use crate::source::Span;
pub use code::Code;

/// The code of a diagnostic that has no page, such as a missing file given on the command line.
pub const NO_CODE: &str = "";

/// Severity of a diagnostic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Informational.
    Hint,
    /// Likely a mistake; the program still runs.
    Warning,
    /// The program does not run.
    Error,
}

/// A span with an annotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The annotated span.
    pub span: Span,
    /// A short annotation; may be empty for the primary label.
    pub text: String,
}

/// Applicability of a fix.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Certainty {
    /// Machine-applicable: `--fix` applies it.
    #[default]
    Sure,
    /// A likely correction, such as the nearest name: an editor offers it.
    Guess,
}

/// Text edits that fix a problem.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fix {
    /// A short description, as in "import it".
    pub title: String,
    /// Replacements, none overlapping another.
    pub edits: Vec<(Span, String)>,
    /// Whether the fix can be applied automatically.
    #[serde(default)]
    pub certainty: Certainty,
}

/// One message: it names the cause in one line, points at the text to change, and suggests a remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diagnostic {
    /// The text of a [`Code`], such as `E010`; empty for failures that have no page.
    ///
    /// It compares equal to its `Code`. It is text, since another version of rlhf may have written it.
    pub code: String,
    /// Error, warning or hint.
    pub level: Level,
    /// One line that makes sense alone.
    pub message: String,
    /// The primary label, on the smallest text to change, followed by related locations.
    pub labels: Vec<Label>,
    /// Suggested remedy.
    pub help: Option<String>,
    /// A safe mechanical change, where one exists.
    pub fix: Option<Fix>,
}

impl Diagnostic {
    /// An error pointing at `span`.
    pub fn error(code: impl AsRef<str>, span: Span, message: impl Into<String>) -> Self {
        Self::at(Level::Error, code, span, message)
    }

    /// A warning pointing at `span`.
    pub fn warning(code: impl AsRef<str>, span: Span, message: impl Into<String>) -> Self {
        Self::at(Level::Warning, code, span, message)
    }

    /// A hint pointing at `span`.
    pub fn hint(code: impl AsRef<str>, span: Span, message: impl Into<String>) -> Self {
        Self::at(Level::Hint, code, span, message)
    }

    /// An error without a source location.
    pub fn bare(code: impl AsRef<str>, message: impl Into<String>) -> Self {
        Diagnostic {
            code: code.as_ref().into(),
            level: Level::Error,
            message: message.into(),
            labels: vec![],
            help: None,
            fix: None,
        }
    }

    fn at(level: Level, code: impl AsRef<str>, span: Span, message: impl Into<String>) -> Self {
        let labels = vec![Label { span, text: String::new() }];
        Diagnostic { level, labels, ..Self::bare(code, message) }
    }

    /// Sets the text of the primary label.
    pub fn here(mut self, text: impl Into<String>) -> Self {
        if let Some(first) = self.labels.first_mut() {
            first.text = text.into();
        }
        self
    }

    /// Adds a secondary label.
    pub fn label(mut self, span: Span, text: impl Into<String>) -> Self {
        self.labels.push(Label { span, text: text.into() });
        self
    }

    /// Sets the help text.
    pub fn help(mut self, text: impl Into<String>) -> Self {
        self.help = Some(text.into());
        self
    }

    /// Attaches a machine-applicable fix.
    pub fn fix(mut self, title: impl Into<String>, edits: Vec<(Span, String)>) -> Self {
        self.fix = Some(Fix { title: title.into(), edits, certainty: Certainty::Sure });
        self
    }

    /// Attaches a fix that needs the user's confirmation.
    pub fn guess(self, title: impl Into<String>, edits: Vec<(Span, String)>) -> Self {
        let mut diagnostic = self.fix(title, edits);
        if let Some(fix) = &mut diagnostic.fix {
            fix.certainty = Certainty::Guess;
        }
        diagnostic
    }

    /// The code; `None` if there is none, or if this version of rlhf does not have it.
    pub fn known_code(&self) -> Option<Code> {
        Code::parse(&self.code)
    }

    /// Whether the code is one of `codes`.
    pub fn has_code_in(&self, codes: &[Code]) -> bool {
        codes.iter().any(|code| self.code == *code)
    }

    /// Whether this is an error in the language, which no `allow` silences.
    pub fn is_language_error(&self) -> bool {
        self.known_code().is_some_and(Code::is_language_error)
    }

    /// The span of the primary label.
    pub fn span(&self) -> Option<Span> {
        self.labels.first().map(|l| l.span)
    }
}
