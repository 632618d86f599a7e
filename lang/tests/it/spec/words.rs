//! The manual has the terms that users search for, and avoids their homemade substitutes.

use super::assert_none;
use crate::markdown::{Page, markdown_files, pages};

/// A page's text in lower case, on one line, without code.
fn prose(page: &Page) -> String {
    let parts = page.text.split('`').step_by(2);
    let words: Vec<&str> = parts.flat_map(str::split_whitespace).collect();
    words.join(" ").to_lowercase()
}

#[test]
fn guides_contain_common_search_terms() {
    let pages = pages();
    let guides = pages.iter().filter(|page| page.name != "glossary.md");
    let text: String = guides.map(prose).collect();
    let terms = [
        "activation checkpointing",
        "fsdp",
        "gradient accumulation",
        "kv cache",
        "multi-turn",
        "out of memory",
        "qlora",
        "reference model",
        "rlvr",
    ];
    let missing = terms.into_iter().filter(|term| !text.contains(term));
    let missing: Vec<String> = missing.map(String::from).collect();
    assert_none("terms that no page has", &missing);
}

#[test]
fn pages_use_standard_terms() {
    let paths = ["docs", "lang/src"].into_iter().flat_map(markdown_files);
    let mut wrong = vec![];
    for page in paths.chain(["README.md".into()]).map(Page::read) {
        let text = prose(&page);
        for (homemade, usual) in [
            ("on a processor", "on a CPU"),
            ("on processors", "on CPUs"),
            ("the processor", "the CPU"),
            ("web address", "URL"),
            ("the way back", "the backward pass"),
        ] {
            if text.contains(homemade) {
                wrong.push(format!("{}: `{homemade}` for `{usual}`", page.path));
            }
        }
    }
    assert_none("words to replace", &wrong);
}
