//! Integration tests of `rlhf-reports`.

mod coverage;
mod mixed_guards;
mod pages;
mod progress;
mod simulated_sweeps;
mod verdict;
