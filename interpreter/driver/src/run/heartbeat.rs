//! Detects that all local ranks are frozen. A rank's own watchdog detects every other stall, but freezes with its process.

use std::time::Duration;

use rlhf_lang::diag::{Code, Diagnostic, Level};
use rlhf_plan::job::{HEARTBEAT_MILLIS, stall_warning};

use crate::launch::{LocalRanks, Ranks};

/// Maximum interval between two events of a live rank.
pub const HEARTBEAT: Duration = Duration::from_millis(HEARTBEAT_MILLIS);

/// Extra time, on top of the patience, for a rank to load libtorch before its first event.
const STARTUP_GRACE: Duration = Duration::from_secs(60);

/// Timer since the last event of any local rank.
pub struct Heartbeat {
    /// Silence after which the run fails: `--patience`.
    patience: Duration,
    /// Silence after which the ranks of other processes consider the local ranks lost.
    peer_timeout: Duration,
    /// Sum of the waits without an event. Unlike a clock, it excludes the time that this process is suspended.
    silence: Duration,
    /// Part of `silence` that is exempt from the limits.
    grace: Duration,
}

impl Heartbeat {
    pub fn new(patience: Duration, peer_timeout: Duration) -> Heartbeat {
        Heartbeat { patience, peer_timeout, silence: Duration::ZERO, grace: STARTUP_GRACE }
    }

    /// Resets the timer, on any event of a rank.
    pub fn reset(&mut self) {
        self.silence = Duration::ZERO;
        self.grace = HEARTBEAT;
    }

    /// Counts one [`HEARTBEAT`] without an event. At a limit it returns the warning that names the ranks, or the error that ends
    /// the run.
    pub fn missed(&mut self, ranks: &Ranks, local: &LocalRanks) -> Option<Diagnostic> {
        self.silence += HEARTBEAT;

        // Ranks of other processes give up on ours after `peer_timeout`, so waiting longer than that is of no use.
        let has_waiting_peers = local.count < local.ranks && local.has_peers() && ranks.ready() && !ranks.done();
        let (timeout, setting) = if has_waiting_peers && self.peer_timeout < self.patience {
            (self.peer_timeout, "RLHF_HEARTBEAT_TIMEOUT")
        } else {
            (self.patience, "`--patience`")
        };

        // Each limit is reported once, in the heartbeat during which the silence crosses it.
        let warning_limit = Duration::from_secs_f64(stall_warning(self.patience.as_secs_f64()));
        let limits = [timeout, warning_limit];
        let reached = limits
            .into_iter()
            .find(|limit| (self.silence - HEARTBEAT..self.silence).contains(&(*limit + self.grace)))?;

        let (_, last_seen) = ranks.last_position(local.first);
        let on_host = local.on_host();
        let subject = match local.count {
            1 => format!("rank {}{on_host} does", local.first),
            count => format!("ranks {} to {}{on_host} do", local.first, local.first + count - 1),
        };
        let message =
            format!("no progress for {} s: {subject} not respond, last seen {last_seen}", reached.as_secs_f64());
        let help = format!(
            "{setting} ends a run after {} s without progress; `--restarts N` then resumes it",
            timeout.as_secs_f64()
        );

        let mut stall = Diagnostic::bare(Code::RankLost, message).help(help);
        if reached != timeout {
            stall.level = Level::Warning;
        }
        Some(stall)
    }
}
