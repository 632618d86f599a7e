//! E027: a rollout that starts in an earlier iteration but depends on results of the current one.
//!
//! With some settings of `stale:`, sampling for a batch begins before the iteration that trains on it. The call's rows
//! and prompts must be known by then, so they can come from dataset columns and states, but not from other calls.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Node, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let calls = analysis.graph.lookahead_calls();
    calls.filter_map(|(node, rows)| unknown_input(analysis, node, rows)).collect()
}

/// E027 for the first input of a call that is unknown when the call starts early.
fn unknown_input(analysis: &Analysis, node: &Node, rows: AxisId) -> Option<Diagnostic> {
    let graph = analysis.graph;
    let error = |event: String, help: &str| {
        let message = format!("`{}` begins in an earlier iteration, before {event}", node.name);
        let span = analysis.word(node.span, "stale").unwrap_or(node.span);
        Some(
            Diagnostic::error(Code::PromptNotKnownEarly, span, message)
                .help(format!("{help}, or write `stale: 1`, which begins no batch early")),
        )
    };

    if graph.loads(node.scope).any(|(data, axis, _)| axis == rows && graph.pool(data).is_some()) {
        return error("its pool has these rows".into(), "take the prompts from a file");
    }

    let exprs = node.kind.exprs();
    if let Some(value) = exprs.iter().flat_map(|e| analysis.leaves(*e)).find(|v| !analysis.is_column(*v)) {
        return error(format!("`{}` is known", analysis.value_name(value)), "build the prompt from columns and states");
    }

    // A call can also depend on a rollout through its token axis, as in `len(roll, T)`.
    let axes = Vec::from_iter(graph.inputs(node).flat_map(|e| &graph.expr(e).ty.axes));
    let rollout_by_axis = graph.rollouts.iter().find(|rollout| axes.contains(&&rollout.tokens));
    if let Some(rollout) = node.kind.start().source().map(|source| graph.rollout(source)).or(rollout_by_axis) {
        return error(
            format!("`{}` is known", rollout.name),
            "take `prefix:`, `keep:` and `where:` from columns and states",
        );
    }

    let selects_rows =
        |e: &_| graph.unfolded(*e).into_iter().any(|e| matches!(graph.expr(e).op, Op::Restrict(_) | Op::Top { .. }));
    let is_full_batch = graph.axis(rows).of.is_none() && matches!(graph.axis(rows).size, AxisSize::Fixed(_));
    if !is_full_batch || exprs.iter().any(selects_rows) {
        return error("its rows are selected".into(), "select rows with `where` on the `step` line");
    }

    let mut columns = exprs.iter().flat_map(|e| analysis.leaves(*e));
    if let Some(column) = columns.find(|v| graph.value(*v).ty.axes != [rows]) {
        return error(format!("`{}` is read", analysis.value_name(column)), "build the prompt from one dataset");
    }

    // The remaining cases concern a batch that `rounds:` refills after a filter has dropped rows.
    let refill = graph.refill.filter(|refill| refill.rows == rows)?;
    if exprs.iter().flat_map(|e| graph.unfolded(*e)).any(|e| matches!(graph.expr(e).op, Op::Uniform(_))) {
        return error("`rounds:` has decided its random numbers".into(), "remove `uniform` from the prompt");
    }
    let is_below_filter = graph.value(refill.condition).span.lo < node.span.lo;
    if is_below_filter {
        return error("`rounds:` has filled the batch".into(), "move the call above `rows`");
    }
    None
}
