//! Losses that regress log-probabilities on rewards, such as `(adv - beta * log_ratio) ^ 2`.
//!
//! Their minimum does not depend on the policy that sampled, so they need neither importance weights nor clipping.
//!
//! A *live* expression carries a gradient. A *residual* is a live expression to which a reward was added or from which
//! one was subtracted. An *error term* is the square, absolute value or variance of a residual.

use std::collections::BTreeSet;

use super::analysis::Analysis;
use crate::graph::{Binary, Expr, ExprRef, Op, Reduce, Train, Unary};

/// Whether a loss has such an error term, and no policy gradient beside it.
pub(super) fn is_regression(analysis: &Analysis, train: &Train) -> bool {
    let graph = analysis.graph;
    let differentiable = analysis.differentiable(train);
    let is_live = |e: &ExprRef| differentiable[e.0 as usize];
    let is_reward =
        |e: &ExprRef| !is_live(e) && analysis.origins(*e).into_iter().any(|value| analysis.is_reward(value));

    // Walk from the operands up to the loss, and stop at each error term. `unenclosed` holds the live expressions that
    // the walk has reached without passing through one.
    let mut unenclosed = BTreeSet::new();
    let mut residuals = BTreeSet::new();
    let mut has_error_term = false;
    for e in analysis.parts(train.loss).into_iter().filter(is_live) {
        let expr = graph.expr(e);
        if !expr.args.is_empty() && !expr.args.iter().any(|arg| unenclosed.contains(arg)) {
            continue;
        }
        let reads_residual = expr.args.iter().any(|arg| residuals.contains(arg));
        if reads_residual && is_magnitude(analysis, expr) {
            has_error_term = true;
            continue;
        }

        unenclosed.insert(e);
        let is_residual = match expr.op {
            _ if reads_residual => true,
            Op::Binary(Binary::Add | Binary::Sub) => expr.args.iter().any(is_reward),
            // A reward that weights or selects a live value makes a policy gradient.
            Op::Binary(Binary::Mul) | Op::Select if expr.args.iter().any(is_reward) => return false,
            _ => false,
        };
        if is_residual {
            residuals.insert(e);
        }
    }
    has_error_term && !residuals.contains(&train.loss)
}

/// Whether an operation is a square, an absolute value or a variance.
fn is_magnitude(analysis: &Analysis, expr: &Expr) -> bool {
    match expr.op {
        Op::Binary(Binary::Pow) => analysis.graph.expr(expr.args[1]).op == Op::Number(2.0),
        Op::Binary(Binary::Mul) => {
            // `0.5 * x * x` is `(0.5 * x) * x`.
            let left = analysis.graph.expr(expr.args[0]);
            expr.args[0] == expr.args[1] || left.op == expr.op && left.args.contains(&expr.args[1])
        }
        Op::Unary(Unary::Abs) | Op::Reduce { op: Reduce::Var | Reduce::Std, .. } => true,
        _ => false,
    }
}
