//! What a Hugging Face checkpoint says about its model before any weight is read: the family, the
//! shape, what its tensors are called, and which files it has.
//!
//! Each family is an entry of the table in [`families`], with the names and the defaults of its
//! configuration class in transformers. The planner, the checks and the ranks all read a `config.json`
//! here.

pub mod adapter;
pub mod architecture;
pub mod composite;
pub mod config;
pub mod continuation;
pub mod delta;
mod error;
pub mod families;
pub mod family;
mod fields;
pub mod files;
mod granite;
pub mod layers;
pub mod names;
pub mod quantization;
pub mod rope;
pub mod routing;
pub mod shard;

pub use architecture::HeadKind;
pub use config::Config;
pub use error::{Error, Result};

/// An elementwise function between the matrices of an MLP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activation {
    /// x · σ(x).
    Silu,
    /// x · Φ(x) with Φ by the error function.
    Gelu,
    /// x · Φ(x) with Φ by the hyperbolic tangent (Hendrycks and Gimpel, 2016).
    GeluTanh,
}

/// Which norm a row goes through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NormKind {
    /// x / √(mean(x²) + ε) · w (Zhang and Sennrich, 2019).
    Rms,
    /// (x − mean(x)) / √(var(x) + ε) · w + b (Ba et al., 2016).
    Layer,
}
