//! Child processes that run the user's code, for rewards and environments alike.

mod code;
pub mod environment;
pub mod gpu;
pub(crate) mod guard;
pub(crate) mod hidden_variables;
pub(crate) mod installation;
pub(crate) mod json_lines;
pub(crate) mod log;

pub use code::{UserCode, command_folder};
