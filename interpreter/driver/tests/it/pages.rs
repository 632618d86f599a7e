//! The examples on the pages of diagnostics that need files: data, tokenizers, checkpoints.

use rlhf_driver::{CheckOptions, Program};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::lint::{RULES, Rule};
use rlhf_lang::source::Sources;
use rlhf_test_support::folder::Folder;

/// Codes beside those of data that need a checkpoint's files or a plan's placement.
const ELSEWHERE: [&str; 11] = ["M119", "M120", "P202", "P203", "P204", "P208", "P209", "P211", "P213", "P218", "P220"];

fn check(folder: &Folder, program: &str) -> (Sources, Vec<Diagnostic>) {
    let program = Program::from_text("p.rlhf", program, folder.path());
    let report = rlhf_driver::check(&program, &CheckOptions::default()).expect("valid options");
    let (sources, mut found) = (report.sources, report.diagnostics);
    // Whether a comment has an effect is only known with the data.
    found.retain(|d| d.code != "L008");
    (sources, found)
}

/// A fenced block: the words after the fence, and its text.
type Block = (String, String);

/// The blocks of a section of a page.
fn blocks(page: &str, section: &str) -> Vec<Block> {
    let heading = format!("\n## {section}\n");
    let Some((_, rest)) = page.split_once(&heading) else {
        return vec![];
    };
    let rest = rest.split("\n## ").next().unwrap_or_default();
    let parts: Vec<&str> = rest.split("```").collect();
    let fenced = parts.iter().skip(1).step_by(2);
    fenced
        .map(|block| {
            let (info, text) = block.split_once('\n').expect("a fence ends its line");
            (info.to_string(), text.to_string())
        })
        .collect()
}

/// Diagnostics of an example: named files and one program.
fn said(example: &[Block]) -> (Sources, Vec<Diagnostic>) {
    let folder = Folder::new();
    let mut program = None;
    for (info, text) in example {
        match info.split_once(' ') {
            Some((_, name)) => {
                folder.write(name, text);
            }
            None => program = Some(text),
        }
    }
    check(&folder, program.expect("an example has a program"))
}

#[test]
fn every_page_about_files_has_an_example_that_fails_and_one_that_passes() {
    let codes: Vec<&str> =
        RULES.iter().map(|rule| rule.code).filter(|c| c.starts_with('D') || ELSEWHERE.contains(c)).collect();
    assert!(codes.len() > ELSEWHERE.len());
    let mut wrong = vec![];
    for code in codes {
        let page = Rule::find(code).expect("a listed code has a page").page;
        assert!(page.starts_with(&format!("# {code}: ")), "{code}");
        let words = |found: &[Diagnostic]| -> Vec<String> {
            let all = found.iter();
            all.map(|d| format!("{}: {}", d.code, d.message)).collect()
        };
        let (_, found) = said(&blocks(page, "Fails"));
        // One cause, one message, which points at something and offers something to do.
        match &found[..] {
            [d] if d.code == code && d.help.is_some() && d.span().is_some() => {}
            _ => wrong.push((code, words(&found))),
        }
        let (_, found) = said(&blocks(page, "Passes"));
        if !found.is_empty() {
            wrong.push((code, words(&found)));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn first_lines_are_short_and_name_what_was_found() {
    let messages: Vec<String> = RULES
        .iter()
        .map(|rule| rule.code)
        .filter(|c| c.starts_with('D') || ELSEWHERE.contains(c))
        .map(|code| {
            let page = Rule::find(code).expect("a listed code has a page").page;
            let (sources, found) = said(&blocks(page, "Fails"));
            let d = &found[0];
            assert!(d.message.chars().count() <= 100, "{}", d.message);
            let help = d.help.clone().unwrap_or_default();
            let span = d.span().expect("a place");
            let at = sources.get(span.file).slice(span);
            format!("{:?} {code}: {}\n  at: {at}\n  {help}\n", d.level, d.message)
        })
        .collect();
    insta::assert_snapshot!(messages.join("\n"));
}
