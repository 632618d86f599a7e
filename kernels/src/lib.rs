//! The interpreter's numerical kernels, one folder per op: a fast implementation, a plain reference, and tests that compare the
//! two. Some also run on NVIDIA GPUs, see [`cuda`].
//!
//! CPU decoding keeps activations in [`panel::Panels`]: sixteen rows side by side in SIMD lanes. Every reduction runs down the
//! features of one lane in a fixed order, so results are batch-invariant and no op needs a horizontal sum. Scoring and training
//! keep activations in tensors, one row per token; their ops are the methods of [`Variant`], the GEMMs of [`product`],
//! [`tree_attention`], [`flash`], [`qk_norm`], [`delta`], [`moe`], [`logp`] and [`divergence`].

pub mod activation;
pub mod adamw;
pub mod attention;
#[cfg(target_arch = "x86_64")]
mod avx512;
pub mod cuda;
pub mod delta;
pub mod divergence;
mod error;
mod fast_path;
pub mod flash;
mod libtorch;
pub mod linear;
pub mod logp;
mod math;
pub mod moe;
pub mod nf4;
pub mod norm;
pub mod panel;
pub mod parallel;
pub mod philox;
pub mod product;
pub mod qk_norm;
pub mod rotary;
pub mod sample;
mod simd;
mod slices;
pub mod storage;
pub mod tiles;
pub mod tree_attention;
mod variant;

pub use error::{KernelError, KernelErrorKind};
pub use fast_path::FastPath;
pub use libtorch::libtorch_release;
pub use variant::Variant;
