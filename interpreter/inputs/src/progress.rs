//! Signals between the work of a process and its watchdog: that work advances, that it waits for a service, and that it is
//! given up.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rlhf_lang::diag::Diagnostic;

static STEPS: AtomicU64 = AtomicU64::new(0);
static GIVEN_UP: AtomicBool = AtomicBool::new(false);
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
    GIVEN_UP.store(true, Ordering::SeqCst);
}

/// Whether [`give_up`] was called.
pub fn is_given_up() -> bool {
    GIVEN_UP.load(Ordering::SeqCst)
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
