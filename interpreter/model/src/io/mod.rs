//! Reading and writing checkpoints and resume state.

mod bitsandbytes;
mod block_checksums;
pub(crate) mod checkpoint_tensor;
mod dequantize;
pub(crate) mod fingerprint;
pub(crate) mod host_table;
pub(crate) mod load;
pub(crate) mod rectangle;
pub(crate) mod save;
pub mod state_shard;
pub mod stored_state;
pub(crate) mod tensor_file;
pub(crate) mod tensor_order;
pub(crate) mod weight_files;
