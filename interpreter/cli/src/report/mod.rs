//! Output formats of diagnostics: human-readable, concise, JSON, or GitHub workflow commands.

mod excerpt;
mod github;
mod human;
mod json;
pub mod preview;

use clap::ValueEnum;
use rlhf_base::secrets;
use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::source::Sources;

pub use json::{event, objects};

use crate::output;

/// Output format of diagnostics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Annotated source code, on standard error
    Human,
    /// One JSON object per line, on standard output
    Json,
    /// One `file:line:column: error[E010]: message` per line, on standard output
    Concise,
    /// GitHub Actions annotations, on standard output
    Github,
}

/// Prints diagnostics in the order given.
pub fn print(format: Format, sources: &Sources, diagnostics: &[Diagnostic]) {
    for mut diagnostic in diagnostics.iter().cloned() {
        secrets::mask_diagnostic(&mut diagnostic);
        let diagnostic = &diagnostic;
        match format {
            Format::Human => output::styled(&human::render(sources, diagnostic)),
            Format::Json => output::object(&json::object(sources, diagnostic)),
            Format::Concise => output::out(&concise(sources, diagnostic)),
            Format::Github => output::out(&github::command(sources, diagnostic)),
        }
    }
}

/// Prints a diagnostic without source text to standard error.
pub fn bare(diagnostic: Diagnostic) {
    print(Format::Human, &Sources::default(), &[diagnostic]);
}

/// Returns the name of a level.
pub fn level(level: Level) -> &'static str {
    match level {
        Level::Hint => "hint",
        Level::Warning => "warning",
        Level::Error => "error",
    }
}

/// Formats a diagnostic on one line, with its location.
pub fn concise(sources: &Sources, diagnostic: &Diagnostic) -> String {
    let location = match diagnostic.span() {
        Some(span) => {
            let source = sources.get(span.file);
            let (line, column) = source.line_column(span.lo);
            format!("{}:{line}:{column}: ", source.name)
        }
        None => String::new(),
    };
    let code = match diagnostic.code.as_str() {
        "" => String::new(),
        code => format!("[{code}]"),
    };

    // Newlines in a message or a path are replaced, so that line-based tools get one line.
    let line = format!("{location}{}{code}: {}", level(diagnostic.level), diagnostic.message);
    format!("{}\n", line.replace(['\n', '\r'], " "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_lang::source::{Source, Span};

    #[test]
    fn concise_format_is_one_line_with_location_level_and_code() {
        let mut sources = Sources::default();
        let id = sources.add(Source::new("a.rlhf", "step {\n  x = yy\n}\n"));
        let diagnostic = Diagnostic::error("E010", Span::new(id, 13, 15), "no `yy` in this step");
        assert_eq!(concise(&sources, &diagnostic), "a.rlhf:2:7: error[E010]: no `yy` in this step\n");
        let bare = Diagnostic::bare("", "no such device");
        assert_eq!(concise(&sources, &bare), "error: no such device\n");
    }
}
