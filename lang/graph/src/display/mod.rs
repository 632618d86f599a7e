//! Number formatting and text escaping for messages, terminals, images and pages, shared by all crates.

pub mod markup;
pub mod number;
