//! Diagnostics as GitHub Actions workflow commands, which annotate the lines of a pull request.

use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::lint::Rule;
use rlhf_lang::source::Sources;

/// Formats `::error file=a.rlhf,line=2,…,title=E010 unknown-name::message`, on one line.
pub fn command(sources: &Sources, d: &Diagnostic) -> String {
    let level = match d.level {
        Level::Error => "error",
        Level::Warning => "warning",
        Level::Hint => "notice",
    };
    let place = d.span().map_or(String::new(), |span| {
        let source = sources.get(span.file);
        let (line, column) = source.line_column(span.lo);
        let (end_line, end_column) = source.line_column(span.hi);
        let file = property(&source.name);
        format!("file={file},line={line},col={column},endLine={end_line},endColumn={end_column},")
    });
    let title = match (d.code.as_str(), Rule::find(&d.code).map(Rule::name)) {
        ("", _) => "rlhf".into(),
        (code, Some(title)) => format!("{code} {title}"),
        (code, None) => code.into(),
    };
    let text = match &d.help {
        Some(help) => format!("{}\n{help}", d.message),
        None => d.message.clone(),
    };
    let (title, text) = (property(&title), message(&text));
    format!("::{level} {place}title={title}::{text}\n")
}

fn message(text: &str) -> String {
    text.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A")
}

fn property(text: &str) -> String {
    message(text).replace(':', "%3A").replace(',', "%2C")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_lang::source::{Source, Span};

    #[test]
    fn what_has_a_meaning_in_a_command_is_escaped() {
        let mut sources = Sources::default();
        let id = sources.add(Source::new("a,b:c.rlhf", "step {\n  x = yy\n}\n"));
        let d = Diagnostic::warning("E010", Span::new(id, 13, 15), "50 % of: a, b");
        assert_eq!(
            command(&sources, &d.help("one\ntwo")),
            "::warning file=a%2Cb%3Ac.rlhf,line=2,col=7,endLine=2,endColumn=9,title=E010 unknown-name\
             ::50 %25 of: a, b%0Aone%0Atwo\n"
        );
        assert_eq!(command(&sources, &Diagnostic::bare("", "no such device")), "::error title=rlhf::no such device\n");
    }
}
