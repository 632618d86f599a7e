//! The collectives by which tensor-parallel GPUs get whole rows of logits to sample from.

use serde::{Deserialize, Serialize};

/// The exchange of a decode step's vocabulary-parallel logits. Both give the same tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogitsExchange {
    /// Every rank gets and samples all rows.
    #[default]
    AllGather,
    /// Each rank gets and samples its share of the rows. That sends 1 / `tp` of the bytes, but NCCL keeps buffers for every peer.
    AllToAll,
}
