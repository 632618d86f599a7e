//! Work done outside a rank, in child processes or behind a URL: rewards, judges, environments and inference engines.

pub mod engine;
pub mod episodes;
mod failure_counts;
mod judge;
pub mod process;
pub mod python;
pub mod reward;
mod service;
