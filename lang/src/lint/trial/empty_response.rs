//! The trial of the empty response, which must not count as a match on every row, or as a vote.
//!
//! The trial assumes that every response is the empty text, and folds constants through the program. If a reward is
//! then earned whatever the row's data is, the model can learn to say nothing.
//!
//! Majority voting groups responses by a *key*, their extracted answer. If a missing answer gets a default key, empty
//! responses can win the vote.

use std::collections::BTreeMap;

use regex::Regex;

use super::batch::Batch;
use super::direction::Ranking;
use super::effect::Effect;
use super::loss::Loss;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Member, Op, TextOp};

/// A value that is the same on every row. Booleans are 0 and 1, and NaN is none.
#[derive(Clone, Copy, PartialEq)]
enum Known<'a> {
    Number(f64),
    Text(&'a str),
}

pub(super) fn check(ranking: &Ranking) -> Option<Diagnostic> {
    matches_every_row(ranking).or_else(|| votes(ranking))
}

/// A rewarded vote in which responses without an answer share a default key.
fn votes(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    let analysis = loss.analysis;
    let key = ranking.with_effect(Effect::Raises).find_map(|signal| {
        let key = vote_key(loss, signal.expr).filter(|key| analysis.graph.expr(*key).op == Op::Select)?;
        let has_key = !matches!(values_if_empty(loss).get(&key)?, Known::Number(x) if x.is_nan());
        let batch = Batch { fixed: numbers_if_empty(loss), ..ranking.batch(signal) };
        (has_key && loss.effect(&batch) == Effect::Raises).then_some(key)
    })?;

    let message = "responses without an answer share this key, so they vote together and are rewarded";
    Some(
        Diagnostic::warning(Code::FailedTrial, analysis.program_span(key), message)
            .help("remove the default: a key that is none matches nothing"),
    )
}

/// The key of a count of votes, or of a comparison with the winner of such a count.
fn vote_key(loss: &Loss, e: ExprRef) -> Option<ExprRef> {
    let e = loss.analysis.bound(e);
    let expr = loss.analysis.graph.expr(e);
    match expr.op {
        Op::Keyed { .. } => loss.signals.get(e).map(|_| loss.analysis.bound(expr.args[1])),
        Op::Binary(Binary::Eq) | Op::Pick(_) | Op::Reduce { .. } => {
            expr.args.iter().find_map(|arg| vote_key(loss, *arg))
        }
        _ => None,
    }
}

/// A rewarded text search that the empty response always passes, such as `contains(answer, roll.text)`.
fn matches_every_row(ranking: &Ranking) -> Option<Diagnostic> {
    let loss = ranking.loss;
    let graph = loss.analysis.graph;
    let signal = ranking.with_effect(Effect::Raises).find(|signal| {
        let expr = graph.expr(signal.expr);
        // Only a search *for* the response, which is then the second argument, can succeed on every row. Skipping other
        // signals here avoids compiling their regular expressions.
        let reads_response = |arg: &ExprRef| loss.signals.inputs(*arg).rollouts.contains(&ranking.subject.rollout);
        if !matches!(expr.op, Op::OnText(_)) || !expr.args.get(1).is_some_and(reads_response) {
            return false;
        }

        let fixed = numbers_if_empty(loss);
        // The match must still be rewarded when all other conditions have their values for an empty response.
        fixed.contains(&(signal.expr, 1.0)) && loss.effect(&Batch { fixed, ..ranking.batch(*signal) }) == Effect::Raises
    })?;

    let diagnostic = Diagnostic::warning(
        Code::FailedTrial,
        loss.analysis.program_span(signal.expr),
        "an empty response earns this reward on every row",
    );
    Some(diagnostic.help(
        "the text to search comes first, as in `contains(roll.text, answer)`; or require a response that is not empty",
    ))
}

/// The value of every expression that is constant when all responses are empty.
fn values_if_empty<'a>(loss: &Loss<'a>) -> BTreeMap<ExprRef, Known<'a>> {
    let mut known = BTreeMap::new();
    for e in (0..loss.analysis.graph.exprs.len() as u32).map(ExprRef) {
        if let Some(value) = evaluate(loss, e, &known) {
            known.insert(e, value);
        }
    }
    known
}

/// The numbers and booleans of a loss that are known for an empty response.
fn numbers_if_empty(loss: &Loss) -> Vec<(ExprRef, f64)> {
    let numbers = values_if_empty(loss).into_iter().filter_map(|(e, value)| match value {
        Known::Number(x) if loss.parts.contains_key(&e) => Some((e, x)),
        _ => None,
    });
    numbers.collect()
}

/// Folds one expression for an empty response, given the `known` operands. `None` means that it is not known to be
/// constant.
fn evaluate<'a>(loss: &Loss<'a>, e: ExprRef, known: &BTreeMap<ExprRef, Known<'a>>) -> Option<Known<'a>> {
    use Known::{Number, Text};
    let expr = loss.analysis.graph.expr(e);
    let arg = |index: usize| known.get(expr.args.get(index)?).copied();
    let boolean = |holds: bool| Number(f64::from(holds));
    let matches_empty = |pattern| Regex::new(pattern).is_ok_and(|regex| regex.is_match(""));

    Some(match (&expr.op, arg(0), arg(1)) {
        (Op::Number(x), ..) => Number(*x),
        (Op::Text(text), ..) => Text(text),
        (Op::Value(v), ..) => match loss.signals.member(e) {
            Some(member) if member.is_text() => Text(""),
            Some(Member::Finished) => boolean(true),
            _ => *known.get(&loss.analysis.definition(*v)?)?,
        },
        // An empty response still has its end token.
        (Op::Len(_), ..) => Number(1.0),
        (Op::Restrict(_), x, _) => x?,
        (Op::Select, Some(Number(holds)), _) => arg(if holds == 0.0 { 2 } else { 1 })?,
        (Op::Unary(op), Some(Number(x)), _) => Number(op.apply(x)),
        (Op::Binary(op), Some(Number(x)), Some(Number(y))) => Number(op.apply(x, y)),
        (Op::Binary(Binary::And), x, y) if [x, y].contains(&Some(boolean(false))) => boolean(false),
        (Op::Binary(Binary::Eq), Some(x), Some(y)) => boolean(x == y),
        (Op::Binary(Binary::Ne), Some(Text(x)), Some(Text(y))) => boolean(x != y),
        (Op::OnText(TextOp::Contains | TextOp::StartsWith | TextOp::EndsWith), None, Some(Text(""))) => boolean(true),
        (Op::OnText(op), Some(Text("")), second) => match (op, second) {
            (TextOp::Trim | TextOp::Lower | TextOp::Upper, _) => Text(""),
            (TextOp::Words | TextOp::Chars, _) => Number(0.0),
            (TextOp::Contains | TextOp::StartsWith | TextOp::EndsWith, _) => boolean(second == Some(Text(""))),
            (TextOp::Matches, Some(Text(pattern))) => boolean(matches_empty(pattern)),
            (TextOp::Extract, Some(Text(pattern))) if matches_empty(pattern) => Text(""),
            (TextOp::Extract | TextOp::Number | TextOp::LastNumber, _) => Number(f64::NAN),
            _ => return None,
        },
        _ => return None,
    })
}
