//! One rank: it executes the program's calls on libtorch.
//!
//! The modules import each other in one order, which `tests/tests/tidy.rs` lists. `interpret` has the training loop.

pub mod batch;
pub mod chat;
mod counts;
pub mod data;
pub mod device;
mod doctor;
pub mod eval;
mod events;
pub mod executable;
pub mod expr;
pub mod fault;
pub mod frame;
pub mod generate;
mod interpret;
pub mod model;
pub mod profile;
mod ranks;
pub mod rollout;
mod save;
mod setup;
mod sizes;
mod stop;
pub mod train;
pub mod value;
mod watchdog;
