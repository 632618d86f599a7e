//! The reference of built-in names: a signature, a paragraph and an example for each.
//!
//! The text is Markdown beside this file, one section per name: an indented block with the signature, the paragraph, an
//! indented block with an example. An editor shows it on hover, the command line prints it, and the labels that a call
//! takes are read from the signature.

use std::sync::OnceLock;

use crate::graph::DataFormat;

/// Chapters in the order of a reference manual.
const CHAPTERS: &[(Chapter, &str)] = &[
    (Chapter::Item, include_str!("items.md")),
    (Chapter::Statement, include_str!("statements.md")),
    (Chapter::Verb, include_str!("verbs.md")),
    (Chapter::Operator, include_str!("reductions.md")),
    (Chapter::Operator, include_str!("elementwise.md")),
    (Chapter::Operator, include_str!("sequences.md")),
    (Chapter::Operator, include_str!("selection.md")),
    (Chapter::Operator, include_str!("text.md")),
    (Chapter::Model, include_str!("models.md")),
    (Chapter::Source, DataFormat::REFERENCE),
    (Chapter::Source, include_str!("sources.md")),
    (Chapter::Type, include_str!("types.md")),
    (Chapter::Task, include_str!("tasks.md")),
];

/// The category of a built-in name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Chapter {
    /// `param`, `data`, …: begins an item.
    Item,
    /// `train`, `minimize`, …: begins a statement or is a word of an expression.
    Statement,
    /// `generate`, `logp`, …, and the members of their results.
    Verb,
    /// `mean`, `exp`, …: a call in an expression.
    Operator,
    /// `causal`, `frozen`, …: a kind of model, and its optimizer.
    Model,
    /// `jsonl`, `python`, …: a source of data or of rewards.
    Source,
    /// `float`, `axis`, …
    Type,
    /// `prompt`, `sampling`, `with_kl`, …: a name that tasks and settings give a meaning.
    Task,
}

/// One name of the language.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The name; a member begins with a dot.
    pub name: &'static str,
    /// The category.
    pub chapter: Chapter,
    /// The syntax, one form per line.
    pub signature: String,
    /// The description, as Markdown.
    pub doc: &'static str,
    /// A usage example; may be empty.
    pub example: String,
}

/// A parameter of a built-in call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Argument<'e> {
    /// The label.
    pub label: &'e str,
    /// The type and default, as written in the signature.
    pub rest: &'e str,
    /// Whether the argument may be omitted.
    pub optional: bool,
}

/// All entries of the reference.
pub fn entries() -> &'static [Entry] {
    static ENTRIES: OnceLock<Vec<Entry>> = OnceLock::new();
    ENTRIES.get_or_init(|| {
        let chapters = CHAPTERS.iter();
        chapters.flat_map(|(chapter, text)| sections(*chapter, text)).collect()
    })
}

/// The entry of a name, preferring a call to a keyword: `log` is the logarithm.
pub fn builtin(name: &str) -> Option<&'static Entry> {
    let calls = [Chapter::Operator, Chapter::Verb];
    let call = entries().iter().find(|entry| entry.name == name && calls.contains(&entry.chapter));
    call.or_else(|| entries().iter().find(|entry| entry.name == name))
}

/// The entry of a name in one chapter: `log` is also a statement.
pub fn within(name: &str, chapter: Chapter) -> Option<&'static Entry> {
    entries().iter().find(|entry| entry.name == name && entry.chapter == chapter)
}

impl Entry {
    /// The parameters of a call, from the signature's first line.
    pub fn arguments(&self) -> Vec<Argument<'_>> {
        let line = self.signature.lines().next().unwrap_or_default();
        let Some(inner) = line.split_once('(').map(|(_, rest)| rest) else {
            return vec![];
        };

        let mut arguments = vec![];
        let mut depth = 0usize;
        let mut from = 0;
        for (i, c) in inner.char_indices() {
            match c {
                '(' | '[' => depth += 1,
                ')' | ']' if depth > 0 => depth -= 1,
                ',' | ')' if depth == 0 => {
                    arguments.extend(argument(&inner[from..i]));
                    from = i + 1;
                    if c == ')' {
                        break;
                    }
                }
                _ => {}
            }
        }
        arguments
    }
}

fn argument(text: &str) -> Option<Argument<'_>> {
    let (label, rest) = text.trim().split_once(':')?;
    let (label, optional) = match label.strip_suffix('?') {
        Some(label) => (label, true),
        None => (label, rest.contains(" = ")),
    };
    Some(Argument { label, rest: rest.trim(), optional })
}

fn sections(chapter: Chapter, text: &'static str) -> impl Iterator<Item = Entry> {
    let sections = text.split("\n## ").skip(1);
    sections.filter_map(move |section| {
        let (name, body) = section.split_once('\n')?;
        // The paragraph lies between the two indented blocks.
        let (signature, rest) = body.trim_start_matches('\n').split_once("\n\n")?;
        let (doc, example) = rest.split_once("\n\n    ").unwrap_or((rest, ""));
        Some(Entry {
            name: name.trim(),
            chapter,
            signature: outdent(signature),
            doc: doc.trim(),
            example: outdent(example),
        })
    })
}

fn outdent(block: &str) -> String {
    let lines = block.trim_end().lines();
    let lines: Vec<&str> = lines.map(|l| l.strip_prefix("    ").unwrap_or(l)).collect();
    lines.join("\n")
}
