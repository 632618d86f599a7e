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

/// A value as JSON for a service or a command: with all digits of its integers, and its images as data URIs.
fn external_json(value: &serde_json::Value) -> Result<String, failure::Failure> {
    let mut text = value.to_string();
    if rlhf_image::reference::has_images(&text) {
        let mut resolved = value.clone();
        rlhf_image::data_uri::resolve(&mut resolved)
            .map_err(|error| failure::Failure::new(cause::Cause::Unavailable, error.message))?;
        text = resolved.to_string();
    }
    Ok(rlhf_text::big_integers::unwrap(&text).into_owned())
}
