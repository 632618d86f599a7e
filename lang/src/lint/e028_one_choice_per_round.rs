//! E028: a statistic of a round's rows that alone chooses the tokens which a repeated call reads.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Node, NodeKind, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let error = |node: &Node| {
        let mut choices = match node.kind {
            NodeKind::Select { .. } | NodeKind::Answer { .. } => node.kind.exprs(),
            _ => vec![],
        };
        let selections = graph.inputs(node).map(|e| graph.expr(e)).filter(|expr| {
            matches!(expr.op, Op::Pick(_) | Op::Top { .. })
                && graph.refilled_axis(&expr.ty.axes).is_some()
                && expr.ty.axes.iter().any(|axis| !graph.axis(*axis).parents.is_empty())
        });
        choices.extend(selections.map(|expr| expr.args[1]));
        choices.into_iter().find(|e| graph.is_round_statistic(*e))?;
        let message = format!(
            "under `rounds:`, `{}` makes one choice for all rows of a round, and another in the next",
            node.name
        );
        Some(
            Diagnostic::error(Code::OneChoicePerRound, node.span, message)
                .help("choose for each row, or move the calls that read it below `rows`"),
        )
    };
    graph.repeated_calls().into_iter().filter_map(error).collect()
}
