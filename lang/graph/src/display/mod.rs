//! How numbers and foreign text are written in messages, terminals, drawings and pages, for every crate.

pub mod markup;
pub mod number;
