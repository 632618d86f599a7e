//! M145: a loss that, in a [trial](super::trial), does not prefer the better responses.

use super::analysis::Analysis;
use super::ranges::{Interval, Ranges};
use super::trial::{Perturbation, Trial};
use crate::diag::Diagnostic;
use crate::graph::{Binary, Elem, ExprRef, Forward, ForwardOutput, Op, TextOp, Train};
use crate::source::Span;

/// Name fragments of columns with the correct answer.
const ANSWERS: [&str; 8] = ["answer", "solution", "label", "target", "gold", "truth", "expected", "result"];
/// Name fragments of columns with a wrong answer.
const WRONG: [&str; 8] = ["wrong", "incorrect", "reject", "bad", "false", "neg", "decoy", "distract"];
/// Derivatives below this are rounding errors.
const ZERO: f64 = 1e-9;

/// The criterion by which the perturbed responses are better.
#[derive(Clone, Copy, PartialEq)]
enum Criterion {
    Correct,
    Rewarded,
    Bonus,
    NoPenalty,
}

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let ranges = analysis.ranges();
    let tried = analysis
        .trains()
        .filter_map(|(train, span)| try_loss(analysis, ranges, train, analysis.loss_span(train, span)));
    tried.collect()
}

fn try_loss(analysis: &Analysis, ranges: &Ranges, train: &Train, at: Span) -> Option<Diagnostic> {
    let graph = analysis.graph;
    let pass = analysis.policy_pass(train)?;
    let parts = graph.unfolded(train.loss);
    let live = analysis.live(train, false);
    // The derivatives for all outcomes, unless the loss decreases in one of them.
    let derivatives = |perturbation, output| {
        let trial = Trial::new(analysis, train, pass, perturbation)?;
        trial.derivatives(output).map(|d| d.filter(|d| *d > -ZERO)).collect::<Option<Vec<_>>>()
    };
    // A selection may keep only the rows with a certain number of right responses.
    let is_flat_at_every_count = |perturbation| {
        let size = graph.rollout(pass.rollout).group.and_then(|group| graph.most(group)).unwrap_or(0);
        Trial::new(analysis, train, pass, perturbation).is_some_and(|mut trial| {
            (2..size).all(|count| {
                trial.middle = Some(count);
                trial.derivatives(ForwardOutput::Logp).all(|d| d.is_some_and(|d| d > -ZERO))
            })
        })
    };
    let rises = |all: &[f64]| all.iter().any(|d| *d > ZERO);
    for (perturbation, criterion) in
        parts.iter().filter(|e| !live[e.0 as usize]).filter_map(|e| perturbation_of(analysis, ranges, pass, *e))
    {
        let Some(all) = derivatives(perturbation, ForwardOutput::Logp) else {
            continue;
        };
        let own = graph.expr(perturbation.expr).span;
        let (message, help) = match criterion {
            Criterion::Correct if !rises(&all) && is_flat_at_every_count(perturbation) => (
                "this loss makes right responses no more likely than wrong ones",
                "check that the selected rows have both kinds, and that the baseline does not cancel the reward",
            ),
            _ if !rises(&all) => continue,
            Criterion::Correct | Criterion::Rewarded => (
                "this loss makes better responses less likely",
                "one sign is wrong between the reward and `minimize`: an advantage is `r - baseline`, and an objective is negated",
            ),
            Criterion::Bonus => {
                ("this loss makes responses with the bonus less likely", "add a positive bonus to the reward")
            }
            Criterion::NoPenalty if perturbation.values[0] < 0.0 => (
                "this loss makes penalised responses more likely",
                "the penalty is 0 or negative, so add it to the reward",
            ),
            Criterion::NoPenalty => (
                "this loss makes penalised responses more likely",
                "the penalty is 0 or positive, so subtract it from the reward",
            ),
        };
        return Some(
            Diagnostic::warning("M145", at, message).label(own, "tried on responses that differ only here").help(help),
        );
    }
    let (_, entropy) = pass.outputs.iter().find(|(output, _)| *output == ForwardOutput::Entropy)?;
    let reward = parts.iter().find(|e| matches!(graph.expr(**e).op, Op::Value(v) if analysis.is_reward(v)))?;
    derivatives(Perturbation { expr: *reward, values: [0.0, 1.0] }, ForwardOutput::Entropy).filter(|all| rises(all))?;
    let d = Diagnostic::warning("M145", at, "this loss grows with the entropy, so minimizing it reduces exploration");
    Some(d.label(graph.value(*entropy).span, "the entropy").help("subtract an entropy bonus from the loss"))
}

