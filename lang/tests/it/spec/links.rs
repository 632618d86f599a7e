//! Every link between Markdown files leads to a file and a heading, and the index lists every page.

use std::collections::BTreeSet;
use std::path::Path;

use super::{assert_none, root};
use crate::markdown::{Page, markdown_files, pages};

const FOLDERS: [&str; 10] =
    ["bench", "changelogs", "docs", "editors", "interpreter", "kernels", "lang", "setup", "stdlib", "tests"];
const TOP_LEVEL: [&str; 6] =
    ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "CONTRIBUTING.md", "INTERNALS.md", "WRITING.md"];

/// Lines outside fenced blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    let mut fenced = false;
    text.lines().filter(move |line| {
        let fence = line.trim_start().starts_with("```");
        fenced ^= fence;
        !fenced && !fence
    })
}

/// Targets of a page's links, without URLs.
fn links(text: &str) -> Vec<&str> {
    let outside_code = prose(text).flat_map(|line| line.split('`').step_by(2));
    let tails = outside_code.flat_map(|part| part.split("](").skip(1));
    let targets = tails.filter_map(|tail| Some(tail.split_once(')')?.0));
    targets.filter(|target| !target.contains("://")).collect()
}

/// The anchors that GitHub gives a page's headings.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = prose(text).filter(|line| line.starts_with('#'));
    let anchor = |line: &str| {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        let kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
        title.chars().filter(kept).collect::<String>().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

fn resolves(page: &Page, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let page_path = root().join(&page.path);
    let target = match file {
        "" => page_path,
        _ => page_path.with_file_name(file),
    };
    if anchor.is_empty() {
        return target.exists();
    }
    std::fs::read_to_string(target).is_ok_and(|text| anchors(&text).contains(anchor))
}

#[test]
fn links_resolve_to_files_and_headings() {
    let paths = FOLDERS.into_iter().flat_map(markdown_files);
    let mut followed = 0;
    let mut wrong = vec![];
    for page in paths.chain(TOP_LEVEL.map(String::from)).map(Page::read) {
        for link in links(&page.text) {
            followed += 1;
            if !resolves(&page, link) {
                wrong.push(format!("{}: {link}", page.path));
            }
        }
    }
    assert!(followed > 200, "only {followed} links were found");
    assert_none("links that lead nowhere", &wrong);
}

#[test]
fn link_check_detects_a_missing_file_or_heading() {
    let page = Page::read("docs/README.md".into());
    assert!(resolves(&page, "language/values.md#reductions"));
    assert!(!resolves(&page, "language/values.md#no-such-heading"));
    assert!(!resolves(&page, "language/no-such-page.md"));
}

#[test]
fn index_lists_every_page() {
    let index = Page::read("docs/README.md".into());
    let listed: Vec<_> = links(&index.text).into_iter().map(|link| Path::new("docs").join(link)).collect();
    let paths = pages().into_iter().map(|page| page.path);
    let missing: Vec<String> = paths.filter(|path| !listed.contains(&path.into())).collect();
    assert_none("pages that docs/README.md lacks", &missing);
}
