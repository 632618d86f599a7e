//! The cost model for time and memory, and the search for the best plan. Nothing here decides what a rank executes.

pub mod adapters;
pub mod advice;
pub mod cluster;
mod collectives;
pub mod cost;
pub mod counts;
mod decoding;
pub mod forecast;
pub mod host;
pub mod lengths;
pub mod longest_row;
pub mod machine;
pub mod memory;
mod overhead;
mod overlap;
mod pass_size;
pub mod profile;
mod reallocation_cost;
pub mod reallocation_memory;
mod reduced_sizes;
mod roofline;
mod rows;
pub mod search;
pub mod simulate;
pub mod timeline;
pub mod weight_sync_cost;
pub mod work;
