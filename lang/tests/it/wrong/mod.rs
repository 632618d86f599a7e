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

struct Wrong {
    name: String,
    origin: String,
    base: String,
    text: String,
    codes: Vec<String>,
    message: Block,
}

fn programs() -> Vec<Wrong> {
    pages_in(FOLDER).iter().flat_map(cases).collect()
}

fn cases(page: &Page) -> Vec<Wrong> {
    let mut blocks = page.blocks().into_iter();
    let case = |section: &str| {
        let mut lines = section.lines().filter(|line| !line.is_empty());
        let name = lines.next().unwrap_or_default();
        let mut block = |language: &str| {
            let block = blocks.next().filter(|block| block.language() == language);
            block.unwrap_or_else(|| panic!("{}: {name} needs a `{language}` block", page.path))
        };
        let (change, message) = (block("diff"), block("text"));
        let option = |key| change.option(key).unwrap_or_else(|| panic!("{}: no `{key}=`", change.place));
        let base = read(&format!("{FOLDER}/base/{}.rlhf", option("base")));
        Wrong {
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
fn counted<'c>(wrong: &Wrong, compiled: &'c Compiled) -> Vec<&'c Diagnostic> {
    let asked = |d: &Diagnostic| wrong.codes.contains(&d.code);
    let all = compiled.diagnostics.iter();
    all.filter(|d| d.level != Level::Hint || asked(d)).collect()
}

#[test]
fn every_mistake_has_its_message_and_no_other() {
    let mut told = String::new();
    for wrong in programs() {
        let compiled = check(&wrong.text);
        let found = counted(&wrong, &compiled);
        if !found.iter().map(|d| &d.code).eq(&wrong.codes) {
            told += &format!("\n{}: expected {:?}\n", wrong.name, wrong.codes);
            for d in found {
                told += &render::concise(&compiled.sources, d);
            }
        }
    }
    assert!(told.is_empty(), "{told}");
}

#[test]
fn every_base_is_right() {
    let bases: BTreeSet<String> = programs().into_iter().map(|wrong| wrong.base).collect();
    for base in bases {
        let found = check(&base).diagnostics;
        assert!(found.iter().all(|d| d.level == Level::Hint), "{base}{found:#?}");
    }
}

#[test]
fn every_case_says_where_its_mistake_comes_from() {
    let forms = ["Modelled on ", "A common slip: "];
    for Wrong { name, origin, .. } in programs() {
        assert!(forms.iter().any(|form| origin.starts_with(form)), "{name}: begin with one of {forms:?}");
    }
}

#[test]
fn at_least_forty_five_are_modelled_on_public_reports() {
    let all = programs();
    let cited = all.iter().filter(|w| w.origin.starts_with("Modelled on "));
    assert!(cited.count() >= 45);
}

#[test]
fn every_message_fits_a_line() {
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
            // What is quoted from the program is the program's.
            let said = d.message.split('`').step_by(2).collect::<String>();
            let said = format!(" {} ", said.to_lowercase());
            let bad = words.iter().find(|w| said.contains(**w));
            assert!(bad.is_none(), "{}: {bad:?} in {}", wrong.name, d.message);
        }
    }
}

#[test]
fn messages_read_as_kept() {
    let mut told = String::new();
    for page in pages_in(FOLDER) {
        let mut changed = vec![];
        for wrong in cases(&page) {
            let compiled = check(&wrong.text);
            let found = counted(&wrong, &compiled).into_iter();
            let text: String = found.map(|d| render::whole(&compiled.sources, d)).collect();
            let text = format!("{}\n", text.trim_end());
            if text != wrong.message.text {
                told += &format!("{} is now\n{text}\n", wrong.message.place);
                changed.push((wrong.message.range, text));
            }
        }
        if updating() {
            page.rewrite(&changed);
        }
    }
    assert!(told.is_empty() || updating(), "{told}`{UPDATE}` writes them");
}

#[test]
fn a_fix_leaves_a_program_without_its_message() {
    let mut told = String::new();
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
                told += &format!("{}: {} → {}\n", wrong.name, fix.title, again.message);
            }
        }
    }
    assert!(told.is_empty(), "{told}");
}

#[test]
fn any_line_end_gives_the_same_messages() {
    for wrong in programs() {
        let places = |text: String| {
            let compiled = check(&text);
            let found = counted(&wrong, &compiled);
            found.iter().map(|d| place(&compiled, d)).collect::<Vec<_>>()
        };
        for end in ["\r", "\r\n"] {
            let found = places(wrong.text.replace('\n', end));
            assert_eq!(found, places(wrong.text.clone()), "{} with {end:?}", wrong.name);
        }
    }
}
