//! M146: a token that is credited with earlier rewards or values.

use super::analysis::Analysis;
use crate::diag::Diagnostic;
use crate::graph::{Binary, Expr, ExprRef, ForwardOutput, Member, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let below = |e: ExprRef| graph.unfolded(e).into_iter().map(|part| graph.expr(part));
    let is_value = |e: ExprRef| matches!(graph.expr(e).op, Op::Value(v) if matches!(analysis.output(v), Some((_, ForwardOutput::Value))));
    let is_reward = |part: &Expr| {
        matches!(part.op, Op::AtLast(_))
            || matches!(part.op, Op::Value(v) if matches!(analysis.member(v), Some((_, Member::TurnReward))))
    };
    let reversed = |expr: &Expr| match expr.op {
        Op::Binary(Binary::Sub) if is_value(expr.args[1]) => {
            let shift = below(expr.args[0])
                .find(|part| matches!(part.op, Op::Shift { by: 1.., .. }) && part.args[0] == expr.args[1])?;
            Some(
                Diagnostic::warning("M146", shift.span, "this temporal difference takes the previous value")
                    .help("the next one is `shift(v, T, by: -1)`"),
            )
        }
        Op::PrefixSum(_) if below(expr.args[0]).any(is_reward) => Some(
            Diagnostic::warning("M146", expr.span, "this gives each token the rewards before it")
                .help("`suffix_sum` gives it those that follow"),
        ),
        _ => None,
    };
    let policies = analysis.trains().filter(|(train, _)| analysis.policy_pass(train).is_some());
    policies.filter_map(|(train, _)| below(train.loss).find_map(reversed)).collect()
}
