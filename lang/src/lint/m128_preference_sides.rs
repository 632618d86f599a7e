//! M128: the two sides of a preference are swapped, identical, or computed differently.
//!
//! A *side* is one of the two responses that a preference loss compares. The *raised* side is the one whose likelihood
//! or score training increases, and the *lowered* side is the other. Column names tell which was meant to be which.

use super::analysis::Analysis;
use super::gradients::{FAR, NEAR, TOKENS, gradient};
use super::signs::{Sign, Signs};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, ForwardOutput, NodeKind, Op, Reduce, RolloutId, TextOp, Train, ValueId};
use crate::source::Span;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let trains = analysis.trains();
    trains
        .filter_map(|(train, span)| {
            check_sides(analysis, train, span).or_else(|| misplaced_reference(analysis, train, span))
        })
        .collect()
}

/// Common column names for the two sides of a preference.
const CHOSEN: &str = "chosen preferred accepted winner better good positive";
const REJECTED: &str = "rejected dispreferred loser worse bad negative";
/// Gradients below this are rounding errors.
const FLAT: f64 = 1e-7;

/// A response from a dataset that a loss scores with the trained model.
struct Side {
    /// The live log-probability or score.
    at: ExprRef,
    output: ForwardOutput,
    rollout: RolloutId,
    prompt: ExprRef,
    chat: bool,
    text: ExprRef,
    span: Span,
}

fn check_sides(analysis: &Analysis, train: &Train, span: Span) -> Option<Diagnostic> {
    let signs = Signs::new(analysis, train);
    let side = |sign: Sign| {
        let mut terms = signs.loss.iter().filter(move |(_, s)| **s == sign);
        terms.find_map(|(e, _)| side(analysis, train, *e))
    };
    let (raised, lowered) = side(Sign::Minus).zip(side(Sign::Plus)).or_else(|| by_gradients(analysis, train))?;
    if raised.output != lowered.output {
        return None;
    }

    swapped_sides(analysis, train, span, &raised, &lowered)
        .or_else(|| identical_sides(analysis, &raised, &lowered))
        .or_else(|| template_mismatch(analysis, &raised, &lowered))
        .or_else(|| reduction_mismatch(analysis, train, &raised, &lowered))
}

/// The raised and the lowered side by finite differences, for when sign analysis is inconclusive. With an added
/// likelihood term both may rise; the rejected side then counts as raised, since no preference loss raises it.
fn by_gradients(analysis: &Analysis, train: &Train) -> Option<(Side, Side)> {
    let sides = analysis.parts(train.loss).into_iter().filter_map(|e| {
        let side = side(analysis, train, e)?;
        let value = *analysis.values_in(e).first()?;
        let near = gradient(analysis, train.loss, value, NEAR)?;
        // Ignore a local gradient that points against the overall trend of the loss.
        let is_trend = gradient(analysis, train.loss, value, FAR).is_none_or(|far| far * near >= 0.0);
        Some((side, if is_trend { near } else { 0.0 }))
    });

    let mut sides: [(Side, f64); 2] = sides.collect::<Vec<_>>().try_into().ok()?;
    let is_rejected = |side: &Side| column(analysis, side.text).is_some_and(|name| is_named(name, REJECTED));

    // A raised side comes first, and of two raised sides the rejected one.
    sides.sort_by_key(|(side, gradient)| (*gradient > -FLAT, !is_rejected(side)));
    let [(raised, raised_gradient), (lowered, lowered_gradient)] = sides;
    (raised_gradient < -FLAT && (lowered_gradient > FLAT || is_rejected(&raised))).then_some((raised, lowered))
}

