//! LoRA adapters: training them, and reading and writing PEFT's files.

pub(crate) mod adapted;
pub(crate) mod adapters;
pub(crate) mod base;
pub(crate) mod peft;
pub(crate) mod peft_export;
pub(crate) mod reduction;
pub(crate) mod sharding;
mod shared_base;
pub(crate) mod tables;
