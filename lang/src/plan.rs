//! A plan in a separate file, as given by `--plan FILE`, checked against its program.

use crate::ast::ItemKind;
use crate::compile::Request;
use crate::diag::{Code, Diagnostic, Level};
use crate::graph::{Graph, WrittenPlan};
use crate::lint;
use crate::sema::Sema;
use crate::source::{Sources, Span};

/// The result of compiling a plan.
pub struct Planned {
    /// The texts of the program, and after them that of the plan.
    pub sources: Sources,
    /// The plan; `None` when there is an error.
    pub place: Option<WrittenPlan>,
    /// Errors, warnings and hints about the plan.
    pub diagnostics: Vec<Diagnostic>,
}

/// Compiles the `place` item of a text for the program given by `graph` and `sources`.
///
/// The text may contain only that item, or be a whole program, of which only the params that the item reads are used.
pub fn compile_plan(request: &Request, graph: &Graph, sources: &Sources) -> Planned {
    let mut sema = Sema::new(&graph.name, request.load);
    sema.sources = sources.clone();
    // The plan's text takes the place of the program, as module 0.
    sema.add_module(request.name, request.text);
    sema.add_prelude();
    sema.add_overrides(request.overrides);
    sema.imports(0);
    sema.params();

    let file = sema.modules[0].file.clone();
    let mut place_spans: Vec<Span> = vec![];
    for item in &file.items {
        if let ItemKind::Place(block) = &item.kind {
            place_spans.push(item.span);
            sema.only_place(block, item.span);
        }
    }

    let is_inside_place = |d: &Diagnostic| {
        let at = d.span();
        at.is_some_and(|s| place_spans.iter().any(|i| i.file == s.file && i.lo <= s.lo && s.hi <= i.hi))
    };
    let mut diagnostics = std::mem::take(&mut sema.diagnostics);
    let place = sema.graph.place.take().map(|place| graph.without_removed_calls(&place));
    if place_spans.is_empty() && diagnostics.is_empty() {
        let file_start = Span::new(file.id, 0, request.text.len().min(1));
        diagnostics.push(
            Diagnostic::error(Code::UnknownName, file_start, format!("`{}` contains no `place` block", request.name))
                .help("as in `place grpo on cluster(nodes: 1, gpus: 8) { … }`"),
        );
    } else if place.is_some() || diagnostics.iter().any(is_inside_place) {
        // Errors outside the `place` item do not matter, since that program is not run.
        diagnostics.retain(is_inside_place);
    }

    if let Some(place) = &place {
        let planned = Graph { place: Some(place.clone()), ..graph.clone() };
        diagnostics.extend(lint::check_plan(&planned, &sema.sources));
    }

    // Drop the lints that an `allow` comment silences.
    let text = sema.sources.get(file.id);
    diagnostics.retain(|d| {
        let span_in_plan = d.span().filter(|s| s.file == file.id);
        let line = span_in_plan.map(|s| text.line_column(s.lo).0);
        d.is_language_error() || !line.is_some_and(|line| lint::allowed(text, line, &d.code))
    });

    diagnostics.sort_by_key(|d| d.span().map(|s| (s.file, s.lo)));
    let failed = diagnostics.iter().any(|d| d.level == Level::Error);
    Planned { place: if failed { None } else { place }, sources: sema.sources, diagnostics }
}
