//! Parameters and gradients: their places in a model's flat buffer, and their first values.

pub(crate) mod compact;
pub(crate) mod gradients;
pub(crate) mod init;
pub(crate) mod map;
pub(crate) mod offload;
pub(crate) mod rounding;
pub(crate) mod rounding_loss;
pub mod weights;
