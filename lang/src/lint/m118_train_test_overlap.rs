//! M118: an evaluation on the rows that are trained on.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Data, NodeKind, Scope};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let loads = |in_scope: fn(Scope) -> bool| {
        graph.dag.order().filter_map(move |id| {
            let node = graph.dag.node(id);
            match (&node.kind, in_scope(node.scope)) {
                (NodeKind::Load { data, .. }, true) => Some((&graph.data[data.0 as usize], node)),
                _ => None,
            }
        })
    };

    if analysis.trains().next().is_none() {
        return vec![];
    }

    let mut diagnostics = vec![];
    for (evaluated, node) in loads(|s| s != Scope::Step) {
        let has_same_rows = |(trained, _): &(&Data, _)| trained.has_same_rows(evaluated);
        let Some((trained, _)) = loads(|s| s == Scope::Step).find(has_same_rows) else { continue };

        let span = match graph.evals.iter().find(|e| e.span.lo <= node.span.lo && node.span.hi <= e.span.hi) {
            Some(e) => analysis.word(e.span, &evaluated.name).unwrap_or(node.span),
            None => node.span,
        };
        let mut d = Diagnostic::error(
            Code::TrainTestOverlap,
            span,
            format!("`eval` reads `{}`, which `step` trains on", evaluated.path),
        )
        .label(trained.path_span, "trained on");
        if evaluated.name != trained.name {
            d = d.label(evaluated.path_span, "evaluated on");
        }
        diagnostics.push(d.help("evaluate on held-out rows in a separate file"));
    }
    diagnostics
}
