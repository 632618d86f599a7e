//! Failures of a rank, as diagnostics that the command line renders over the program's text.

use rlhf_base::progress;
use rlhf_comm::CommError;
use rlhf_graph::diag::{Code, Diagnostic, Label, Level, NO_CODE};
use rlhf_graph::source::Span;
use rlhf_plan::job::Event;

/// A failure with a code, a message, a span in the program and a help text.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The diagnostic that the user sees.
    pub diagnostic: Box<Diagnostic>,
    /// The communication failure behind it, if it is only the consequence of another rank's failure.
    pub lost: Option<CommError>,
    /// Whether the call did not fail but was cancelled, because the run ends.
    pub is_cancelled: bool,
}

/// Results of this crate.
pub type Result<T> = std::result::Result<T, Fault>;

impl Fault {
    /// A failure without a code.
    pub fn new(message: impl Into<String>) -> Self {
        Box::new(Diagnostic::bare(NO_CODE, message)).into()
    }

    /// A failure with a code, such as `R401`.
    pub fn code(code: Code, message: impl Into<String>) -> Self {
        Box::new(Diagnostic::bare(code, message)).into()
    }

    /// The cancellation of a call, because the run ends before its iteration.
    pub fn cancelled() -> Self {
        Fault {
            is_cancelled: true,
            ..Fault::of_other_ranks(Code::RankLost.as_str(), "the run ended on other ranks".into())
        }
    }

    /// The end of a run on a rank that has not failed itself, with the code and the message of the failure on `rank`,
    /// such as "rank 3 on node07".
    pub fn of_other_rank(rank: &str, (code, message): &(String, String)) -> Self {
        Fault::of_other_ranks(code, format!("{rank} failed: {message}"))
    }

    fn of_other_ranks(code: &str, message: String) -> Self {
        Fault {
            lost: Some(CommError { message: message.clone(), timed_out: false, missing: None }),
            ..Box::new(Diagnostic::bare(code, message)).into()
        }
    }

    /// R402 if a message of libtorch reports out of memory, on a GPU or on the host.
    pub fn full(text: &str) -> Option<Self> {
        const FULL: [&str; 2] = ["out of memory", "can't allocate memory"];
        let line = text.lines().next().unwrap_or(text);
        let is_full = FULL.iter().any(|words| text.contains(words));
        is_full.then(|| Self::code(Code::RankLost, format!("out of memory: {line}")))
    }

    /// R402 for ranks whose collectives do not match; `detail` says where.
    pub fn mismatch(detail: &str) -> Self {
        Self::code(Code::RankLost, format!("ranks issued different collectives: {detail}"))
            .help("this is a bug in rlhf; please report it with the program and the plan. Another layout for this call may avoid it")
    }

    /// Points at a span, unless the failure has one already.
    pub fn at(mut self, span: Span) -> Self {
        if self.diagnostic.labels.is_empty() {
            self.diagnostic.labels.push(Label { span, text: String::new() });
        }
        self
    }

    /// The event that shows it as a warning.
    pub fn warning(self) -> Event {
        Event::Diagnostic(Diagnostic { level: Level::Warning, ..*self.diagnostic })
    }

    /// Adds a help text, unless the failure has one already.
    pub fn help(mut self, text: impl Into<String>) -> Self {
        self.diagnostic.help.get_or_insert_with(|| text.into());
        self
    }
}

/// Returns the result of a collective, or unwinds to the [`guarded`] around the program's call.
pub fn unwind_if_lost<T>(result: rlhf_comm::Result<T>) -> T {
    unwind_if_failed(result.map_err(Fault::from))
}

/// Returns a result within a model's pass, or unwinds with its failure to the [`guarded`] around the program's call.
pub(crate) fn unwind_if_failed<T>(result: Result<T>) -> T {
    // Unlike a panic, this prints nothing.
    result.unwrap_or_else(|fault| std::panic::resume_unwind(Box::new(fault)))
}

/// Counts a step of a model's call as progress, and unwinds out of that call once it is cancelled.
pub fn heartbeat() {
    progress::advance();
    if progress::is_cancelled() {
        unwind_if_lost(Err(CommError { message: "the run is ending".into(), timed_out: false, missing: None }))
    }
}

/// Runs a call and turns an unwinding into its failure: a lost connection, or a panic in libtorch's bindings, as when memory runs
/// out. Earlier training can then still be saved.
pub fn guarded<T>(call: impl FnOnce() -> Result<T>) -> Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(call)).unwrap_or_else(|payload| Err(unwound(payload)))
}

fn unwound(payload: Box<dyn std::any::Any + Send>) -> Fault {
    if let Some(fault) = payload.downcast_ref::<Fault>() {
        return fault.clone();
    }
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
    // tch says `called … on an Err value: Torch("first line\n C++ stack")`.
    let text = text.split_once("Torch(\"").map_or(text, |(_, inner)| inner);
    let text = text.split("\\n").next().unwrap_or(text);
    Fault::full(text).unwrap_or_else(|| {
        Fault::new(format!("libtorch: {text}")).help("`rank.log` in the run directory has the whole report")
    })
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.diagnostic.message)
    }
}

impl std::error::Error for Fault {}

impl From<Box<Diagnostic>> for Fault {
    fn from(diagnostic: Box<Diagnostic>) -> Self {
        Fault { diagnostic, lost: None, is_cancelled: false }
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
            ..Fault::code(Code::RankLost, format!("lost contact with other ranks: {}", broken.message))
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
        // The first line is the message; the rest is a C++ stack trace.
        let text = e.to_string();
        Fault::new(format!("libtorch: {}", text.lines().next().unwrap_or("unknown failure")))
    }
}
