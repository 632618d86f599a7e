//! Signals between the work of a process and its watchdog: that work advances, that it waits for a service, and that it is
//! given up.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use rlhf_lang::diag::Diagnostic;

/// The interval at which a wait advances and checks whether it is given up.
pub const PULSE: Duration = Duration::from_millis(100);

static STEPS: AtomicU64 = AtomicU64::new(0);
static GIVEN_UP: OnceLock<Instant> = OnceLock::new();
static STOPPING: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
static REPORT: OnceLock<fn(Diagnostic)> = OnceLock::new();

/// Counts a step of work: a layer, a token, a tensor, an answer, or a moment of a wait that has its own time limit.
/// `--patience` is the longest time without one.
pub fn advance() {
    STEPS.fetch_add(1, Ordering::Relaxed);
}

/// The number of steps so far.
pub fn steps() -> u64 {
    STEPS.load(Ordering::Relaxed)
}

/// Makes every current and future call of this process fail soon, whatever `otherwise` says.
pub fn give_up() {
    GIVEN_UP.get_or_init(Instant::now);
}

/// Whether [`give_up`] was called.
pub fn is_given_up() -> bool {
    given_up_at().is_some()
}

/// The time of the first [`give_up`].
pub fn given_up_at() -> Option<Instant> {
    GIVEN_UP.get().copied()
}

/// The flag behind [`is_stopping`], for a signal handler to raise.
pub fn stopping_flag() -> Arc<AtomicBool> {
    STOPPING.clone()
}

/// Whether the process got SIGTERM or SIGINT. The signal may have ended what a reward started, so a call that fails now is an
/// error, whatever `otherwise` says.
pub fn is_stopping() -> bool {
    STOPPING.load(Ordering::SeqCst)
}

/// Sets the receiver of [`warn`], once. It is called from any thread.
pub fn report_to(report: fn(Diagnostic)) {
    REPORT.get_or_init(|| report);
}

/// Shows a warning in the middle of a call, if the process has a receiver.
pub fn warn(warning: Diagnostic) {
    if let Some(report) = REPORT.get() {
        report(warning);
    }
}

/// The next message, unless the time passes, the sender is gone or the wait is given up. Only a wait with a limit advances.
pub fn receive<T>(from: &Receiver<T>, until: Option<Instant>) -> Result<T, RecvTimeoutError> {
    loop {
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        match from.recv_timeout(left.unwrap_or(PULSE).min(PULSE)) {
            Err(RecvTimeoutError::Timeout) if !is_given_up() && left != Some(Duration::ZERO) => {
                until.inspect(|_| advance());
            }
            received => return received.inspect(|_| advance()),
        }
    }
}
