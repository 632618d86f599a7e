//! The hardware that a program is planned for: this machine's CPU, memory and GPUs, their profiles, and described clusters.

pub mod cluster;
pub mod gpus;
pub mod machine;
pub mod profiles;
