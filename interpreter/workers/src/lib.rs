//! Work done outside a rank, in child processes or behind a URL: rewards, judges, environments and inference engines.

pub mod cause;
pub mod engine;
pub mod episodes;
mod failure;
mod failure_counts;
mod judge;
pub mod process;
pub mod python;
pub mod reward;
mod service;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even one whose holder has panicked.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
