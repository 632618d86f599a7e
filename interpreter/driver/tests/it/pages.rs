//! The examples on the pages of diagnostics that need files: data, tokenizers, checkpoints.

use rlhf_driver::{CheckOptions, Program, Trust};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::lint::{RULES, Rule};
use rlhf_lang::source::Sources;
use rlhf_test_support::folder::Folder;

/// Codes beside those of data that need a checkpoint's files or a plan's placement.
const OTHER_CODES: [&str; 11] =
    ["M119", "M120", "P202", "P203", "P204", "P208", "P209", "P211", "P213", "P218", "P220"];

fn check(folder: &Folder, program: &str) -> (Sources, Vec<Diagnostic>) {
    let program = Program::from_text("p.rlhf", program, folder.path());
    let report = rlhf_driver::check(&program, &CheckOptions { trust: Trust::All, ..CheckOptions::default() })
        .expect("valid options");
    let mut diagnostics = report.diagnostics;
    // Whether a comment has an effect is only known with the data.
    diagnostics.retain(|diagnostic| diagnostic.code != "L008");
    (report.sources, diagnostics)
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
fn check_example(example: &[Block]) -> (Sources, Vec<Diagnostic>) {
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
fn diagnostic_pages_have_a_failing_and_a_passing_example() {
    let codes: Vec<&str> =
        RULES.iter().map(|rule| rule.code).filter(|c| c.starts_with('D') || OTHER_CODES.contains(c)).collect();
    assert!(codes.len() > OTHER_CODES.len());

    let mut mismatches = vec![];
    for code in codes {
        let page = Rule::find(code).expect("a listed code has a page").page;
        assert!(page.starts_with(&format!("# {code}: ")), "{code}");
        let messages = |diagnostics: &[Diagnostic]| -> Vec<String> {
            diagnostics.iter().map(|diagnostic| format!("{}: {}", diagnostic.code, diagnostic.message)).collect()
        };

        let (_, diagnostics) = check_example(&blocks(page, "Fails"));
        // The example must give exactly one diagnostic, with a span and a help line.
        match &diagnostics[..] {
            [diagnostic] if diagnostic.code == code && diagnostic.help.is_some() && diagnostic.span().is_some() => {}
            _ => mismatches.push((code, messages(&diagnostics))),
        }

        let (_, diagnostics) = check_example(&blocks(page, "Passes"));
        if !diagnostics.is_empty() {
            mismatches.push((code, messages(&diagnostics)));
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

#[test]
fn diagnostic_messages_are_short_and_specific() {
    let messages: Vec<String> = RULES
        .iter()
        .map(|rule| rule.code)
        .filter(|c| c.starts_with('D') || OTHER_CODES.contains(c))
        .map(|code| {
            let page = Rule::find(code).expect("a listed code has a page").page;
            let (sources, diagnostics) = check_example(&blocks(page, "Fails"));
            let diagnostic = &diagnostics[0];
            assert!(diagnostic.message.chars().count() <= 100, "{}", diagnostic.message);
            let help = diagnostic.help.clone().unwrap_or_default();
            let span = diagnostic.span().expect("a place");
            let at = sources.get(span.file).slice(span);
            format!("{:?} {code}: {}\n  at: {at}\n  {help}\n", diagnostic.level, diagnostic.message)
        })
        .collect();
    insta::assert_snapshot!(messages.join("\n"));
}
