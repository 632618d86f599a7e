//! Every program of the manual gives exactly the diagnostics that it declares, on the declared lines.

use std::collections::BTreeMap;

use super::block::{Checked, Program};
use super::diff::apply;
use super::{assert_none, pages_with_examples, updating};
use crate::markdown::{Block, Page};

/// The context that a page's earlier blocks have given.
#[derive(Default)]
struct Reader {
    /// Files that later blocks of the page import.
    files: BTreeMap<String, String>,
    /// Programs that later blocks of the page change.
    named: BTreeMap<String, String>,
    wrong: Vec<String>,
    rewritten: Vec<(std::ops::Range<usize>, String)>,
}

#[test]
fn manual_programs_give_their_declared_diagnostics() {
    let mut wrong = vec![];
    for page in pages_with_examples() {
        let mut reader = Reader::default();
        reader.read(&page);
        if !reader.rewritten.is_empty() {
            page.rewrite(&reader.rewritten);
        }
        wrong.extend(reader.wrong);
    }
    assert_none("blocks of the manual", &wrong);
}

#[test]
fn manual_blocks_have_known_info_strings() {
    let mut wrong = vec![];
    for page in pages_with_examples() {
        for block in page.blocks() {
            let known = match block.language() {
                "rlhf" => block.info[1..].iter().all(|w| {
                    matches!(w.as_str(), "fragment" | "expr" | "shows")
                        || w.starts_with("file=")
                        || w.starts_with("name=")
                }),
                "diff" => block.option("from").is_some(),
                "text" | "sh" | "json" | "yaml" | "python" | "csv" | "toml" | "rust" => block.info.len() == 1,
                _ => false,
            };
            if !known {
                wrong.push(format!("{}: ```{}", block.place, block.info.join(" ")));
            }
        }
    }
    assert_none("fences that say nothing the runner knows", &wrong);
}

impl Reader {
    fn read(&mut self, page: &Page) {
        let blocks = page.blocks();
        for (i, block) in blocks.iter().enumerate() {
            let text = match block.language() {
                "rlhf" if !block.is("expr") => block.text.clone(),
                "diff" => match self.apply_diff(block) {
                    Ok(text) => text,
                    Err(why) => {
                        self.wrong.push(format!("{}: {why}", block.place));
                        continue;
                    }
                },
                _ => continue,
            };

            let program = Program::new(&text, block.is("fragment"));
            if let Some(file) = block.option("file") {
                self.files.insert(file.into(), program.text.clone());
            }
            if let Some(name) = block.option("name").or(block.option("as")) {
                self.named.insert(name.into(), text.clone());
            }

            let name = block.option("file").unwrap_or("mine.rlhf");
            let checked = program.check(name, &self.files);
            self.check_diagnostics(block, &program, &checked);
            self.check_format(block, &program);
            self.check_wording(block, &checked);
            if block.is("shows") {
                self.check_shown_output(block, &program, &checked, blocks.get(i + 1));
            }
        }
    }

    /// Applies a `diff` block to the program that its `from=` names.
    fn apply_diff(&self, block: &Block) -> Result<String, String> {
        let from = block.option("from").unwrap_or_default();
        let shipped = rlhf_shipped::algorithms().iter().find(|(n, _)| *n == from);
        let base = match (self.named.get(from), shipped) {
            (Some(text), _) => text.as_str(),
            (None, Some((_, text))) => text,
            (None, None) => return Err(format!("no program `{from}`")),
        };
        apply(base, &block.text)
    }

    fn check_diagnostics(&mut self, block: &Block, program: &Program, checked: &Checked) {
        let reported = checked.reported(program);
        let mut actual: Vec<_> = reported.iter().map(|(f, _)| f.clone()).collect();
        actual.sort();
        if actual == program.expected {
            return;
        }
        let messages: String = reported.iter().map(|(_, d)| checked.concise(d)).collect();
        let expected = &program.expected;
        self.wrong.push(format!("{}: expected {expected:?}, found\n{messages}", block.place));
    }

    /// Whole programs without errors are written as `rlhf fmt` writes them.
    fn check_format(&mut self, block: &Block, program: &Program) {
        let broken = program.expected.iter().any(|(_, level, _)| *level == "error");
        if broken || block.is("fragment") || block.language() == "diff" {
            return;
        }
        let formatted = rlhf_lang::fmt::format(&program.text).text;
        if formatted != program.text {
            self.wrong.push(format!("{}: `rlhf fmt` writes it as\n{formatted}", block.place));
        }
    }

    /// Messages fit a line, and speak of the program rather than of its reader.
    fn check_wording(&mut self, block: &Block, checked: &Checked) {
        for d in &checked.compiled.diagnostics {
            let is_long = d.message.chars().count() > 100;
            let text = format!("{} {}", d.message, d.help.as_deref().unwrap_or_default());
            let mut words = text.split(|c: char| !c.is_alphabetic());
            let addresses_reader = words.any(|w| matches!(w.to_lowercase().as_str(), "you" | "your" | "please"));
            if is_long || addresses_reader || text.contains('!') && !text.contains("!=") {
                self.wrong.push(format!("{}: {}", block.place, d.message));
            }
        }
    }

    /// Checks that the `text` block after a program shows its messages, or updates that block.
    fn check_shown_output(&mut self, block: &Block, program: &Program, checked: &Checked, next: Option<&Block>) {
        let Some(next) = next.filter(|b| b.language() == "text") else {
            self.wrong.push(format!("{}: no `text` block follows", block.place));
            return;
        };
        let reported = checked.reported(program);
        let messages: String = reported.iter().map(|(_, d)| checked.concise(d)).collect();
        if messages == next.text {
            return;
        }
        if updating() {
            self.rewritten.push((next.range.clone(), messages))
        } else {
            self.wrong.push(format!("{}: shows\n{}instead of\n{messages}", next.place, next.text))
        }
    }
}
