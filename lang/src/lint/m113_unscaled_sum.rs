//! M113: an unscaled sum over the tokens of sampled responses.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Reduce, Train};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let live = analysis.live(train, false);
        let Some(pass) = analysis.policy_pass(train) else {
            continue;
        };
        let tokens = graph.origin(graph.rollout(pass.rollout).tokens);

        for e in analysis.parts(train.loss) {
            let expr = graph.expr(e);
            let Op::Reduce { op: Reduce::Sum, axes, .. } = &expr.op else {
                continue;
            };
            if !live[e.0 as usize] {
                continue;
            }
            let Some(axis) = axes.iter().find(|a| graph.origin(**a) == tokens) else {
                continue;
            };

            // The log-probability of a whole response is a sum.
            let is_response_logp = analysis.logp(expr.args[0]).is_some() || analysis.log_ratio(expr.args[0]).is_some();
            if is_response_logp || is_scaled(analysis, train, expr.args[0], e) {
                continue;
            }

            let axis = &graph.axis(*axis).name;
            diagnostics.push(
                Diagnostic::warning(
                    Code::UnscaledSum,
                    analysis.program_span(e),
                    format!("this sum over `{axis}` makes the step size grow with response length"),
                )
                .help(format!(
                    "`mean(x, {axis})` averages; `sum(x, {axis}) / 1024` scales by a constant, as Dr. GRPO does"
                )),
            );
        }
    }
    diagnostics
}

/// Whether the sum or its operand is divided or scaled by a number below one, or the sum passes through a nonlinear
/// function.
fn is_scaled(analysis: &Analysis, train: &Train, summed: ExprRef, sum: ExprRef) -> bool {
    let is_small = |e: ExprRef| matches!(analysis.graph.expr(e).op, Op::Number(v) if v.abs() < 1.0);
    let scales_down = |e: ExprRef| {
        let expr = analysis.graph.expr(e);
        match expr.op {
            Op::Binary(Binary::Div) => true,
            Op::Binary(Binary::Mul) => expr.args.iter().any(|a| is_small(*a)),
            _ => false,
        }
    };
    if scales_down(summed) {
        return true;
    }

    // Follow the sum through linear operations up to the loss.
    let loss = analysis.parts(train.loss);
    let mut pending = vec![sum];
    while let Some(e) = pending.pop() {
        for user in analysis.users[e.0 as usize].iter().filter(|u| loss.contains(u)) {
            let expr = analysis.graph.expr(*user);
            match &expr.op {
                _ if scales_down(*user) => return true,
                Op::Unary(crate::graph::Unary::Neg)
                | Op::Binary(Binary::Add | Binary::Sub | Binary::Mul)
                | Op::Reduce { .. }
                | Op::Restrict(_) => pending.push(*user),
                _ => return true,
            }
        }
    }
    false
}