/// Checks that each reference is subtracted from the policy's value for the same response, with the same reduction.
///
/// In a correct loss, the gradients with respect to those two log-probabilities are equal and opposite. The way in
/// which their finite-difference estimates deviate from that identifies the mistake.
fn misplaced_reference(analysis: &Analysis, train: &Train, statement: Span) -> Option<Diagnostic> {
    if train.forwards.len() < 2 {
        return None;
    }

    let live = Analysis::live_values(train);
    let logps = analysis
        .leaves(train.loss)
        .into_iter()
        .filter_map(|v| Some((analysis.logps.get(&v)?, gradient(analysis, train.loss, v, NEAR)?)));
    let (live_logps, references): (Vec<_>, Vec<_>) = logps
        .filter(|(logp, gradient)| gradient.abs() > FLAT || !live.contains(&logp.value))
        .partition(|(logp, _)| live.contains(&logp.value));

    references.iter().find_map(|(reference, gradient)| {
        let (_, live_gradient) = live_logps.iter().find(|(logp, _)| logp.rollout == reference.rollout)?;
        let name = analysis.value_name(reference.value);
        let ratio = -gradient / live_gradient;

        let (message, help) = if gradient.abs() < FLAT && references.len() == 1 {
            (
                format!("`{name}` cancels out: it is used as the reference of both responses"),
                "each response needs its own reference: `(win - ref_win) - (lose - ref_lose)`",
            )
        } else if *gradient > FLAT && *live_gradient > 0.0 {
            (
                format!("`{name}` is on the wrong side: it is not subtracted from its own response"),
                "the margin is `(win - ref_win) - (lose - ref_lose)`",
            )
        } else if (ratio.ln().abs() - TOKENS.ln()).abs() < 1e-3 {
            // The gradients differ by the assumed length of a response.
            let (reference_op, policy_op) = if ratio > 1.0 { ("sum", "mean") } else { ("mean", "sum") };
            (
                format!("`{name}` is reduced over tokens by {reference_op}, but the trained model by {policy_op}"),
                "subtract first, then reduce: `mean(lp - ref, T)`",
            )
        } else {
            return None;
        };
        Some(Diagnostic::warning(Code::PreferenceSides, analysis.loss_span(train, statement), message).help(help))
    })
}

/// Whether a part of a snake_case column name is among the space-separated `words`.
fn is_named(column: &str, words: &str) -> bool {
    column.split('_').any(|part| words.split(' ').any(|word| word == part))
}

/// The side that an expression scores, if it is a live log-probability or score of an `answer`.
fn side(analysis: &Analysis, train: &Train, at: ExprRef) -> Option<Side> {
    let Op::Value(value) = analysis.graph.expr(at).op else {
        return None;
    };
    let (output, rollout) = train.forwards.iter().find_map(|pass| {
        let (output, _) = pass.outputs.iter().find(|(_, v)| *v == value)?;
        Some((*output, pass.rollout))
    })?;
    if !matches!(output, ForwardOutput::Logp | ForwardOutput::Score) {
        return None;
    }

    analysis.graph.dag.order().find_map(|id| {
        let node = analysis.graph.dag.node(id);
        match &node.kind {
            NodeKind::Answer { prompt, chat, text, rollout: answered, .. } if *answered == rollout => {
                Some(Side { at, output, rollout, prompt: *prompt, chat: *chat, text: *text, span: node.span })
            }
            _ => None,
        }
    })
}

/// The column that a response is taken from.
fn column<'f>(analysis: &'f Analysis, text: ExprRef) -> Option<&'f str> {
    let expr = analysis.graph.expr(text);
    match expr.op {
        Op::Value(v) => match analysis.definition(v) {
            Some(bound) => column(analysis, bound),
            None => Some(side_name(analysis, v)),
        },
        Op::OnText(TextOp::RemovePrefix | TextOp::Trim) => column(analysis, expr.args[0]),
        _ => None,
    }
}

/// A column's name in the program, or its key in the file if that name does not tell its side.
fn side_name<'f>(analysis: &'f Analysis, v: ValueId) -> &'f str {
    let key = analysis.graph.kinds().find_map(|kind| match kind {
        NodeKind::Load { data, columns, .. } => {
            let (index, _) = columns.iter().find(|(_, candidate)| *candidate == v)?;
            Some(analysis.graph.data[data.0 as usize].columns.get(*index)?.source.as_str())
        }
        _ => None,
    });
    let name = analysis.value_name(v);
    [name]
        .into_iter()
        .chain(key)
        .find(|candidate| is_named(candidate, CHOSEN) || is_named(candidate, REJECTED))
        .unwrap_or(name)
}

