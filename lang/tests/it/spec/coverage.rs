//! The manual names every code, every built-in name, every function of the standard library and no
//! command or flag that does not exist.

use std::collections::BTreeSet;

use rlhf_lang::ide::one_line;
use rlhf_lang::lint::RULES;
use rlhf_lang::reference::{Chapter, entries};
use rlhf_lang::syntax::ast::ItemKind;
use rlhf_lang::{source::FileId, syntax::parse};

use super::{UPDATE, assert_none, read, root, updating};
use crate::markdown::{Page, pages, pages_in};

/// Asserts that the section between `<!-- name -->` and `<!-- end -->` of a page is `text`, or updates it.
fn assert_generated(name: &str, text: &str) {
    let mark = format!("<!-- {name} -->\n");
    for page in pages() {
        let Some(from) = page.text.find(&mark).map(|at| at + mark.len()) else {
            continue;
        };
        let length = page.text[from..].find("<!-- end -->");
        let range = from..from + length.expect("a generated section has an end mark");
        if page.text[range.clone()] == *text {
            return;
        }
        assert!(updating(), "{}: `{name}` has changed; `{UPDATE}` writes it", page.name);
        page.rewrite(&[(range, text.to_string())]);
        return;
    }
    panic!("no page has `{mark}`");
}

#[test]
fn code_table_matches_the_rule_pages() {
    let mut table = String::from("\n| code | name | meaning |\n|---|---|---|\n");
    for rule in RULES {
        let code = rule.code;
        let file = rule.file;
        let name = rule.name();
        let mut lines = rule.page.lines().skip(1).filter(|l| !l.is_empty());
        let text = lines.next().unwrap_or_default();
        let first = text.split_inclusive(". ").next().unwrap_or(text).trim_end();
        let first = first.replace('|', "\\|");
        table += &format!("| [{code}](../../lang/src/lint/{file}) | {name} | {first} |\n");
    }
    table.push('\n');
    assert_generated("codes", &table);
}

#[test]
fn library_page_matches_the_doc_comments() {
    let mut text = String::new();
    for module in rlhf_stdlib::modules().iter().copied().chain(["std.prelude"]) {
        let source = rlhf_stdlib::module(module).expect("listed modules exist");
        let (file, _) = parse(FileId(0), source);
        text += &format!("\n## {module}\n\n{}\n", file.doc.trim());
        for item in &file.items {
            let ItemKind::Fn(f) = &item.kind else {
                continue;
            };
            let name = &f.name.text;
            let end = f.result.as_ref().map_or(f.name.span, |r| r.span);
            let head = &source[f.name.span.lo as usize..end.hi as usize];
            let head = one_line(head);
            let doc = item.doc.as_deref().unwrap_or_default();
            let (doc, example) = doc.split_once("Example: ").unwrap_or((doc, ""));
            let (doc, example) = (doc.trim(), example.trim());
            text += &format!("\n### {name}\n\n`fn {head}`\n\n{doc}\n\nExample: {example}\n");
        }
    }
    text.push('\n');
    assert_generated("library", &text);
}

/// Returns the words in fenced blocks and in backticks.
fn code_words(pages: &[Page]) -> BTreeSet<String> {
    let mut words = BTreeSet::new();
    for page in pages {
        for code in page.text.split('`').skip(1).step_by(2) {
            let identifiers = code.split(|c: char| !(c.is_alphanumeric() || c == '_'));
            words.extend(identifiers.map(str::to_string));
        }
    }
    words
}

/// The built-in names of some chapters that no page has in code.
fn unmentioned(chapters: &[Chapter], pages: &[Page]) -> Vec<String> {
    let words = code_words(pages);
    builtin_names(chapters).into_iter().filter(|n| !words.contains(*n)).map(str::to_string).collect()
}

fn builtin_names(chapters: &[Chapter]) -> Vec<&'static str> {
    let calls = entries().iter().filter(|e| chapters.contains(&e.chapter));
    calls.map(|e| e.name.trim_start_matches('.')).collect()
}

#[test]
fn manual_mentions_every_builtin() {
    for (chapters, fewest) in [(&[Chapter::Verb, Chapter::Source][..], 10), (&[Chapter::Operator][..], 50)] {
        let count = builtin_names(chapters).len();
        assert!(count > fewest, "{count} names");
    }

    assert_none("verbs and sources that the manual lacks", &unmentioned(&[Chapter::Verb, Chapter::Source], &pages()));

    // Other pages use words such as `norm` in another sense.
    let functions = unmentioned(&[Chapter::Operator], &pages_in("docs/language"));
    assert_none(
        "built-in functions that the manual lacks; show them in docs/language/values.md or axes.md",
        &functions,
    );
}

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
    let mut named = BTreeSet::new();
    for page in pages() {
        for line in command_lines(&page) {
            // Arguments after `--` are for another command, and `#` starts a comment.
            let is_own = |word: &&str| !["--", "#"].contains(word);
            let words: Vec<&str> = line.split_whitespace().take_while(is_own).collect();
            named.insert(words[1].to_string());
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
    let missing: Vec<String> = commands.difference(&named).cloned().collect();
    assert_none("commands that no page shows", &missing);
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
