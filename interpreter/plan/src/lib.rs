//! Placement of calls on ranks, the instruction list of each rank, and the cost model.
//!
//! Pure: no files, no clock, no libtorch. The same graph gives the same plan on every rank.

mod copies;
pub mod counts;
pub mod coupling;
pub mod equal_rewards;
pub mod estimate;
pub mod flops;
pub mod inheritance;
mod iteration_overlap;
pub mod job;
pub mod joint_evaluations;
pub mod kv_cache;
pub mod layer_extras;
pub mod layout;
pub mod logits;
mod lower;
pub mod memory_sizes;
pub mod merged_calls;
pub mod micro_batch;
pub mod needs;
pub mod partition;
pub mod placement;
pub mod prefixes;
pub mod program;
pub mod reallocate;
pub mod rehearse;
pub mod shape;
pub mod shared_base;
pub mod token_exchange;
pub mod tower;
pub mod waves;
pub mod weight_sync;
