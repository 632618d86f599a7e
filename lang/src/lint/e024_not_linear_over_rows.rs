//! E024: a nonlinear use of a differentiable value that is reduced over the rows of the step.
//!
//! The rule ensures that a plan can split a loss into micro-batches of rows without an extra pass: if the loss is
//! linear in every mean or sum over the rows, the micro-batch gradients add up to the full gradient.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisId, AxisSize, Binary, Expr, ExprRef, Op, Reduce, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let Some(rows) = train.forwards.first().map(|f| graph.rollout(f.rollout).rows) else {
            continue;
        };
        // A value without a gradient, such as a count or a comparison, is a constant for the backward pass.
        let live = graph.depends_on(&Analysis::live_values(train), Expr::differentiable_args);
        let is_live = |e: &ExprRef| live[e.0 as usize];

        // For each expression: whether it contains a live value that is reduced over the rows.
        let mut row_reduced = vec![false; graph.exprs.len()];
        for e in analysis.parts(train.loss) {
            let expr = graph.expr(e);
            let over_rows = matches!(&expr.op, Op::Reduce { axes, .. } if axes.contains(&rows));
            let reduced_args: Vec<bool> = expr.args.iter().map(|a| row_reduced[a.0 as usize]).collect();
            let reduces_live_rows = over_rows && is_live(&expr.args[0]);
            let contains_row_reduction = reduces_live_rows || reduced_args.contains(&true);
            if !is_live(&e) || !contains_row_reduction {
                continue;
            }
            row_reduced[e.0 as usize] = true;

            let is_linear = match &expr.op {
                Op::Reduce { op, .. } => op.properties().is_linear,
                Op::Unary(Unary::Neg) | Op::Binary(Binary::Add | Binary::Sub) => true,
                Op::Binary(Binary::Mul) => !(is_live(&expr.args[0]) && is_live(&expr.args[1])),
                Op::Binary(Binary::Div) => !is_live(&expr.args[1]),
                Op::Select => true,
                _ => false,
            };
            // In `x - mean(x, B)` every row needs the mean of all rows, although the subtraction is linear.
            let is_broadcast_to_rows = expr.ty.axes.contains(&rows);
            if is_linear && !is_broadcast_to_rows {
                continue;
            }

            let span = analysis.program_span(e);
            let axis = match graph.axis(rows).name.as_str() {
                "" => "rows",
                name => name,
            };
            let help = match analysis.parts(e).into_iter().find_map(|p| over_tokens(analysis, p, rows)) {
                Some(tokens) if !matches!(expr.op, Op::Reduce { op: Reduce::Quantile, .. }) => {
                    format!(
                        "a mean over `{axis}` may only be added and scaled; any function may be applied to the per-response `mean(x, {tokens})`, or to a statistic of `stop(x)`"
                    )
                }
                _ => format!(
                    "a differentiable sum or mean over `{axis}` may only be added and scaled; take other statistics of `stop(x)`"
                ),
            };
            diagnostics.push(
                Diagnostic::error(
                    Code::NotLinearOverRows,
                    span,
                    format!("{} is not linear in a differentiable value reduced over `{axis}`", analysis.quote(span)),
                )
                .help(help),
            );
            break;
        }
    }
    diagnostics
}

/// The token axis of a reduction over the rows and the tokens at once.
fn over_tokens<'f>(analysis: &'f Analysis, e: ExprRef, rows: AxisId) -> Option<&'f str> {
    let Op::Reduce { axes, .. } = &analysis.graph.expr(e).op else {
        return None;
    };
    let ragged = |a: &&AxisId| matches!(analysis.graph.axis(**a).size, AxisSize::Ragged(_));
    if !axes.contains(&rows) {
        return None;
    }
    let tokens = axes.iter().find(ragged)?;
    Some(analysis.graph.axis(*tokens).name.as_str())
}
