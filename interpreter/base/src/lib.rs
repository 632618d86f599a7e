//! Helpers of every process that reads a program's inputs: paths, untrusted files, secrets, proxies, memory, and progress for the watchdog.

pub mod disk;
pub mod eval_rows;
pub mod fault_policy;
pub mod files;
mod hosts;
pub mod kept_states;
pub mod memory;
pub mod owner;
pub mod progress;
pub mod proxy;
pub mod save_index;
pub mod saved_files;
pub mod secrets;
pub mod untrusted;
pub mod user_files;

use rlhf_graph::diag::{Diagnostic, NO_CODE};

pub use hosts::{Hosts, host_name};

/// A result whose error is a diagnostic. If that has no label, the caller may add a span of the program.
pub type Result<T> = std::result::Result<T, Box<Diagnostic>>;

/// An error without a code or a label.
pub fn failure(message: impl Into<String>) -> Box<Diagnostic> {
    Box::new(Diagnostic::bare(NO_CODE, message))
}
