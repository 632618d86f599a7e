//! Child processes whose whole process tree is killed with them.
//!
//! The child is a Python process that acts as a *guard* (`guard.py`): the user's code runs below it, and on SIGALRM it
//! kills all its descendants.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use rlhf_base::progress::cancelled_at;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::environment;
use super::log::{Log, Tail};

/// Time for a guard to kill its descendants. Only processes that the kernel cannot kill take longer.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Grace period after cancellation, for all processes together.
const CANCEL_GRACE: Duration = Duration::from_secs(2);
/// Grace period that each process gets even after [`CANCEL_GRACE`] has passed.
const MIN_CANCEL_GRACE: Duration = Duration::from_millis(100);

/// Polling interval for a process's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A process that calls `guard` first. Dropping it kills its process tree.
#[derive(Debug)]
pub(crate) struct GuardedProcess(Child);

impl GuardedProcess {
    /// Spawns the command in its own process group, so that the guard survives a kill of this process's group.
    pub(crate) fn start(command: &mut Command, secrets: &[String]) -> std::io::Result<GuardedProcess> {
        environment::prepare(command, secrets);
        command.process_group(0).spawn().map(GuardedProcess)
    }

    /// Starts the command with the peer of the returned socket as its stdin; its output goes to `log` and the tail.
    pub(crate) fn connect(
        mut command: Command,
        secrets: &[String],
        log: Log,
    ) -> std::io::Result<(GuardedProcess, UnixStream, Tail)> {
        let (parent_end, child_end) = UnixStream::pair()?;
        let (output_reader, output_writer) = std::io::pipe()?;
        command.stdin(OwnedFd::from(child_end));
        command.stdout(output_writer.try_clone()?).stderr(output_writer);

        let process = GuardedProcess::start(&mut command, secrets)?;
        Ok((process, parent_end, Tail::follow(output_reader, log)))
    }

    /// The process, for its pipes.
    pub(crate) fn child(&mut self) -> &mut Child {
        &mut self.0
    }

    /// Whether the process is still running.
    pub(crate) fn is_running(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Waits up to `timeout` for the process to exit; less after cancellation.
    pub(crate) fn wait_for_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let start = Instant::now();
        self.wait(|| {
            let grace_end = cancelled_at().map(|time| (time + CANCEL_GRACE).max(start + MIN_CANCEL_GRACE));
            grace_end.map_or(start + timeout, |grace_end| grace_end.min(start + timeout))
        })
    }

    fn wait(&mut self, until: impl Fn() -> Instant) -> Option<ExitStatus> {
        loop {
            match self.0.try_wait() {
                Ok(Some(status)) => return Some(status),
                Ok(None) if Instant::now() < until() => std::thread::sleep(POLL_INTERVAL),
                _ => return None,
            }
        }
    }

    /// Kills the process and its descendants.
    pub(crate) fn end(&mut self) -> Option<ExitStatus> {
        if !self.is_running() {
            return self.0.try_wait().ok().flatten();
        }

        let pid = Pid::from_child(&self.0);
        // The child is not reaped yet, so its pid cannot have been reused.
        let _ = kill_process(pid, Signal::ALARM);
        let until = Instant::now() + KILL_TIMEOUT;
        self.wait(|| until).or_else(|| {
            let _ = kill_process_group(pid, Signal::KILL);
            self.0.wait().ok()
        })
    }
}

impl Drop for GuardedProcess {
    fn drop(&mut self) {
        self.end();
    }
}

/// `ended with exit status 3`
pub(crate) fn describe_exit(status: Option<ExitStatus>) -> String {
    match status.map(|s| (s.signal(), s.code())) {
        None => "was lost".into(),
        Some((Some(signal), _)) => format!("was killed by signal {signal}"),
        Some((None, code)) => format!("ended with exit status {}", code.unwrap_or(-1)),
    }
}
