//! The numerical kernels of the interpreter, one folder per op: a fast implementation, a plain reference, and the
//! tests that compare the two. Some also run on NVIDIA GPUs, see [`cuda`].
//!
//! Decoding keeps activations in [`panel::Panels`]: sixteen rows side by side in the lanes of a vector. Every sum
//! then runs down the features of one lane in a fixed order, so what is computed for a row never depends on the
//! rows beside it, and no operator needs a horizontal sum. Scoring and training keep them in tensors, a line per token;
//! their operators are the methods of [`Variant`], [`product`] and [`tree_attention`].

pub mod activation;
pub mod adamw;
pub mod attention;
pub mod cuda;
pub mod delta;
pub mod flash;
pub mod linear;
pub mod logp;
mod math;
pub mod nf4;
pub mod norm;
pub mod panel;
pub mod parallel;
pub mod philox;
pub mod product;
pub mod rotary;
pub mod sample;
mod simd;
mod slices;
pub mod storage;
pub mod tiles;
pub mod tree_attention;
mod variant;

pub use variant::Variant;
