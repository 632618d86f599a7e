//! Why a reward's call or an episode has failed, and so whether the policy may be blamed.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use serde::{Deserialize, Serialize};

/// The cause of a failure, ordered from certainly the response's fault to certainly not.
///
/// Causes up to [`Cause::Transient`] can end in `otherwise:`. Later causes never become a reward.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cause {
    /// The call returned a value that is not a score.
    #[default]
    Result,
    /// The call raised, timed out or died. An outage can look like this.
    Call,
    /// Status 4xx: the request is wrong, or the account is.
    Refused,
    /// A request that timed out, a server error, a process that was killed. A retry may succeed.
    Transient,
    /// A connection broke before its reply was whole.
    Disconnected,
    /// No connection, a rate limit, status 502 or 503.
    Unavailable,
    /// The machine has no more processes, threads, files, disk space or GPU memory, or a system call gets no memory.
    Exhausted,
    /// An agent's client stopped waiting for an answer.
    Undelivered,
    /// The replay of an episode differs from its log.
    Diverged,
    /// An agent ended without a turn of the policy.
    Unasked,
    /// The user's own code lacks a package, a name or an executable. The run stops at once.
    Installation,
}

impl Cause {
    /// The metric with the share of the calls or episodes that were repeated for this cause.
    pub fn metric(self) -> String {
        format!("retried/{self:?}").to_lowercase()
    }

    /// The cause of a process's early exit. SIGKILL may come from the OOM killer, for the memory of another process.
    pub(crate) fn of_exit(status: Option<ExitStatus>) -> Cause {
        const SIGKILL: i32 = 9;
        let is_killed =
            status.is_some_and(|status| status.signal() == Some(SIGKILL) || status.code() == Some(128 + SIGKILL));
        if is_killed { Cause::Transient } else { Cause::Call }
    }

    /// Whether the run waits for it to pass, and stops if it lasts.
    pub(crate) fn is_outage(self) -> bool {
        matches!(self, Cause::Disconnected | Cause::Unavailable | Cause::Exhausted)
    }
}
