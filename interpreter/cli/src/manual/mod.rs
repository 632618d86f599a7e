//! Tests that compare the manual's reference pages with the sources: environment variables, and the fields of a
//! run's files.

mod fields;
mod variables;

use std::path::{Path, PathBuf};

/// Resolves a path relative to the repository.
fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(path(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
}

/// Returns the text after the first `start`, up to the next `end`.
fn between<'t>(text: &'t str, start: &str, end: &str) -> &'t str {
    let found = text.split_once(start).and_then(|(_, t)| t.split_once(end));
    found.unwrap_or_else(|| panic!("no `{start}` … `{end}`")).0
}

/// Returns the first group of every match of a regular expression.
fn captures(pattern: &str, text: &str) -> Vec<String> {
    let pattern = regex::Regex::new(pattern).expect("a valid pattern");
    let groups = pattern.captures_iter(text).map(|c| c[1].to_string());
    groups.collect()
}

/// Returns the names in backticks in the first column of a page's tables.
fn row_names(page: &str) -> Vec<String> {
    let cells = page.lines().filter_map(|line| line.strip_prefix("| ")?.split(" | ").next());
    let names = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    names.map(str::to_string).collect()
}
