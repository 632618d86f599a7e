//! One rank: it executes the program's calls on libtorch.

pub mod batch;
pub mod chat;
pub mod data;
pub mod device;
pub mod episode;
pub mod eval;
mod events;
pub mod exec;
pub mod expr;
pub mod fault;
pub mod generate;
pub mod model;
pub mod profile;
pub mod rank;
pub mod rendezvous;
pub mod reward;
mod sizes;
mod stop;
pub mod value;
mod watchdog;
