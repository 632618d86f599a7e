//! M147: evaluations that read only models which never change.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{NodeKind, Scope};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let nodes = graph.dag.order().map(|id| graph.dag.node(id)).filter(|node| node.scope != Scope::Step);
    let calls = Vec::from_iter(nodes.filter_map(|node| match &node.kind {
        NodeKind::Generate { model, .. } => Some((node, *model)),
        kind => Some((node, kind.forwards().first()?.model)),
    }));
    if calls.iter().any(|(_, model)| graph.changes(*model)) {
        return vec![];
    }
    let Some((node, model)) = calls.first() else { return vec![] };
    let Some((train, _)) = analysis.trains().next() else { return vec![] };

    let message = format!("this evaluates `{}`, which never changes", analysis.model_name(*model));
    let help = format!("evaluate `{}`, which is trained", analysis.model_name(train.model));
    vec![Diagnostic::warning(Code::FlatEvaluation, node.span, message).help(help)]
}
