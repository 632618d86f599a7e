//! E028: under `rounds:`, a statistic over a round's rows selects the tokens that a repeated call reads.
//!
//! `rounds:` repeats calls on new rows until enough rows pass a filter; each repetition is a *round*. If a statistic
//! over the rows decides which response `pick` takes, for example, then all rows of one round share that choice, and
//! the next round may choose differently.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Node, NodeKind, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let error = |node: &Node| {
        // The expressions that select tokens: the call's operands, and those of a `pick` or `top` that it reads.
        let mut choices = match node.kind {
            NodeKind::Select { .. } | NodeKind::Answer { .. } => node.kind.exprs(),
            _ => vec![],
        };
        let selections = graph.inputs(node).map(|e| graph.expr(e)).filter(|expr| {
            let has_token_axis = expr.ty.axes.iter().any(|axis| !graph.axis(*axis).parents.is_empty());
            matches!(expr.op, Op::Pick(_) | Op::Top { .. })
                && graph.refilled_axis(&expr.ty.axes).is_some()
                && has_token_axis
        });
        choices.extend(selections.map(|expr| expr.args[1]));
        if !choices.into_iter().any(|e| graph.is_round_statistic(e)) {
            return None;
        }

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
