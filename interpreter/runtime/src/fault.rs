//! What can go wrong on a rank, as a diagnostic that the command line renders over the program's text.

use rlhf_comm::CommError;
use rlhf_lang::diag::{Diagnostic, Label, Level};
use rlhf_lang::source::Span;
use rlhf_plan::job::Event;

/// A failure with a code, a message, a place in the program and a way out.
#[derive(Clone, Debug)]
pub struct Fault {
    /// What is shown.
    pub diagnostic: Box<Diagnostic>,
    /// The failure of the connection to other ranks that this is, if it is one: a consequence of theirs.
    pub lost: Option<CommError>,
    /// Whether the call did not fail but was given up, because the run ends.
    pub is_given_up: bool,
}

/// Results of this crate.
pub type Result<T> = std::result::Result<T, Fault>;

impl Fault {
    /// A failure without a page of its own.
    pub fn new(message: impl Into<String>) -> Self {
        Self::code("", message)
    }

    /// A failure with a code, such as `R401`.
    pub fn code(code: &str, message: impl Into<String>) -> Self {
        Fault {
            diagnostic: Box::new(Diagnostic::bare(code, message)),
            lost: None,
            is_given_up: false,
        }
    }

    /// The end of a call that the run does not need, because it ends before this iteration.
    pub fn given_up() -> Self {
        Fault {
            is_given_up: true,
            ..Fault::of_other_ranks("R402", "the run ended on other ranks".into())
        }
    }

    /// The end of a run on a rank that has not failed itself, with the code and the message of the failure on `rank`.
    pub fn of_other_rank(rank: usize, (code, message): &(String, String)) -> Self {
        Fault::of_other_ranks(code, format!("rank {rank} failed: {message}"))
    }

    fn of_other_ranks(code: &str, message: String) -> Self {
        Fault {
            lost: Some(CommError {
                message: message.clone(),
                timed_out: false,
                missing: None,
            }),
            ..Fault::code(code, message)
        }
    }

    /// R402 for what libtorch says where there is no more memory, on a GPU or on the host.
    pub fn full(said: &str) -> Option<Self> {
        const FULL: [&str; 2] = ["out of memory", "can't allocate memory"];
        let line = said.lines().next().unwrap_or(said);
        let is_full = FULL.iter().any(|words| said.contains(words));
        is_full.then(|| Self::code("R402", format!("out of memory: {line}")))
    }

    /// R402 for ranks that are out of step; `detail` says where.
    pub fn mismatch(detail: &str) -> Self {
        Self::code("R402", format!("ranks issued different collectives: {detail}"))
            .help("this is a bug in rlhf; please report it with the program and the plan. Another layout for this call may avoid it")
    }

    /// Points at a place, unless the failure points at one already.
    pub fn at(mut self, span: Span) -> Self {
        if self.diagnostic.labels.is_empty() {
            self.diagnostic.labels.push(Label {
                span,
                text: String::new(),
            });
        }
        self
    }

    /// The event that shows it as a warning.
    pub fn warning(self) -> Event {
        Event::Diagnostic(Diagnostic {
            level: Level::Warning,
            ..*self.diagnostic
        })
    }

    /// Says what would work, unless that is said already.
    pub fn help(mut self, text: impl Into<String>) -> Self {
        self.diagnostic.help.get_or_insert_with(|| text.into());
        self
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.diagnostic.message)
    }
}

impl std::error::Error for Fault {}

impl From<Box<Diagnostic>> for Fault {
    fn from(diagnostic: Box<Diagnostic>) -> Self {
        Fault {
            diagnostic,
            lost: None,
            is_given_up: false,
        }
    }
}

impl From<rlhf_checkpoint::Error> for Fault {
    fn from(error: rlhf_checkpoint::Error) -> Self {
        let fault = Fault::new(error.message);
        match error.help {
            Some(help) => fault.help(help),
            None => fault,
        }
    }
}

impl From<CommError> for Fault {
    fn from(broken: CommError) -> Self {
        Fault {
            lost: Some(broken.clone()),
            ..Fault::code(
                "R402",
                format!("lost contact with other ranks: {}", broken.message),
            )
        }
    }
}

impl From<std::io::Error> for Fault {
    fn from(e: std::io::Error) -> Self {
        Fault::new(e.to_string())
    }
}

impl From<tch::TchError> for Fault {
    fn from(e: tch::TchError) -> Self {
        // The first line says what; the rest is a C++ stack.
        let text = e.to_string();
        Fault::new(format!(
            "libtorch: {}",
            text.lines().next().unwrap_or("unknown failure")
        ))
    }
}
