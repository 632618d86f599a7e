//! Human-readable diagnostics, rendered by miette over their source text.

use std::fmt;

use miette::{GraphicalReportHandler, GraphicalTheme, LabeledSpan, Severity, SourceCode, ThemeCharacters, ThemeStyles};
use rlhf_base::secrets;
use rlhf_lang::diag::{Diagnostic, Label, Level, NO_CODE};
use rlhf_lang::source::{FileId, Source, Sources};

use super::excerpt::Excerpt;
use crate::output::escape;

/// Width of miette's gutter, without the line number.
const GUTTER: usize = 6;

/// Renders a diagnostic for standard error as lines of text, the last one empty. It has colours only on a terminal, and never
/// with `NO_COLOR`.
pub fn render(sources: &Sources, diagnostic: &Diagnostic) -> String {
    let terminal = console::Term::stderr();
    let is_plain = std::env::var_os("NO_COLOR").is_some_and(|v| !v.is_empty());
    let size = terminal.size_checked();
    let width = size.map_or(100, |(_, columns)| usize::from(columns).clamp(40, 140));

    let theme = GraphicalTheme {
        characters: ThemeCharacters::unicode(),
        styles: if terminal.is_term() && !is_plain && console::colors_enabled_stderr() {
            ThemeStyles::ansi()
        } else {
            ThemeStyles::none()
        },
    };
    let renderer = GraphicalReportHandler::new_themed(theme)
        .with_width(width)
        .with_links(false)
        // A path or a `name=value` that is wrapped in the middle cannot be copied.
        .with_word_separator(textwrap::WordSeparator::AsciiSpace)
        .with_word_splitter(textwrap::WordSplitter::NoHyphenation)
        .with_break_words(false);

    // A command that is wrapped cannot be pasted, so one that ends the help bypasses the renderer.
    let mut diagnostic = diagnostic.clone();
    let command = diagnostic.help.as_mut().and_then(take_final_command);
    let command = command.map_or(String::new(), |command| format!("          {}\n", escape(&command)));

    let mut text = String::new();
    match renderer.render_report(&mut text, &MietteDiagnostic::new(sources, &diagnostic, width)) {
        Ok(()) => text + &command,
        Err(_) => format!("{}: {}\n", super::level(diagnostic.level), escape(&diagnostic.message)),
    }
}

/// Removes the last line of a help if it is an `rlhf` command in backticks, and returns the command.
fn take_final_command(help: &mut String) -> Option<String> {
    let (advice, arguments) = help.strip_suffix('`')?.rsplit_once("\n`rlhf ")?;
    let command = format!("rlhf {arguments}");
    help.truncate(advice.len());
    Some(command)
}

/// A diagnostic in miette's form: one source text with its labels. Labels in other texts follow as related diagnostics.
#[derive(Debug)]
struct MietteDiagnostic {
    message: String,
    code: Option<String>,
    severity: Severity,
    help: Option<String>,
    source: Option<Excerpt>,
    labels: Vec<LabeledSpan>,
    elsewhere: Vec<MietteDiagnostic>,
}

impl MietteDiagnostic {
    fn new(sources: &Sources, diagnostic: &Diagnostic, width: usize) -> Self {
        let severity = match diagnostic.level {
            Level::Error => Severity::Error,
            Level::Warning => Severity::Warning,
            Level::Hint => Severity::Advice,
        };

        let primary_file = diagnostic.span().map(|span| span.file);
        let mut elsewhere: Vec<FileId> = diagnostic.labels.iter().map(|label| label.span.file).collect();
        elsewhere.sort();
        elsewhere.dedup();
        elsewhere.retain(|file| Some(*file) != primary_file);

        let help = diagnostic.help.as_ref().or(diagnostic.fix.as_ref().map(|fix| &fix.title));
        let excerpt = primary_file.map(|file| labeled_excerpt(sources, file, &diagnostic.labels, width));
        let (source, labels) = excerpt.unzip();
        let related = |file: FileId| {
            let mut other = Diagnostic::bare(NO_CODE, format!("related location: {}", sources.get(file).name));
            other.level = Level::Hint;
            other.labels = diagnostic.labels.clone();
            other.labels.retain(|label| label.span.file == file);
            MietteDiagnostic::new(sources, &other, width)
        };

        MietteDiagnostic {
            message: escape(&diagnostic.message).into(),
            code: Some(diagnostic.code.clone()).filter(|c| !c.is_empty()),
            severity,
            help: help.map(|help| escape(help).into()),
            source,
            labels: labels.unwrap_or_default(),
            elsewhere: elsewhere.into_iter().map(related).collect(),
        }
    }
}

/// Returns the excerpt of one file with its labeled spans.
fn labeled_excerpt(sources: &Sources, file: FileId, labels: &[Label], width: usize) -> (Excerpt, Vec<LabeledSpan>) {
    let source = sources.get(file);
    let source = &Source::new(&source.name, secrets::blank(&source.text));
    let length = source.text.len();
    let file_labels = labels.iter().filter(|label| label.span.file == file && length > 0);
    let file_labels: Vec<&Label> = file_labels.collect();

    let boundary = |at: u32| {
        // A span past the end would make miette drop the whole snippet.
        let at = (at as usize).min(length);
        (0..=at).rev().find(|i| source.text.is_char_boundary(*i))
    };
    let marks: Vec<_> = file_labels
        .iter()
        .map(|label| {
            let lo = boundary(label.span.lo).unwrap_or(0);
            lo..boundary(label.span.hi).unwrap_or(lo).max(lo)
        })
        .collect();

    let line_number_width = source.text.lines().count().to_string().len();
    let (excerpt, marks) = Excerpt::new(source, &marks, width.saturating_sub(GUTTER + line_number_width));
    let spans = file_labels.iter().zip(marks).enumerate();
    let spans = spans.map(|(i, (label, mark))| {
        let caption = Some(escape(&label.text).into()).filter(|t: &String| !t.is_empty());
        match i {
            0 => LabeledSpan::new_primary_with_span(caption, mark),
            _ => LabeledSpan::new_with_span(caption, mark),
        }
    });
    let spans = spans.collect();
    (excerpt, spans)
}

impl fmt::Display for MietteDiagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for MietteDiagnostic {}

impl miette::Diagnostic for MietteDiagnostic {
    fn code<'a>(&'a self) -> Option<Box<dyn fmt::Display + 'a>> {
        self.code.as_ref().map(|c| Box::new(c) as Box<_>)
    }

    fn severity(&self) -> Option<Severity> {
        Some(self.severity)
    }

    fn help<'a>(&'a self) -> Option<Box<dyn fmt::Display + 'a>> {
        self.help.as_ref().map(|h| Box::new(h) as Box<_>)
    }

    fn source_code(&self) -> Option<&dyn SourceCode> {
        self.source.as_ref().map(|s| s as &dyn SourceCode)
    }

    fn labels(&self) -> Option<Box<dyn Iterator<Item = LabeledSpan> + '_>> {
        Some(Box::new(self.labels.iter().cloned()))
    }

    fn related<'a>(&'a self) -> Option<Box<dyn Iterator<Item = &'a dyn miette::Diagnostic> + 'a>> {
        let elsewhere = self.elsewhere.iter();
        Some(Box::new(elsewhere.map(|diagnostic| diagnostic as &dyn miette::Diagnostic)))
    }
}
