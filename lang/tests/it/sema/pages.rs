//! Every page's examples do what the page says.

use std::path::Path;

use rlhf_lang::diag::Level;
use rlhf_lang::lint::{RULES, Rule};

use super::{check, messages, program};

/// A block, with the overrides that its first line names.
type Example<'p> = (&'p str, Vec<(&'p str, &'p str)>);

/// The blocks under a heading, up to the next one.
fn examples<'p>(page: &'p str, heading: &str) -> Vec<Example<'p>> {
    let title = format!("## {heading}\n");
    let from = page.find(&title).expect("a page has both examples") + title.len();
    let section = page[from..].split("\n## ").next().unwrap_or_default();
    let blocks = section.split("```rlhf\n").skip(1);
    let parsed: Vec<_> = blocks.filter_map(|b| b.split("```").next()).map(example).collect();
    assert!(!parsed.is_empty(), "an example is a block of rlhf: {page}");
    parsed
}

fn example(block: &str) -> Example<'_> {
    let with = block
        .lines()
        .next()
        .and_then(|l| l.strip_prefix("// with: "))
        .map(|l| l.split(' ').filter_map(|pair| pair.split_once('=')).collect());
    (block, with.unwrap_or_default())
}

#[test]
fn failing_examples_report_their_code() {
    let mut failures = String::new();
    for &Rule { code, page, .. } in RULES.iter().filter(|rule| rule.is_static()) {
        for (block, overrides) in examples(page, "Fails") {
            let compiled = check(&program(block), &overrides);
            let fires = compiled.diagnostics.iter().any(|d| d.code == code);
            let mut others = compiled
                .diagnostics
                .iter()
                .filter(|d| d.level != Level::Hint && d.code.starts_with(['E', 'M', 'P', 'D']));
            if !fires || (!code.starts_with('L') && others.any(|d| d.code != code)) {
                failures += &format!("{code}\n{}\n", messages(&compiled));
            }
        }
    }
    assert!(failures.is_empty(), "failing examples that say something else:\n{failures}");
}

#[test]
fn passing_examples_have_no_diagnostics() {
    let mut failures = String::new();
    for &Rule { code, page, .. } in RULES.iter().filter(|rule| rule.is_static()) {
        for (block, overrides) in examples(page, "Passes") {
            let compiled = check(&program(block), &overrides);
            let diagnostics: Vec<_> = compiled
                .diagnostics
                .iter()
                // Bindings and params of a fragment need not be used, except where that is the subject.
                .filter(|d| d.level != Level::Hint || d.code == code)
                .filter(|d| {
                    code.starts_with('L') && d.code == code || !matches!(d.code.as_str(), "L001" | "L002" | "L003")
                })
                .collect();
            if !diagnostics.is_empty() {
                failures += &format!("{code}\n{}\n", messages(&compiled));
            }
        }
    }
    assert!(failures.is_empty(), "passing examples that say something:\n{failures}");
}

#[test]
fn rule_table_matches_the_rule_files() {
    assert!(RULES.is_sorted_by(|a, b| a.code < b.code), "codes are in order");
    for rule in RULES {
        assert!(rule.page.starts_with(&format!("# {}: ", rule.code)), "{}", rule.file);
        let name = rule.name().replace('-', "_");
        assert_eq!(rule.file, format!("{}_{name}.md", rule.code.to_lowercase()));
    }

    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/lint");
    for entry in std::fs::read_dir(folder).expect("the rules are there") {
        let file = entry.expect("an entry").file_name().display().to_string();
        let is_listed = RULES.iter().any(|r| r.file == file.replace(".rs", ".md"));
        assert!(
            is_listed || !file.as_bytes()[1].is_ascii_digit(),
            "{file} needs a line in `rules!` of lang/src/lint/mod.rs"
        );
    }
}

#[test]
fn allow_of_a_later_stage_code_is_not_reported_as_useless() {
    for (code, is_useless) in [("P216", false), ("D303", false), ("M118", false), ("M109", true), ("D999", true)] {
        let compiled = check(&program(&format!("// allow({code}): known\nlog spread: std(r)\n")), &[]);
        assert_eq!(compiled.diagnostics.iter().any(|d| d.code == "L008"), is_useless, "{code}");
    }
}
