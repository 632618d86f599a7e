//! Tensor, pipeline, expert, context and data parallelism: shards, process groups and ZeRO.

pub(crate) mod bucket;
pub(crate) mod context_parallel;
pub(crate) mod expert_parallel;
pub(crate) mod grad_reduce;
pub(crate) mod ownership;
pub(crate) mod pipeline;
pub(crate) mod process_groups;
pub(crate) mod shard_map;
pub(crate) mod tensor_parallel;
pub mod vote;
pub(crate) mod zero;
