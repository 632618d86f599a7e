//! `// allow(D303): reason` silences a finding about data as it does any other.

use std::collections::HashMap;

use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::graph::{DataId, Graph, Scope};
use rlhf_lang::lint;
use rlhf_lang::source::{FileId, Source, Sources, Span};

/// Drops the allowed diagnostics. The compiler checks that the comment gives a reason.
pub fn silence(mut diagnostics: Vec<Diagnostic>, sources: &Sources) -> Vec<Diagnostic> {
    // Reading the comments costs a pass over the program, and many findings share a line.
    let mut allowed_by_line: HashMap<(FileId, usize, String), bool> = HashMap::new();
    diagnostics.retain(|diagnostic| {
        // Rows of data are sources too, and their text allows nothing.
        let Some((span, source)) =
            diagnostic.span().and_then(|span| Some((span, program_or_task(sources, span.file)?)))
        else {
            return true;
        };

        let (line, _) = source.line_column(span.lo);
        let key = (span.file, line, diagnostic.code.clone());
        let allowed = allowed_by_line.entry(key).or_insert_with(|| lint::allowed(source, line, &diagnostic.code));
        !*allowed
    });
    diagnostics
}

/// The held-out datasets with an `allow(M118)` at their declaration or at an evaluation that reads them.
pub fn allowed_overlaps(graph: &Graph, sources: &Sources) -> Vec<DataId> {
    let is_allowed = |span| allows(sources, span, Code::TrainTestOverlap);

    let mut allowed = vec![];
    for (index, eval) in (0..).zip(&graph.evals) {
        let read = graph.loads(Scope::Eval(index)).map(|(data, ..)| data);
        allowed.extend(read.filter(|data| is_allowed(eval.span) || is_allowed(graph.data[data.0 as usize].path_span)));
    }
    allowed
}

/// The codes that stop a run at a faulty row, each with the calls and datasets that allow it. Ranks do not see the comments.
pub fn allowed_row_faults(graph: &Graph, sources: &Sources) -> Vec<(String, Span)> {
    use Code::{
        DoubleBos, EmptyPrompt, TemplateAppliedTwice, TemplateNotAPrefix, UnknownRole, UnreadPart, UnseenMedia,
    };
    let nodes = graph.dag.order().map(|id| graph.dag.node(id));
    let calls = nodes.filter(|node| node.kind.rollout().is_some()).flat_map(|node| {
        [DoubleBos, TemplateNotAPrefix, TemplateAppliedTwice, UnknownRole, UnreadPart].map(|code| (code, node.span))
    });
    let datasets = graph.data.iter().flat_map(|data| [(UnseenMedia, data.span), (EmptyPrompt, data.path_span)]);

    let is_allowed = |(code, span): &(Code, Span)| exempt_code(graph) == Some(*code) || allows(sources, *span, *code);
    let allowed = calls.chain(datasets).filter(is_allowed);
    allowed.map(|(code, span)| (code.into(), span)).collect()
}

/// The code that does not stop an older run, which continues with the roles that it began with.
pub fn exempt_code(graph: &Graph) -> Option<Code> {
    graph.data.iter().any(|data| data.options.predates_message_check).then_some(Code::UnknownRole)
}

/// Whether a comment allows `code` on any line of `span`.
fn allows(sources: &Sources, span: Span, code: Code) -> bool {
    program_or_task(sources, span.file).is_some_and(|source| lint::allowed_within(source, span, code))
}

fn program_or_task(sources: &Sources, file: FileId) -> Option<&Source> {
    let (_, source) = sources.iter().find(|(id, _)| *id == file)?;
    (file == FileId(0) || source.name.ends_with(".rlhf") || source.name.starts_with("task.")).then_some(source)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rlhf_lang::source::Span;

    #[test]
    fn allow_comment_silences_its_code_on_or_below_its_line() {
        let text = "a = 1 // allow(D303): short\n//allow(D309): meant\n// and more\nb = 2\nc = 3\n";
        let mut sources = Sources::default();
        let file = sources.add(Source::new("p.rlhf", text));
        let warning_at = |code: &str, part: &str| {
            let lo = text.find(part).expect("it is there");
            Diagnostic::warning(code, Span::new(file, lo, lo + 1), "x")
        };
        let diagnostics = vec![
            warning_at("D303", "a = 1"),
            warning_at("D309", "a = 1"),
            warning_at("D309", "b = 2"),
            warning_at("D309", "c = 3"),
        ];

        let kept = silence(diagnostics, &sources);
        let offsets: Vec<u32> = kept.iter().filter_map(|diagnostic| Some(diagnostic.span()?.lo)).collect();
        let place = text.find("c = 3").expect("it is there") as u32;
        assert_eq!(offsets, [0, place]);
    }
}
