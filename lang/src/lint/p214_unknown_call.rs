//! P214: a plan that names a call which the program does not have.

use std::collections::BTreeSet;

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{NodeKind, Placed};
use crate::spelling::nearest;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    analysis.placed().filter_map(|call| unknown_call(analysis, call)).collect()
}

fn unknown_call(analysis: &Analysis, call: &Placed) -> Option<Diagnostic> {
    let names = placeable(analysis);
    if names.contains(call.name.as_str()) {
        return None;
    }

    let names: Vec<&str> = names.iter().copied().collect();
    let diagnostic = Diagnostic::error(
        Code::UnknownCall,
        call.name_span,
        format!("`place` names `{}`; this program has `{}`", call.name, names.join("`, `")),
    );

    Some(match nearest(&call.name, names.into_iter()) {
        Some(nearest) if !nearest.starts_with("train ") && !call.name.starts_with("train ") => diagnostic
            .help(format!("a similar one: `{nearest}`"))
            .guess(format!("use `{nearest}`"), vec![(call.name_span, nearest.into())]),
        Some(nearest) => diagnostic.help(format!("a similar one: `{nearest}`")),
        None => diagnostic.help("a call is named after its binding"),
    })
}

/// The calls that use devices.
fn placeable<'g>(analysis: &Analysis<'g>) -> BTreeSet<&'g str> {
    let nodes = analysis.graph.dag.order().map(|id| analysis.graph.dag.node(id));
    nodes
        .filter(|n| {
            matches!(
                n.kind,
                NodeKind::Generate { .. }
                    | NodeKind::Forward(_)
                    | NodeKind::Served(_)
                    | NodeKind::Train(_)
                    | NodeKind::Reward { .. }
            )
        })
        .map(|n| n.name.as_str())
        .collect()
}
