//! Optimizers: AdamW, and the EMA of a model's weights.

pub(crate) mod adamw;
pub(crate) mod ema;
