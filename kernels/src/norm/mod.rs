//! RMSNorm and LayerNorm.

pub mod gpu;
#[cfg(test)]
mod gpu_tests;
mod layer_norm;
mod rms_norm;
mod training;

pub use layer_norm::layer_norm;
pub use rms_norm::{rms_norm, rms_norm_heads};
