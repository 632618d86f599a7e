//! Root-mean-square and layer norms.

pub mod gpu;
#[cfg(test)]
mod gpu_tests;
mod layer;
mod lines;
mod rms;

pub use layer::layer_norm;
pub use rms::{rms_norm, rms_norm_heads};