fn swapped_sides(
    analysis: &Analysis,
    train: &Train,
    statement: Span,
    raised: &Side,
    lowered: &Side,
) -> Option<Diagnostic> {
    let raised_column = column(analysis, raised.text)?;
    let lowered_column = column(analysis, lowered.text)?;
    if !is_named(raised_column, REJECTED) || !is_named(lowered_column, CHOSEN) {
        return None;
    }

    let message = format!("this loss raises `{raised_column}` and lowers `{lowered_column}`");
    // The subtraction that combines the two sides, and whether the lowered side comes first.
    let margin = analysis.parts(train.loss).into_iter().find_map(|e| {
        let expr = analysis.graph.expr(e);
        let (Op::Binary(Binary::Sub), [a, b]) = (&expr.op, &expr.args[..]) else {
            return None;
        };
        let a = analysis.parts(*a);
        let b = analysis.parts(*b);
        match (a.contains(&lowered.at), b.contains(&raised.at)) {
            (true, true) => Some((e, true)),
            _ if a.contains(&raised.at) && b.contains(&lowered.at) => Some((e, false)),
            _ => None,
        }
    });

    Some(match margin {
        Some((e, false)) => Diagnostic::warning(Code::PreferenceSides, analysis.program_span(e), message)
            .help("the chosen response comes first, the rejected one is subtracted"),
        _ => Diagnostic::warning(Code::PreferenceSides, analysis.loss_span(train, statement), message)
            .help("minimize `-log_sigmoid(…)` of the margin, with no further minus sign"),
    })
}

fn identical_sides(analysis: &Analysis, raised: &Side, lowered: &Side) -> Option<Diagnostic> {
    if raised.text != lowered.text || raised.prompt != lowered.prompt {
        return None;
    }
    let later = if raised.span.lo < lowered.span.lo { lowered } else { raised };
    let name = column(analysis, later.text).unwrap_or("response");
    let at = analysis.word(later.span, name).unwrap_or(later.span);
    let message = format!("both sides of this preference are `{name}`, so there is nothing to prefer");
    let diagnostic = Diagnostic::warning(Code::PreferenceSides, at, message);
    Some(diagnostic.help("one side is the chosen response, the other the rejected one"))
}

fn template_mismatch(analysis: &Analysis, raised: &Side, lowered: &Side) -> Option<Diagnostic> {
    let (with, without) = match (raised.chat, lowered.chat) {
        (true, false) => (raised, lowered),
        (false, true) => (lowered, raised),
        _ => return None,
    };
    let name = |s: &Side| analysis.graph.rollout(s.rollout).name.clone();
    let at = analysis.operand(without.prompt, without.span);
    let at = at.unwrap_or(without.span);
    let prompt = analysis.quote(at);
    let message = format!(
        "the prompt of `{}` uses the chat template, but the prompt of `{}` does not",
        name(with),
        name(without)
    );
    let diagnostic = Diagnostic::warning(Code::PreferenceSides, at, message);
    Some(diagnostic.help(format!("use `chat({})` on both sides", prompt.trim_matches('`'))))
}

fn reduction_mismatch(analysis: &Analysis, train: &Train, raised: &Side, lowered: &Side) -> Option<Diagnostic> {
    let parts = analysis.parts(train.loss);
    // A sum divided by its length is a mean.
    let divides = parts.iter().any(|e| matches!(analysis.graph.expr(*e).op, Op::Len(_)));
    if raised.output != ForwardOutput::Logp || divides {
        return None;
    }

    let token_reductions = |side: &Side| {
        let tokens = analysis.graph.rollout(side.rollout).tokens;
        let reduces_tokens =
            |e: &ExprRef| matches!(&analysis.graph.expr(*e).op, Op::Reduce { axes, .. } if axes.contains(&tokens));
        Vec::from_iter(parts.iter().copied().filter(|e| reduces_tokens(e) && analysis.parts(*e).contains(&side.at)))
    };
    let is_mean = |e: &ExprRef| matches!(analysis.graph.expr(*e).op, Op::Reduce { op: Reduce::Mean, .. });
    let of_raised = token_reductions(raised);
    let of_lowered = token_reductions(lowered);
    let (means, sums) = if of_raised.iter().all(is_mean) { (of_raised, of_lowered) } else { (of_lowered, of_raised) };
    if sums.is_empty() || sums.iter().any(is_mean) || !means.iter().all(is_mean) {
        return None;
    }

    let at = means.first()?;
    let message = "one response is averaged over its tokens, but the other is summed";
    let diagnostic = Diagnostic::warning(Code::PreferenceSides, analysis.program_span(*at), message);
    Some(diagnostic.help("reduce both the same way: sums as in DPO, or means as in SimPO"))
}
