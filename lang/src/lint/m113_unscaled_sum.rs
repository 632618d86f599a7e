//! M113: an unscaled sum over the tokens of sampled responses.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Reduce, Train};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut found = vec![];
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
            let over_tokens = axes.iter().find(|a| graph.origin(**a) == tokens);
            let Some(t) = over_tokens.filter(|_| live[e.0 as usize]) else {
                continue;
            };
            // The log-probability of a whole response is a sum.
            let response = analysis.logp(expr.args[0]).is_some() || analysis.log_ratio(expr.args[0]).is_some();
            if response || is_scaled(analysis, train, expr.args[0], e) {
                continue;
            }
            let t = &graph.axis(*t).name;
            found.push(
                Diagnostic::warning(
                    Code::UnscaledSum,
                    analysis.program_span(e),
                    format!("this sum over `{t}` makes the step size grow with response length"),
                )
                .help(format!("`mean(x, {t})` averages; `sum(x, {t}) / 1024` scales by a constant, as Dr. GRPO does")),
            );
        }
    }
    found
}

/// Whether the sum or its operand is divided or scaled by a number below one, or the sum passes through a nonlinear
/// function.
fn is_scaled(analysis: &Analysis, train: &Train, summed: ExprRef, sum: ExprRef) -> bool {
    let small = |e: ExprRef| matches!(analysis.graph.expr(e).op, Op::Number(v) if v.abs() < 1.0);
    let divides = |e: ExprRef| {
        let expr = analysis.graph.expr(e);
        match expr.op {
            Op::Binary(Binary::Div) => true,
            Op::Binary(Binary::Mul) => expr.args.iter().any(|a| small(*a)),
            _ => false,
        }
    };
    if divides(summed) {
        return true;
    }
    let loss = analysis.parts(train.loss);
    let mut open = vec![sum];
    while let Some(e) = open.pop() {
        for user in analysis.users[e.0 as usize].iter().filter(|u| loss.contains(u)) {
            let expr = analysis.graph.expr(*user);
            match &expr.op {
                _ if divides(*user) => return true,
                Op::Unary(crate::graph::Unary::Neg)
                | Op::Binary(Binary::Add | Binary::Sub | Binary::Mul)
                | Op::Reduce { .. }
                | Op::Restrict(_) => open.push(*user),
                _ => return true,
            }
        }
    }
    false
}
