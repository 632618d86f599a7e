//! Failures of a rank, as diagnostics that the command line renders over the program's text.

use std::any::Any;
use std::fmt::Display;
use std::panic::Location;
use std::sync::{Mutex, PoisonError};

use rlhf_base::progress;
use rlhf_comm::{CommError, CommErrorKind};
pub(crate) use rlhf_graph::diag::Code;
use rlhf_graph::diag::{Diagnostic, Label, Level, NO_CODE};
use rlhf_graph::source::Span;
use rlhf_kernels::{KernelError, KernelErrorKind};
use rlhf_plan::job::Event;
use serde::{Deserialize, Serialize};

const REPORT_BUG: &str = "please report this bug with the output of `rlhf --version`, the command line and the program";

/// The message and the source location of the latest panic, whose payload has only the message. It is not thread-local, since
/// rayon passes a panic on to another thread.
static LATEST_PANIC: Mutex<Option<(String, String)>> = Mutex::new(None);

/// A failure with a code, a message, a span in the program and a help text.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// The diagnostic that the user sees.
    pub diagnostic: Box<Diagnostic>,
    /// The communication failure behind it, if it is only the consequence of another rank's failure.
    #[serde(skip)]
    pub lost: Option<CommError>,
    /// The cause, for code that acts on it. Messages are for people only.
    pub kind: FaultKind,
}

/// The cause of a [`Fault`]. It travels with a fault that is sent to another rank.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FaultKind {
    /// The call did not fail but was cancelled, because the run ends.
    Cancelled,
    /// An allocation has failed, on a GPU or on the host.
    OutOfMemory {
        /// The allocator's description of the request.
        detail: String,
    },
    /// A system call has failed with this errno.
    Io(i32),
    /// A failure of the device or its software: CUDA, libtorch or a kernel.
    Device,
    /// A broken invariant, which is a bug in rlhf.
    Internal,
    /// Any other cause, such as an error in the program or its inputs.
    Other,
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
            kind: FaultKind::Cancelled,
            ..Fault::of_other_ranks(Code::RankLost.as_str(), "the run ended on other ranks".into())
        }
    }

    /// The end of a run on a rank that has not failed itself, with the code and the message of the failure on `rank`,
    /// such as "rank 3 on node07".
    pub fn of_other_rank(rank: &str, (code, message): &(String, String)) -> Self {
        Fault::of_other_ranks(code, format!("{rank} failed: {message}"))
    }

    fn of_other_ranks(code: &str, message: String) -> Self {
        Fault { lost: Some(CommError::new(message.clone())), ..Box::new(Diagnostic::bare(code, message)).into() }
    }

    /// A broken invariant. It says that it is a bug, names the caller's source location, and asks for a report.
    #[track_caller]
    pub fn internal(message: impl Display) -> Self {
        Fault::internal_at(message, Location::caller())
    }

    fn internal_at(message: impl Display, location: impl Display) -> Self {
        let fault = Fault::new(format!("bug in rlhf: {message} ({location})")).help(REPORT_BUG);
        Fault { kind: FaultKind::Internal, ..fault }
    }

    /// A failure of the device or its software.
    pub fn device(message: impl Into<String>) -> Self {
        Fault { kind: FaultKind::Device, ..Fault::new(message) }
    }

    /// An I/O error, shown as `context: error`. It keeps the errno.
    pub fn io(context: impl Display, error: &std::io::Error) -> Self {
        Fault { kind: error.into(), ..Fault::new(format!("{context}: {error}")) }
    }

    fn out_of_memory(detail: String) -> Self {
        let fault = Fault::code(Code::RankLost, format!("out of memory: {detail}"));
        Fault { kind: FaultKind::OutOfMemory { detail }, ..fault }
    }

    fn from_libtorch(error: impl Display) -> Self {
        let error = KernelError::backend(error);
        match error.kind {
            KernelErrorKind::OutOfMemory => Fault::out_of_memory(error.message),
            _ => Fault::from_backend(format!("libtorch: {error}")),
        }
    }

    /// A failure of libtorch or CUDA. A driver that cannot serve expandable segments gives only a bare error.
    fn from_backend(message: String) -> Self {
        let is_bare = ["CUDA driver error", "CUDA_ERROR_UNKNOWN", "CUDA_ERROR_NOT_SUPPORTED"]
            .iter()
            .any(|text| message.contains(text));
        let is_expanding =
            |name: &&str| std::env::var(name).is_ok_and(|value| value.contains("expandable_segments:True"));

        match ["PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF"].into_iter().find(is_expanding) {
            Some(name) if is_bare => Fault::device(message)
                .help(format!("some drivers fail with expandable segments; try `{name}=expandable_segments:False`")),
            _ => Fault::device(message),
        }
    }

    /// Whether an allocation has failed, in a computation or in a collective.
    pub fn is_out_of_memory(&self) -> bool {
        matches!(self.kind, FaultKind::OutOfMemory { .. })
            || self.lost.as_ref().is_some_and(|error| error.kind == CommErrorKind::OutOfMemory)
    }

    /// Whether the run might succeed on another device. A bug counts, since each device has its own code paths.
    pub fn may_depend_on_device(&self) -> bool {
        matches!(self.kind, FaultKind::Device | FaultKind::OutOfMemory { .. } | FaultKind::Internal)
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
        unwind_if_lost(Err(CommError::new("the run is ending")))
    }
}

/// Runs a call and turns an unwinding into its failure: a lost connection, or a panic in libtorch's bindings, as when memory runs
/// out. Earlier training can then still be saved.
pub fn guarded<T>(call: impl FnOnce() -> Result<T>) -> Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(call)).unwrap_or_else(|payload| Err(unwound(&*payload)))
}

