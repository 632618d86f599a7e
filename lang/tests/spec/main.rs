//! The manual is the specification: every block under `docs/` is checked, and the manual names all there is.
//!
//! `tests/update` writes the messages and tables that pages show.

mod block;
mod coverage;
mod expression;
mod library;
mod links;
#[path = "../markdown/mod.rs"]
mod markdown;
mod programs;
mod readme;
mod words;
mod wrap;

use markdown::{UPDATE, diff, read, root, updating};

/// Fails with every complaint at once.
fn none(what: &str, wrong: &[String]) {
    assert!(wrong.is_empty(), "{what}:\n\n{}", wrong.join("\n\n"));
}
