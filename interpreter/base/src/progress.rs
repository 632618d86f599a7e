//! Process-wide signals between the work and its watchdog: heartbeats, warnings during a wait, and cancellation.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, Instant};

use rlhf_graph::diag::Diagnostic;

/// Interval at which a wait sends a heartbeat and checks for cancellation.
pub const PULSE: Duration = Duration::from_millis(100);

static STEPS: AtomicU64 = AtomicU64::new(0);
static CANCELLED: OnceLock<Instant> = OnceLock::new();
static STOPPING: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
static REPORT: OnceLock<fn(Diagnostic)> = OnceLock::new();

/// Sends a heartbeat, which tells the watchdog that the process is not stalled. Call it after each small unit of work,
/// such as a layer or a token, and during a wait that has its own timeout. `--patience` is the longest time allowed
/// between heartbeats.
pub fn advance() {
    STEPS.fetch_add(1, Ordering::Relaxed);
}

/// The number of heartbeats so far.
pub fn steps() -> u64 {
    STEPS.load(Ordering::Relaxed)
}

/// Cancels every current and future call of this process. Such a call fails even if the program gives a fallback value
/// with `otherwise`.
pub fn cancel() {
    CANCELLED.get_or_init(Instant::now);
}

/// Whether [`cancel`] was called.
pub fn is_cancelled() -> bool {
    cancelled_at().is_some()
}

/// The time of the first [`cancel`].
pub fn cancelled_at() -> Option<Instant> {
    CANCELLED.get().copied()
}

/// The flag behind [`is_stopping`], for a signal handler to set.
pub fn stopping_flag() -> Arc<AtomicBool> {
    STOPPING.clone()
}

/// Whether the process got SIGTERM or SIGINT. The signal may have killed a reward's subprocesses, so a call that fails now is an
/// error, regardless of `otherwise`.
pub fn is_stopping() -> bool {
    STOPPING.load(Ordering::SeqCst)
}

/// Sets the handler of [`warn`], once. It is called from any thread.
pub fn report_to(report: fn(Diagnostic)) {
    REPORT.get_or_init(|| report);
}

/// Reports a warning during a call, if the process has a handler.
pub fn warn(warning: Diagnostic) {
    if let Some(report) = REPORT.get() {
        report(warning);
    }
}

/// Waits for a message until the deadline, a disconnect or cancellation. Only a wait with a deadline sends heartbeats.
pub fn receive<T>(receiver: &Receiver<T>, deadline: Option<Instant>) -> Result<T, RecvTimeoutError> {
    loop {
        let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        match receiver.recv_timeout(remaining.unwrap_or(PULSE).min(PULSE)) {
            Err(RecvTimeoutError::Timeout) if !is_cancelled() && remaining != Some(Duration::ZERO) => {
                if deadline.is_some() {
                    advance();
                }
            }
            received => return received.inspect(|_| advance()),
        }
    }
}
