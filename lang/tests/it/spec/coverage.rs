//! The manual names no command or flag that does not exist, and the editors' grammar has the built-in names.

use std::collections::BTreeSet;

use rlhf_lang::reference::{Chapter, entries};

use super::{UPDATE, assert_none, read, root, updating};
use crate::markdown::{Page, pages};

/// The commands and flags of the command line, as its source declares them.
fn command_line() -> (BTreeSet<String>, BTreeSet<String>) {
    let source = read("interpreter/cli/src/args.rs");
    let body = source.split_once("pub enum Command {").map(|(_, rest)| rest);
    let body = body.and_then(|b| b.split_once("\n}")).map_or("", |(b, _)| b);
    let variants = body.lines().map(str::trim);
    let variants = variants.filter(|l| l.starts_with(char::is_uppercase));
    let commands = variants.filter_map(|l| l.split(['(', ',', ' ']).next());
    let commands = commands.map(str::to_lowercase).collect();

    let mut flags = BTreeSet::from(["version".to_string(), "help".into()]);
    for field in source.split("#[arg(").skip(1) {
        let (head, rest) = field.split_once(")]").unwrap_or((field, ""));
        let named = head.split_once("long = \"").and_then(|(_, n)| n.split_once('"'));
        let field_name = rest.split_once("pub ").and_then(|(_, n)| n.split_once(':'));
        match (named, field_name) {
            (Some((name, _)), _) => flags.insert(name.to_string()),
            (None, Some((name, _))) if head.contains("long") => flags.insert(name.replace('_', "-")),
            _ => false,
        };
    }
    (commands, flags)
}

/// Lines of `sh` blocks and pieces in backticks that begin with the command.
fn command_lines(page: &Page) -> Vec<String> {
    let mut lines = vec![];
    for block in page.blocks().iter().filter(|b| b.language() == "sh") {
        lines.extend(block.text.lines().map(str::to_string));
    }
    let outside = page.text.lines().filter(|l| !l.starts_with("```"));
    for line in outside {
        lines.extend(line.split('`').skip(1).step_by(2).map(str::to_string));
    }
    lines.retain(|l| l.starts_with("rlhf ") || l.starts_with("./rlhf "));
    lines
}

#[test]
fn manual_commands_and_flags_exist() {
    let (commands, flags) = command_line();
    assert!(commands.contains("check") && flags.contains("format"), "{commands:?} {flags:?}");

    let mut wrong = vec![];
    for page in pages() {
        for line in command_lines(&page) {
            // Arguments after `--` are for another command, and `#` starts a comment.
            let is_own = |word: &&str| !["--", "#"].contains(word);
            let words: Vec<&str> = line.split_whitespace().take_while(is_own).collect();
            let unknown = words[1..].iter().enumerate().find(|(i, w)| match w.strip_prefix("--") {
                Some(flag) => !flags.contains(flag),
                None => *i == 0 && !commands.contains(**w),
            });
            if let Some((_, word)) = unknown {
                wrong.push(format!("{}: `{word}` in `{line}`", page.name));
            }
        }
    }

    assert_none("words that the command line does not know", &wrong);
}

#[test]
fn editor_grammar_lists_the_reference_names() {
    let path = "editors/vscode/syntaxes/rlhf.tmLanguage.json";
    let mut text = read(path);
    for (scope, chapters, others) in [
        ("support.function.verb", &[Chapter::Verb][..], ""),
        ("support.function.builtin", &[Chapter::Operator], ""),
        ("support.class.kind", &[Chapter::Model, Chapter::Source], "|random|cluster|gpus"),
    ] {
        let calls = entries().iter().filter(|e| chapters.contains(&e.chapter) && !e.name.starts_with('.'));
        let names: Vec<&str> = calls.map(|e| e.name).collect();
        let find = |from: usize, mark: &str| from + text[from..].find(mark).expect(scope);
        let start = find(find(0, scope), "(?:") + "(?:".len();
        let end = find(start, ")");
        text.replace_range(start..end, &(names.join("|") + others));
    }
    if text != read(path) {
        assert!(updating(), "{path} is out of date; `{UPDATE}` writes it");
        std::fs::write(root().join(path), text).expect("the grammar can be written");
    }
}
