//! Diagnostics as GitHub Actions workflow commands, which annotate the lines of a pull request.

use rlhf_lang::diag::{Diagnostic, Level};
use rlhf_lang::lint::Rule;
use rlhf_lang::source::Sources;

/// Formats `::error file=a.rlhf,line=2,…,title=E010 unknown-name::message`, on one line.
pub fn command(sources: &Sources, diagnostic: &Diagnostic) -> String {
    let level = match diagnostic.level {
        Level::Error => "error",
        Level::Warning => "warning",
        Level::Hint => "notice",
    };
    let location = diagnostic.span().map_or(String::new(), |span| {
        let source = sources.get(span.file);
        let (line, column) = source.line_column(span.lo);
        let (end_line, end_column) = source.line_column(span.hi);
        let file = escape_property(&source.name);
        format!("file={file},line={line},col={column},endLine={end_line},endColumn={end_column},")
    });

    let title = match (diagnostic.code.as_str(), Rule::find(&diagnostic.code).map(Rule::name)) {
        ("", _) => "rlhf".into(),
        (code, Some(title)) => format!("{code} {title}"),
        (code, None) => code.into(),
    };
    let text = match &diagnostic.help {
        Some(help) => format!("{}\n{help}", diagnostic.message),
        None => diagnostic.message.clone(),
    };

    let title = escape_property(&title);
    let text = escape_message(&text);
    format!("::{level} {location}title={title}::{text}\n")
}

fn escape_message(text: &str) -> String {
    text.replace('%', "%25").replace('\r', "%0D").replace('\n', "%0A")
}

fn escape_property(text: &str) -> String {
    escape_message(text).replace(':', "%3A").replace(',', "%2C")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_lang::source::{Source, Span};

    #[test]
    fn github_annotation_escapes_reserved_characters() {
        let mut sources = Sources::default();
        let id = sources.add(Source::new("a,b:c.rlhf", "step {\n  x = yy\n}\n"));
        let diagnostic = Diagnostic::warning("E010", Span::new(id, 13, 15), "50 % of: a, b");
        assert_eq!(
            command(&sources, &diagnostic.help("one\ntwo")),
            "::warning file=a%2Cb%3Ac.rlhf,line=2,col=7,endLine=2,endColumn=9,title=E010 unknown-name\
             ::50 %25 of: a, b%0Aone%0Atwo\n"
        );
        assert_eq!(command(&sources, &Diagnostic::bare("", "no such device")), "::error title=rlhf::no such device\n");
    }
}
