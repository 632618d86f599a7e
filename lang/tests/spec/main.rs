//! The manual is the law: every block of `docs/manual/*.md` is checked, and the manual names all there is.
//!
//! `tests/update` writes the messages and tables that pages show.

mod block;
mod coverage;
#[path = "../../../stdlib/tests/example/mod.rs"]
mod example;
mod expression;
mod library;
#[path = "../markdown/mod.rs"]
mod markdown;
mod programs;
mod wrap;

use markdown::{UPDATE, diff, read, root, updating};

/// Fails with every complaint at once.
fn none(what: &str, wrong: &[String]) {
    assert!(wrong.is_empty(), "{what}:\n\n{}", wrong.join("\n\n"));
}
