//! M141: a policy gradient over stale samples in which no reward is divided by the sampler's probability.

use std::collections::BTreeMap;

use super::analysis::Analysis;
use super::regression::is_regression;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Member, Op, Train, Unary, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics = vec![];
    for (train, span) in analysis.trains() {
        for (pass, sampler) in analysis.stale_passes(train) {
            let is_sampler_logp = |value| {
                let member = analysis.member(value).filter(|(_, member)| *member == Member::Logp);
                member.is_some_and(|(rollout, _)| graph.maker(rollout) == Some(&sampler.kind))
            };
            if is_weighted(analysis, train, &is_sampler_logp)
                || is_regression(analysis, train)
                || has_squared_log_ratio(analysis, train, &is_sampler_logp)
            {
                continue;
            }

            let roll = &graph.rollout(pass.rollout).name;
            let message = format!("`{roll}` is sampled by older weights, and this loss has no importance weight");
            diagnostics.push(
                Diagnostic::warning(Code::StaleWithoutWeight, analysis.loss_span(train, span), message)
                    .label(analysis.word(sampler.span, "stale").unwrap_or(sampler.span), "off-policy")
                    .help(format!(
                        "weight it by a ratio to `{roll}.logp`, as in `clipped(exp(lp - {roll}.logp), adv)` or `decoupled(lp, prox, {roll}.logp, adv)` from std.ppo"
                    )),
            );
            break;
        }
    }
    diagnostics
}

/// The way in which an expression depends on the sampler's probability q, and on rewards.
#[derive(Clone, Copy, Default)]
struct Dependence {
    /// The signs of its terms in log q.
    log: Signs,
    /// The signs of the exponents of its factors q. An importance weight has a negative one.
    power: Signs,
    reads_reward: bool,
    /// Whether it contains the product of a reward and an importance weight.
    is_weighted: bool,
}

#[derive(Clone, Copy, Default)]
struct Signs {
    positive: bool,
    negative: bool,
}

impl Signs {
    fn flipped(self) -> Signs {
        Signs { positive: self.negative, negative: self.positive }
    }

    fn union(self, other: Signs) -> Signs {
        Signs { positive: self.positive || other.positive, negative: self.negative || other.negative }
    }

    fn is_empty(self) -> bool {
        !self.positive && !self.negative
    }
}

/// Whether the loss multiplies a reward by an importance weight. A KL penalty or a mask also reads q, but is no weight.
fn is_weighted(analysis: &Analysis, train: &Train, is_sampler_logp: &dyn Fn(ValueId) -> bool) -> bool {
    let mut known = BTreeMap::<ExprRef, Dependence>::new();
    for e in analysis.graph.unfolded(train.loss) {
        let of = |operand: ExprRef| known.get(&operand).copied().unwrap_or_default();
        let dependence = match analysis.graph.expr(e).op {
            Op::Value(value) => {
                let mut dependence = analysis.definition(value).map(of).unwrap_or_default();
                dependence.log.positive |= is_sampler_logp(value);
                dependence.reads_reward |= analysis.is_reward(value);
                dependence
            }
            _ => of_operation(analysis, e, &of),
        };
        known.insert(e, dependence);
    }
    known[&train.loss].is_weighted
}

/// The dependence of an operation, given that of its operands.
fn of_operation(analysis: &Analysis, e: ExprRef, of: &dyn Fn(ExprRef) -> Dependence) -> Dependence {
    let graph = analysis.graph;
    let expr = graph.expr(e);
    let has_negative_constant = expr.args.iter().any(|arg| matches!(graph.expr(*arg).op, Op::Number(x) if x < 0.0));
    // A reward also acts through a condition, as in `if r > 0 then ratio else -ratio`, but a weight does not.
    let (operands, numeric_operands) = match expr.op {
        Op::Stop | Op::Restrict(_) | Op::Top { .. } | Op::Keyed { .. } => (&expr.args[..1], &expr.args[..1]),
        _ => (&expr.args[..], expr.differentiable_args()),
    };

    let reads_reward = analysis.reads_text(e) || operands.iter().any(|x| of(*x).reads_reward);
    let mut result = Dependence { reads_reward, ..Dependence::default() };
    for (position, x) in numeric_operands.iter().map(|x| of(*x)).enumerate() {
        let (log, power) = match (&expr.op, position) {
            (Op::Unary(Unary::Exp | Unary::Expm1 | Unary::Sigmoid), _) => (Signs::default(), x.log.union(x.power)),
            (Op::Unary(Unary::Log), _) => (x.power, Signs::default()),
            (Op::Unary(Unary::Neg), _) | (Op::Binary(Binary::Sub), 1) => (x.log.flipped(), x.power),
            (Op::Binary(Binary::Div), 1) => (x.log, x.power.flipped()),
            (Op::Binary(Binary::Mul | Binary::Div), _) if has_negative_constant => (x.log.flipped(), x.power),
            (Op::Binary(Binary::Pow), 0) if has_negative_constant => (x.log, x.power.flipped()),
            _ => (x.log, x.power),
        };
        result.log = result.log.union(log);
        result.power = result.power.union(power);
        result.is_weighted |= x.is_weighted;
    }

    // A ratio that is added to a reward or to a log-ratio, as in the estimator k3, is no factor of the sum.
    let is_other_term = |x: Dependence| x.power.is_empty() && (x.reads_reward || !x.log.is_empty());
    if matches!(expr.op, Op::Binary(Binary::Add | Binary::Sub)) && operands.iter().any(|x| is_other_term(of(*x))) {
        result.power = Signs::default();
    }
    result.is_weighted |= result.power.negative && result.reads_reward;
    result
}

/// Whether the loss has `(lp - roll.logp) ^ 2`. Beside `lp * adv`, as in DRO, that gives the gradient of a regression.
fn has_squared_log_ratio(analysis: &Analysis, train: &Train, is_sampler_logp: &dyn Fn(ValueId) -> bool) -> bool {
    let differentiable = analysis.differentiable(train);
    let live = Vec::from_iter(analysis.parts(train.loss).into_iter().filter(|e| differentiable[e.0 as usize]));
    let has_op = |e: &ExprRef, op: Op| analysis.graph.expr(*e).op == op;

    let mut squares = live.iter().filter(|e| has_op(e, Op::Binary(Binary::Pow))).filter_map(|e| analysis.kl(*e));
    let has_surrogate = live.iter().filter_map(|e| analysis.ratio(*e)).any(|(new, old)| new.model == old.model);
    !has_surrogate && squares.any(|(p, q)| is_sampler_logp(p.value) || is_sampler_logp(q.value))
}
