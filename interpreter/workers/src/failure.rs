//! The failure of a call, an episode or an HTTP request.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cause::Cause;

/// The help for [`Cause::Installation`].
pub(crate) const INSTALLATION_HELP: &str = "no response has caused this, so it cannot become a reward; install what is missing or correct the code, then resume the run";

/// Phrases of out-of-memory errors on a GPU, as in `failures.py`.
pub(crate) const GPU_IS_FULL: [&str; 9] = [
    "cuda out of memory",
    "cuda error: out of memory",
    "nvml_success == r internal assert failed at \"/pytorch/c10/cuda/cudacachingallocator",
    "cublas_status_alloc_failed",
    "cudaerrormemoryallocation",
    "cuda_error_out_of_memory",
    "resource_exhausted: out of memory",
    "outofmemoryerror: out of memory allocating",
    "oom when allocating tensor",
];

/// The failure of a call.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Failure {
    /// The line of the user's file.
    pub line: Option<u64>,
    /// A short description: `ZeroDivisionError: division by zero`. For an HTTP request, a sentence that begins with the URL.
    pub what: String,
    /// The traceback, or the last output of a process that died; may be empty.
    pub trace: String,
    #[serde(default)]
    pub cause: Cause,
    /// The session limit of an environment server that is full.
    pub max_sessions: Option<usize>,
    /// The HTTP status, if a service has refused the request.
    #[serde(skip)]
    pub status: Option<u16>,
    /// The pause that a service's `Retry-After` asks for, else zero.
    #[serde(skip)]
    pub retry_after: Duration,
    /// Whether several calls have failed together, so that this one may not be the cause.
    #[serde(default)]
    pub is_shared: bool,
    /// Present if a Python function has returned something other than a score.
    pub returned: Option<ResultKind>,
}

/// The type of a Python function's result that is not a score.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResultKind {
    Dict,
    Other,
}

impl Failure {
    /// A failure without a traceback.
    pub(crate) fn new(cause: Cause, what: String) -> Failure {
        Failure { what, cause, ..Failure::default() }
    }

    /// A failure for a return value that is not a score.
    pub(crate) fn plain(what: String) -> Failure {
        Failure::new(Cause::Result, what)
    }

    /// Whether the code itself has failed: it has raised an error or returned no score. A timeout or an outage may pass.
    pub(crate) fn is_crash(&self) -> bool {
        self.cause <= Cause::Call && (self.returned.is_some() || !self.trace.is_empty())
    }

    /// Whether the call lacked GPU memory, so that a smaller batch may succeed.
    pub(crate) fn is_gpu_full(&self) -> bool {
        let mentions =
            |phrase: &&str| [&self.what, &self.trace].iter().any(|text| text.to_lowercase().contains(phrase));
        self.cause == Cause::Exhausted && GPU_IS_FULL.iter().any(mentions)
    }

    /// `line 12, ZeroDivisionError: division by zero`
    pub(crate) fn summary(&self) -> String {
        match self.line {
            Some(line) => format!("line {line}, {}", self.what),
            None => self.what.clone(),
        }
    }

    /// The last lines of the traceback.
    pub(crate) fn trace(&self) -> String {
        let lines: Vec<&str> = self.trace.trim_end().lines().collect();
        lines[lines.len().saturating_sub(8)..].join("\n")
    }
}
