//! A block's expected diagnostics, and those that are found.

use std::collections::BTreeMap;

use rlhf_lang::compile::{Compiled, Request, compile};
use rlhf_lang::diag::{Diagnostic, Level};

use super::wrap::wrap;

/// A line of the block, a level and a code; line 0 is a diagnostic that blames no text.
pub type Finding = (usize, &'static str, String);

/// A program of the manual.
pub struct Program {
    /// The block's text without the expectations.
    pub text: String,
    /// `// error: E010` at the ends of its lines.
    pub expected: Vec<Finding>,
    /// `// with: group=1` in its first line.
    overrides: Vec<(String, String)>,
    /// Whether the text is a fragment that `wrap` completes.
    fragment: bool,
}

/// A program and what was found in it.
pub struct Checked {
    /// The result of compiling the whole program.
    pub compiled: Compiled,
    /// The number of lines that `wrap` put before the fragment.
    prefix_lines: usize,
}

const LEVELS: [&str; 3] = ["error", "warning", "hint"];

/// The word for a level.
pub fn level(level: Level) -> &'static str {
    match level {
        Level::Error => LEVELS[0],
        Level::Warning => LEVELS[1],
        Level::Hint => LEVELS[2],
    }
}

/// `error: E010, hint: L020` behind the last `//` of a line, and the line without it.
pub fn expectations(line: &str) -> (&str, Vec<(&'static str, String)>) {
    let Some((code, comment)) = line.rsplit_once("//") else {
        return (line, vec![]);
    };
    let mut expected = vec![];
    for part in comment.split(',') {
        let Some((word, code)) = part.trim().split_once(": ") else {
            return (line, vec![]);
        };
        let Some(level) = LEVELS.iter().find(|l| **l == word) else {
            return (line, vec![]);
        };
        expected.push((*level, code.to_string()));
    }
    (code.trim_end(), expected)
}

impl Program {
    /// Reads a block.
    pub fn new(block: &str, fragment: bool) -> Self {
        let mut program = Program { text: String::new(), expected: vec![], overrides: vec![], fragment };
        for (i, line) in block.lines().enumerate() {
            let (code, expected) = expectations(line);
            let with = code.strip_prefix("// with: ").filter(|_| i == 0);
            let number = if with.is_some() { 0 } else { i + 1 };
            for (level, code) in expected {
                program.expected.push((number, level, code));
            }
            for (name, value) in with.into_iter().flat_map(|w| w.split(' ')).filter_map(|p| p.split_once('=')) {
                program.overrides.push((name.into(), value.into()));
            }
            program.text += code;
            program.text.push('\n');
        }
        program.expected.sort();
        program
    }

    /// Compiles the program as the file `name`. It can import `files`.
    pub fn check(&self, name: &str, files: &BTreeMap<String, String>) -> Checked {
        let (text, prefix_lines) = if self.fragment { wrap(&self.text) } else { (self.text.clone(), 0) };
        let request = Request { name, text: &text, overrides: &self.overrides, load: &|path| files.get(path).cloned() };
        Checked { compiled: compile(&request), prefix_lines }
    }
}

impl Checked {
    /// The diagnostics that a block must declare. Hints, and unused names in a fragment, count only if they are expected.
    pub fn reported(&self, program: &Program) -> Vec<(Finding, &Diagnostic)> {
        let mut reported: Vec<(Finding, &Diagnostic)> = vec![];
        for d in &self.compiled.diagnostics {
            let finding = (self.line(d), level(d.level), d.code.clone());
            let unused = matches!(d.code.as_str(), "L001" | "L002" | "L003");
            let optional = d.level == Level::Hint || (program.fragment && unused);
            if !optional || program.expected.contains(&finding) {
                reported.push((finding, d));
            }
        }
        reported
    }

    fn line(&self, d: &Diagnostic) -> usize {
        let Some(span) = d.span() else {
            return 0;
        };
        let (line, _) = self.compiled.sources.get(span.file).line_column(span.lo);
        line.saturating_sub(self.prefix_lines)
    }

    /// `mine.rlhf:3:9: error[E031]: …`, as `rlhf check --format concise` prints it.
    pub fn concise(&self, d: &Diagnostic) -> String {
        let place = d.span().map_or(String::new(), |span| {
            let source = self.compiled.sources.get(span.file);
            let (_, column) = source.line_column(span.lo);
            format!("{}:{}:{column}: ", source.name, self.line(d))
        });
        format!("{place}{}[{}]: {}\n", level(d.level), d.code, d.message)
    }
}
