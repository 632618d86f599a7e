//! The hardware that a program is planned for: this machine's CPU, memory and GPUs, their profiles, and described clusters.

pub(crate) mod claims;
pub mod cluster;
pub mod gpu_spec;
pub mod gpus;
pub mod machine;
pub mod profiles;
