//! The process groups of running ranks, which a terminal's signals do not reach.

use std::sync::{Mutex, MutexGuard};

use rustix::process::{Pid, Signal, kill_process_group};

/// Process groups of all running ranks; global, since signals are process-wide.
static RUNNING: Mutex<Vec<Pid>> = Mutex::new(vec![]);

/// Registers the process group of a spawned rank.
pub fn started(group: Pid) {
    running().push(group);
}

/// Unregisters the process group of an exited rank, before its id can be reused.
pub fn ended(group: Pid) {
    running().retain(|other| *other != group);
}

/// Sends SIGSTOP to all ranks, calls `suspend`, then sends SIGCONT: for Ctrl-Z.
pub fn while_ranks_are_suspended(suspend: impl FnOnce()) {
    let running = running();
    let signal_all = |signal: Signal| {
        for group in running.iter() {
            // A rank that has just exited needs no signal.
            let _ = kill_process_group(*group, signal);
        }
    };

    signal_all(Signal::STOP);
    suspend();
    signal_all(Signal::CONT);
}

/// Locks the list, which is valid even if the mutex is poisoned.
fn running() -> MutexGuard<'static, Vec<Pid>> {
    RUNNING.lock().unwrap_or_else(|e| e.into_inner())
}