/// Notes the source location of a panic, for [`unwound`]. A panic hook calls this.
pub fn record_panic(payload: &dyn Any, location: &Location) {
    let record = (panic_message(payload).to_string(), location.to_string());
    *LATEST_PANIC.lock().unwrap_or_else(PoisonError::into_inner) = Some(record);
}

/// Converts the payload of an unwinding. A panic is a bug, unless it is tch's way to report an error of libtorch.
pub fn unwound(payload: &dyn Any) -> Fault {
    if let Some(fault) = payload.downcast_ref::<Fault>() {
        return fault.clone();
    }

    // tch says `called … on an Err value: Torch("first line\n C++ stack")`.
    let message = panic_message(payload);
    if let Some((_, report)) = message.split_once("Torch(\"") {
        let fault = Fault::from_libtorch(report.split("\\n").next().unwrap_or(report));
        return match fault.kind {
            FaultKind::OutOfMemory { .. } => fault,
            _ => fault.help("`rank.log` in the run directory has the whole report"),
        };
    }

    match &*LATEST_PANIC.lock().unwrap_or_else(PoisonError::into_inner) {
        Some((recorded, location)) if recorded == message => Fault::internal_at(message, location),
        _ => Fault::internal_at(message, "the rank's log has the location"),
    }
}

fn panic_message(payload: &dyn Any) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message")
}

impl Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.diagnostic.message)
    }
}

impl std::error::Error for Fault {}

impl From<Box<Diagnostic>> for Fault {
    fn from(diagnostic: Box<Diagnostic>) -> Self {
        Fault { diagnostic, lost: None, kind: FaultKind::Other }
    }
}

impl From<rlhf_checkpoint::Error> for Fault {
    fn from(error: rlhf_checkpoint::Error) -> Self {
        let kind = error.errno.map_or(FaultKind::Other, FaultKind::Io);
        let fault = Fault { kind, ..Fault::new(error.message) };
        match error.help {
            Some(help) => fault.help(help),
            None => fault,
        }
    }
}

impl From<CommError> for Fault {
    fn from(error: CommError) -> Self {
        let fault = match error.kind {
            CommErrorKind::InvalidArgument(location) => Fault::internal_at(&error, location),
            _ => Fault::code(Code::RankLost, format!("lost contact with other ranks: {error}")),
        };
        Fault { lost: Some(error), ..fault }
    }
}

impl From<KernelError> for Fault {
    fn from(error: KernelError) -> Self {
        match error.kind {
            KernelErrorKind::InvalidArgument(location) => Fault::internal_at(error, location),
            KernelErrorKind::OutOfMemory => Fault::out_of_memory(error.message),
            KernelErrorKind::Unsupported => Fault::device(error.message),
            KernelErrorKind::Backend => Fault::from_backend(error.message),
        }
    }
}

impl From<std::io::Error> for Fault {
    fn from(error: std::io::Error) -> Self {
        Fault { kind: FaultKind::from(&error), ..Fault::new(error.to_string()) }
    }
}

impl From<&std::io::Error> for FaultKind {
    fn from(error: &std::io::Error) -> Self {
        error.raw_os_error().map_or(FaultKind::Other, FaultKind::Io)
    }
}

impl From<tch::TchError> for Fault {
    fn from(error: tch::TchError) -> Self {
        Fault::from_libtorch(error)
    }
}

#[cfg(test)]
mod tests {
    use rlhf_kernels::storage::Matrix;
    use tch::{Tensor, kind::FLOAT_CPU};

    use super::*;

    #[test]
    fn internal_fault_names_its_location_and_asks_for_a_report() {
        let next_line = line!() + 1;
        let fault = Fault::internal("no buffer");

        let expected = format!("bug in rlhf: no buffer ({}:{next_line}:", file!());
        assert!(fault.to_string().starts_with(&expected), "{fault}");
        assert_eq!(fault.diagnostic.help.as_deref(), Some(REPORT_BUG));
    }

    #[test]
    fn checkpoint_error_keeps_the_errno_of_a_failed_read() {
        let expected = std::fs::read("/dev/null/config.json").unwrap_err().raw_os_error().unwrap();
        let error = rlhf_checkpoint::Config::load("/dev/null".as_ref()).unwrap_err();

        assert_eq!(Fault::from(error).kind, FaultKind::Io(expected));
    }

    #[test]
    fn kernel_precondition_is_a_bug_at_the_check_in_the_kernel() {
        let vector = Tensor::zeros([3], FLOAT_CPU);
        let fault = Fault::from(Matrix::of(&vector).map(|_| ()).unwrap_err());

        assert_eq!(fault.kind, FaultKind::Internal);
        assert!(fault.to_string().contains("kernels/src/storage.rs:"), "{fault}");
    }

    #[test]
    fn guarded_reports_a_panic_as_a_bug_at_its_recorded_location() {
        let location = Location::caller();
        record_panic(&"out of memory", location);
        let fault = guarded::<()>(|| panic!("out of memory")).unwrap_err();

        assert_eq!(fault.kind, FaultKind::Internal);
        assert_eq!(fault.to_string(), format!("bug in rlhf: out of memory ({location})"));
    }

    #[test]
    fn libtorch_error_has_the_same_kind_as_a_value_and_as_a_panic() {
        let faults = |len: i64| {
            let as_value = Fault::from(Tensor::f_empty([len], FLOAT_CPU).unwrap_err());
            [as_value, guarded(|| Ok(Tensor::empty([len], FLOAT_CPU))).unwrap_err()]
        };

        assert!(faults(1 << 58).iter().all(Fault::is_out_of_memory));
        assert!(faults(-1).iter().all(|fault| fault.kind == FaultKind::Device));
    }
}
