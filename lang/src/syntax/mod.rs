//! Parsing: text to tree.
//!
//! [`parse()`] never fails and never stops at an error: the text is tokenised, the tokens are split into *pieces*
//! (items and statements), and each piece is parsed on its own. A piece that does not parse gives one diagnostic and a
//! `Bad` node.
//!
//! `grammar.pest` alone defines the tokens and the syntax. Two modules only save calls to it: without `cache` an edit
//! takes three times as long, and without `library` so does a cold compile.

pub mod ast;
mod blocks;
mod build;
mod cache;
mod explain;
mod grammar;
mod items;
pub mod library;
mod mistakes;
pub mod parse;
mod python;
mod shift;
mod split;
pub(crate) mod tokens;

pub use cache::forget;
pub use parse::{parse, parse_expression};
