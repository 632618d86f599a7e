//! The rank's standard output: one JSON event per line.

use std::io::Write;

use rlhf_plan::job::Event;

use crate::fault::Fault;

/// Writes one event. A closed pipe means that nobody listens; the stop flag will say so too.
pub fn emit(event: Event) {
    if let Ok(line) = serde_json::to_string(&event) {
        let mut out = std::io::stdout().lock();
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}

/// Reports a failure and ends the process at once: for a watchdog thread, while the main thread is blocked.
pub fn abort(fault: Fault) -> ! {
    emit(Event::Diagnostic(*fault.diagnostic));
    signal_hook::low_level::exit(1)
}
