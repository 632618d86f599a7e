//! Processes that end with everything they have started.

use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};

use rlhf_base::progress::given_up_at;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::environment;

/// Stands before the Python that is guarded.
pub(crate) const GUARD: &str = include_str!("guard.py");

/// How long a guard may take to end what is below it. Longer takes only what the system itself cannot end.
const PATIENCE: Duration = Duration::from_secs(5);

/// The time that processes have to end by themselves after the work was given up: all together, and each at least.
const AFTER_GIVING_UP: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(100));

/// How often an end is looked for.
const GLANCE: Duration = Duration::from_millis(2);

/// A process that calls `guard` first. Dropped, it ends, and all that it has started.
#[derive(Debug)]
pub(crate) struct Guarded(Child);

impl Guarded {
    /// Starts it in a process group of its own, so that its guard outlives whoever ends this process with its group.
    pub(crate) fn start(command: &mut Command, secrets: &[String]) -> std::io::Result<Guarded> {
        environment::prepare(command, secrets);
        command.process_group(0).spawn().map(Guarded)
    }

    /// The process, for its pipes.
    pub(crate) fn child(&mut self) -> &mut Child {
        &mut self.0
    }

    /// Whether it still runs.
    pub(crate) fn runs(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }

    /// Gives it so long to end by itself; less once the work is given up.
    pub(crate) fn farewell(&mut self, longest: Duration) -> Option<ExitStatus> {
        let (start, (all, each)) = (Instant::now(), AFTER_GIVING_UP);
        self.wait(|| {
            let last = given_up_at().map(|time| (time + all).max(start + each));
            last.map_or(start + longest, |last| last.min(start + longest))
        })
    }

    fn wait(&mut self, until: impl Fn() -> Instant) -> Option<ExitStatus> {
        loop {
            match self.0.try_wait() {
                Ok(Some(status)) => return Some(status),
                Ok(None) if Instant::now() < until() => std::thread::sleep(GLANCE),
                _ => return None,
            }
        }
    }

    /// Ends it with everything below it.
    pub(crate) fn end(&mut self) -> Option<ExitStatus> {
        if !self.runs() {
            return self.0.try_wait().ok().flatten();
        }
        let pid = Pid::from_child(&self.0);
        // Not waited for yet, it keeps its number, so neither signal reaches another.
        let _ = kill_process(pid, Signal::ALARM);
        let until = Instant::now() + PATIENCE;
        self.wait(|| until).or_else(|| {
            let _ = kill_process_group(pid, Signal::KILL);
            self.0.wait().ok()
        })
    }
}

impl Drop for Guarded {
    fn drop(&mut self) {
        self.end();
    }
}

/// `ended with exit status 3`
pub(crate) fn how(status: Option<ExitStatus>) -> String {
    match status.map(|s| (s.signal(), s.code())) {
        None => "was lost".into(),
        Some((Some(signal), _)) => format!("died of signal {signal}"),
        Some((None, code)) => format!("ended with exit status {}", code.unwrap_or(-1)),
    }
}
