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
    let is_flat = calls.iter().all(|(_, model)| !graph.changes(*model));
    Vec::from_iter(calls.first().zip(analysis.trains().next()).filter(|_| is_flat).map(
        |((node, model), (train, _))| {
            let message = format!("this evaluates `{}`, which never changes", analysis.model_name(*model));
            Diagnostic::warning(Code::FlatEvaluation, node.span, message)
                .help(format!("evaluate `{}`, which is trained", analysis.model_name(train.model)))
        },
    ))
}
