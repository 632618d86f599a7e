//! The wrong programs of `tests/wrong/`: each has one mistake that people made, and gets one message.
//!
//! A case is a heading, a line on where the mistake comes from, a `diff base=NAME expect=CODE` against a program of
//! `base/`, and a `text` block with the message. `tests/update` writes that block; the code is written by hand.

mod render;

use std::collections::BTreeSet;
use std::fs;

use rlhf_lang::compile::{Compiled, Request, compile};
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::source::FileId;

use rlhf_test_support::root;

use crate::markdown::{Block, Page, UPDATE, diff, pages_in, read, updating};

const FOLDER: &str = "tests/wrong";

struct Case {
    name: String,
    origin: String,
    base: String,
    text: String,
    codes: Vec<String>,
    message: Block,
}

fn programs() -> Vec<Case> {
    pages_in(FOLDER).iter().flat_map(cases).collect()
}

fn cases(page: &Page) -> Vec<Case> {
    let mut blocks = page.blocks().into_iter();
    let case = |section: &str| {
        let mut lines = section.lines().filter(|line| !line.is_empty());
        let name = lines.next().unwrap_or_default();
        let mut block = |language: &str| {
            let block = blocks.next().filter(|block| block.language() == language);
            block.unwrap_or_else(|| panic!("{}: {name} needs a `{language}` block", page.path))
        };
        let change = block("diff");
        let message = block("text");

        let option = |key| change.option(key).unwrap_or_else(|| panic!("{}: no `{key}=`", change.place));
        let base = read(&format!("{FOLDER}/base/{}.rlhf", option("base")));
        Case {
            name: name.into(),
            origin: lines.next().unwrap_or_default().into(),
            text: diff::apply(&base, &change.text).unwrap_or_else(|why| panic!("{}: {why}", change.place)),
            codes: option("expect").split(',').map(String::from).collect(),
            base,
            message,
        }
    };
    page.text.split("\n## ").skip(1).map(case).collect()
}

fn check(text: &str) -> Compiled {
    compile(&Request {
        name: "mine.rlhf",
        text,
        overrides: &[],
        load: &|path| fs::read_to_string(root().join(FOLDER).join(path)).ok(),
    })
}

fn place(compiled: &Compiled, d: &Diagnostic) -> String {
    let line = d.span().map_or(String::new(), |s| {
        let source = compiled.sources.get(s.file);
        let line = source.line_column(s.lo).0;
        match s.file {
            FileId(0) => line.to_string(),
            _ => format!("{}:{line}", source.name),
        }
    });
    format!("{line} {}", d.code)
}

/// The diagnostics that count: all but hints that were not asked for.
fn counted<'c>(wrong: &Case, compiled: &'c Compiled) -> Vec<&'c Diagnostic> {
    let asked = |d: &Diagnostic| wrong.codes.contains(&d.code);
    let all = compiled.diagnostics.iter();
    all.filter(|d| d.level != Level::Hint || asked(d)).collect()
}

#[test]
fn wrong_programs_give_exactly_their_expected_codes() {
    let mut failures = String::new();
    for wrong in programs() {
        let compiled = check(&wrong.text);
        let diagnostics = counted(&wrong, &compiled);
        if !diagnostics.iter().map(|d| &d.code).eq(&wrong.codes) {
            failures += &format!("\n{}: expected {:?}\n", wrong.name, wrong.codes);
            for d in diagnostics {
                failures += &render::concise(&compiled.sources, d);
            }
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn base_programs_have_no_warnings() {
    let bases: BTreeSet<String> = programs().into_iter().map(|wrong| wrong.base).collect();
    for base in bases {
        let diagnostics = check(&base).diagnostics;
        assert!(diagnostics.iter().all(|d| d.level == Level::Hint), "{base}{diagnostics:#?}");
    }
}

#[test]
fn cases_state_the_origin_of_their_mistake() {
    let forms = ["Modelled on ", "A common slip: "];
    for Case { name, origin, .. } in programs() {
        assert!(forms.iter().any(|form| origin.starts_with(form)), "{name}: begin with one of {forms:?}");
    }
}

#[test]
fn wrong_programs_include_at_least_45_from_public_reports() {
    let all = programs();
    let cited = all.iter().filter(|w| w.origin.starts_with("Modelled on "));
    assert!(cited.count() >= 45);
}

#[test]
fn messages_fit_in_100_columns() {
    let mut long = String::new();
    for wrong in programs() {
        let compiled = check(&wrong.text);
        for d in counted(&wrong, &compiled) {
            let line = format!("{}: {}", d.code, d.message);
            if line.chars().count() > 100 {
                long += &format!("{} ({}): {line}\n", wrong.name, line.chars().count());
            }
        }
    }
    assert!(long.is_empty(), "longer than 100 columns:\n{long}");
}

#[test]
fn messages_blame_nobody() {
    let words = [" you ", "your", "invalid", "illegal", "please", "sorry", "!", "failed to"];
    for wrong in programs() {
        let compiled = check(&wrong.text);
        for d in counted(&wrong, &compiled) {
            // Ignore text in backticks, which is quoted from the program.
            let prose = d.message.split('`').step_by(2).collect::<String>();
            let prose = format!(" {} ", prose.to_lowercase());
            let bad = words.iter().find(|w| prose.contains(**w));
            assert!(bad.is_none(), "{}: {bad:?} in {}", wrong.name, d.message);
        }
    }
}

#[test]
fn messages_match_the_stored_text() {
    let mut failures = String::new();
    for page in pages_in(FOLDER) {
        let mut changed = vec![];
        for wrong in cases(&page) {
            let compiled = check(&wrong.text);
            let diagnostics = counted(&wrong, &compiled).into_iter();
            let text: String = diagnostics.map(|d| render::whole(&compiled.sources, d)).collect();
            let text = format!("{}\n", text.trim_end());
            if text != wrong.message.text {
                failures += &format!("{} is now\n{text}\n", wrong.message.place);
                changed.push((wrong.message.range, text));
            }
        }
        if updating() {
            page.rewrite(&changed);
        }
    }
    assert!(failures.is_empty() || updating(), "{failures}`{UPDATE}` writes them");
}

#[test]
fn fixes_remove_their_diagnostic() {
    let mut failures = String::new();
    for wrong in programs() {
        let compiled = check(&wrong.text);
        for d in counted(&wrong, &compiled) {
            let Some(fix) = &d.fix else { continue };
            let mut edits = fix.edits.clone();
            edits.sort_by_key(|(span, _)| std::cmp::Reverse(span.lo));
            let mut text = wrong.text.clone();
            for (span, new) in edits {
                text.replace_range(span.range(), &new);
            }
            let after = check(&text);
            let again = after.diagnostics.iter().find(|a| a.code == d.code);
            if let Some(again) = again {
                failures += &format!("{}: {} → {}\n", wrong.name, fix.title, again.message);
            }
        }
    }
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn messages_are_the_same_for_any_line_ending() {
    for wrong in programs() {
        let places = |text: String| {
            let compiled = check(&text);
            let diagnostics = counted(&wrong, &compiled);
            diagnostics.iter().map(|d| place(&compiled, d)).collect::<Vec<_>>()
        };
        for end in ["\r", "\r\n"] {
            let diagnostics = places(wrong.text.replace('\n', end));
            assert_eq!(diagnostics, places(wrong.text.clone()), "{} with {end:?}", wrong.name);
        }
    }
}
