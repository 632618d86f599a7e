//! One rank: it executes the program's calls on libtorch.
//!
//! The modules import each other in one order, which `tests/tests/it/tidy.rs` lists. `interpret` has the training loop.

pub mod chat;
pub mod data;
pub mod device;
mod doctor;
pub mod eval;
mod events;
pub mod executable;
pub mod expr;
pub mod frame;
mod guards;
mod inspect;
mod interpret;
pub mod profile;
mod ranks;
pub mod rollout;
mod save;
mod setup;
mod stop;
mod timeline;
pub mod train;
pub mod value;
mod watchdog;

pub use rlhf_model::{self as model, batch, fault, generate};
use rlhf_model::{counts, sizes};
