//! Forward and backward passes over packed rows, with a language or a scalar head.

pub(crate) mod language;
pub(crate) mod pack;
pub(crate) mod scalar;
pub(crate) mod token_shard;
pub(crate) mod whole_head;
