//! The manual is the specification: every block under `docs/` is checked.
//!
//! `tests/update` writes the messages that pages show.

use rlhf_test_support::root;

use crate::markdown::{Page, UPDATE, diff, pages, read, updating};

mod block;
mod coverage;
mod expression;
mod library;
mod links;
mod programs;
mod readme;
mod wrap;

/// Fails with every complaint at once.
fn assert_none(what: &str, wrong: &[String]) {
    assert!(wrong.is_empty(), "{what}:\n\n{}", wrong.join("\n\n"));
}

/// The pages of the manual, the page that explains their notation, and the pages of examples that are only tests.
fn pages_with_examples() -> Vec<Page> {
    let mut examples = pages();
    examples.push(Page::read("WRITING.md".into()));
    examples.push(Page::read("lang/tests/it/spec/examples.md".into()));
    examples.push(Page::read("lang/tests/it/spec/language_examples.md".into()));
    examples
}
