//! The process groups of running ranks, which a terminal's signals do not reach.

use std::sync::{Mutex, MutexGuard};

use rustix::process::{Pid, Signal, kill_process_group};

/// A signal is for the whole process, so this is too.
static RUNNING: Mutex<Vec<Pid>> = Mutex::new(vec![]);

/// Takes in the group of a rank that has started.
pub fn started(group: Pid) {
    running().push(group);
}

/// Forgets the group of a rank that has ended, before its number may be another's.
pub fn ended(group: Pid) {
    running().retain(|other| *other != group);
}

/// Sends SIGSTOP to all ranks, calls `suspend`, then sends SIGCONT: for Ctrl-Z.
pub fn while_ranks_are_suspended(suspend: impl FnOnce()) {
    let running = running();
    let tell = |signal: Signal| {
        for group in running.iter() {
            // One that has just ended needs neither.
            let _ = kill_process_group(*group, signal);
        }
    };
    tell(Signal::STOP);
    suspend();
    tell(Signal::CONT);
}

/// The list is valid whatever happened to the thread that held it.
fn running() -> MutexGuard<'static, Vec<Pid>> {
    RUNNING.lock().unwrap_or_else(|e| e.into_inner())
}