/// A perturbation of an expression from worse to better responses of a pass, if the program implies which are better.
fn perturbation_of(
    analysis: &Analysis,
    ranges: &Ranges,
    pass: &Forward,
    e: ExprRef,
) -> Option<(Perturbation, Criterion)> {
    let graph = analysis.graph;
    let expr = analysis.graph.expr(e);
    if expr.ty.axes != graph.rollout(pass.rollout).axes() {
        return None;
    }
    let is_response = |x: ExprRef| {
        let leaves = analysis.leaves(x);
        !leaves.is_empty() && leaves.iter().all(|v| analysis.member(*v).is_some_and(|(of, _)| of == pass.rollout))
    };
    let compares =
        || [[0, 1], [1, 0]].iter().any(|[a, b]| is_response(expr.args[*a]) && is_answer(analysis, expr.args[*b]));
    let name = match expr.op {
        Op::Value(v) => analysis.value_name(v),
        _ => analysis.source_text(e).and_then(called_function).unwrap_or_default(),
    };
    // The nonzero end of a range that is bounded by 0.
    let applied = match ranges.get(e) {
        Interval(0.0, hi) if hi > 0.0 => Some(hi.min(1.0)),
        Interval(lo, 0.0) if lo < 0.0 => Some(lo.max(-1.0)),
        _ => None,
    };
    let (values, criterion) = match expr.op {
        Op::Binary(Binary::Eq) | Op::OnText(TextOp::Contains | TextOp::StartsWith | TextOp::EndsWith) if compares() => {
            ([0.0, 1.0], Criterion::Correct)
        }
        Op::Binary(Binary::Ne) if compares() => ([1.0, 0.0], Criterion::Correct),
        _ if name.contains("penalty") || name.contains("overlong") => {
            ([applied.filter(|_| !is_factor(analysis, e))?, 0.0], Criterion::NoPenalty)
        }
        _ if name.contains("bonus") => ([0.0, applied.filter(|x| *x > 0.0)?], Criterion::Bonus),
        Op::Value(v) if expr.ty.elem != Elem::Text && analysis.is_reward(v) && is_logged_reward(analysis, e) => {
            ([0.0, 1.0], Criterion::Rewarded)
        }
        _ => return None,
    };
    Some((Perturbation { expr: e, values }, criterion))
}

/// Whether an expression reads only a column that is named like the right answer.
fn is_answer(analysis: &Analysis, e: ExprRef) -> bool {
    let [v] = Vec::from_iter(analysis.leaves(e))[..] else {
        return false;
    };
    let name = analysis.value_name(v);
    analysis.is_column(v)
        && ANSWERS.iter().any(|part| name.ends_with(part))
        && !WRONG.iter().any(|part| name.contains(part))
}

/// Whether an expression multiplies another number per response, so that 0 does not mean "no penalty".
fn is_factor(analysis: &Analysis, e: ExprRef) -> bool {
    let graph = analysis.graph;
    let mut users = analysis.users[e.0 as usize].iter().map(|user| graph.expr(*user));
    users.any(|user| {
        user.op == Op::Binary(Binary::Mul) && user.args.iter().all(|arg| !graph.expr(*arg).ty.axes.is_empty())
    })
}

/// Whether the metric `reward` is the mean of an expression, in a program without opponents.
fn is_logged_reward(analysis: &Analysis, e: ExprRef) -> bool {
    let graph = analysis.graph;
    let is_mean =
        |logged: ExprRef| matches!(graph.expr(logged).op, Op::Reduce { .. }) && graph.expr(logged).args == [e];
    graph.metrics.iter().any(|m| m.name == "reward" && is_mean(m.expr))
        && analysis.trains().filter(|(train, _)| analysis.policy_pass(train).is_some()).count() == 1
}

/// The function's name, if a text is a single call.
fn called_function(text: &str) -> Option<&str> {
    let (name, rest) = text.split_once('(')?;
    let mut depths = rest.bytes().scan(1, |depth, byte| {
        *depth += i32::from(byte == b'(') - i32::from(byte == b')');
        Some(*depth)
    });
    (depths.position(|depth| depth == 0)? + 1 == rest.len() && !name.contains([' ', '-'])).then_some(name)
}
