//! M128: the two sides of a preference are swapped, the same, or taken differently.

use std::collections::BTreeSet;

use super::analysis::Analysis;
use super::signs::{Sign, Signs};
use crate::diag::Diagnostic;
use crate::graph::{
    Binary, ExprRef, ForwardOutput, NodeKind, Op, Reduce, RolloutId, TextOp, Train,
};
use crate::source::Span;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let trains = analysis.trains();
    trains
        .filter_map(|(train, span)| of(analysis, train, span))
        .collect()
}

/// A response of the data that a loss reads through the model it trains.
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

fn of(analysis: &Analysis, train: &Train, span: Span) -> Option<Diagnostic> {
    let signs = Signs::new(analysis, train);
    let side = |sign: Sign| {
        let mut found = signs.loss.iter().filter(move |(_, s)| **s == sign);
        found.find_map(|(e, _)| side(analysis, train, *e))
    };
    let (raised, lowered) = (side(Sign::Minus)?, side(Sign::Plus)?);
    if raised.output != lowered.output {
        return None;
    }
    swapped(analysis, train, span, &raised, &lowered)
        .or_else(|| same(analysis, &raised, &lowered))
        .or_else(|| templates(analysis, &raised, &lowered))
        .or_else(|| lengths(analysis, train, &raised, &lowered))
}

fn side(analysis: &Analysis, train: &Train, at: ExprRef) -> Option<Side> {
    let Op::Value(value) = analysis.graph.expr(at).op else {
        return None;
    };
    let (output, rollout) = train.forwards.iter().find_map(|f| {
        let (output, _) = f.outputs.iter().find(|(_, v)| *v == value)?;
        Some((*output, f.rollout))
    })?;
    if !matches!(output, ForwardOutput::Logp | ForwardOutput::Score) {
        return None;
    }
    analysis.graph.dag.order().find_map(|id| {
        let node = analysis.graph.dag.node(id);
        match &node.kind {
            NodeKind::Answer {
                prompt,
                chat,
                text,
                rollout: made,
                ..
            } if *made == rollout => Some(Side {
                at,
                output,
                rollout,
                prompt: *prompt,
                chat: *chat,
                text: *text,
                span: node.span,
            }),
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
            None => Some(analysis.value_name(v)),
        },
        Op::OnText(TextOp::RemovePrefix | TextOp::Trim) => column(analysis, expr.args[0]),
        _ => None,
    }
}

fn swapped(
    analysis: &Analysis,
    train: &Train,
    statement: Span,
    raised: &Side,
    lowered: &Side,
) -> Option<Diagnostic> {
    let columns = (
        column(analysis, raised.text)?,
        column(analysis, lowered.text)?,
    );
    if columns != ("rejected", "chosen") {
        return None;
    }
    let message = "this loss raises `rejected` and lowers `chosen`";
    // Where the two meet, and which of them comes first there.
    let meet = analysis.parts(train.loss).into_iter().find_map(|e| {
        let expr = analysis.graph.expr(e);
        let (Op::Binary(Binary::Sub), [a, b]) = (&expr.op, &expr.args[..]) else {
            return None;
        };
        let (a, b) = (analysis.parts(*a), analysis.parts(*b));
        match (a.contains(&lowered.at), b.contains(&raised.at)) {
            (true, true) => Some((e, true)),
            _ if a.contains(&raised.at) && b.contains(&lowered.at) => Some((e, false)),
            _ => None,
        }
    });
    Some(match meet {
        Some((e, false)) => Diagnostic::warning("M128", analysis.home(e), message)
            .help("the chosen response comes first, the rejected one is subtracted"),
        _ => Diagnostic::warning("M128", analysis.loss_place(train, statement), message).help(
            "a preference loss is `-log_sigmoid(…)` of the margin, and is minimized as it is",
        ),
    })
}

fn same(analysis: &Analysis, raised: &Side, lowered: &Side) -> Option<Diagnostic> {
    if raised.text != lowered.text || raised.prompt != lowered.prompt {
        return None;
    }
    let later = if raised.span.lo < lowered.span.lo {
        lowered
    } else {
        raised
    };
    let name = column(analysis, later.text).unwrap_or("response");
    let at = analysis.word(later.span, name).unwrap_or(later.span);
    let message =
        format!("both sides of this preference are `{name}`, so there is nothing to prefer");
    let d = Diagnostic::warning("M128", at, message);
    Some(d.help("one side is the chosen response, the other the rejected one"))
}

fn templates(analysis: &Analysis, raised: &Side, lowered: &Side) -> Option<Diagnostic> {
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
        "the prompt of `{}` goes through the chat template, that of `{}` does not",
        name(with),
        name(without)
    );
    let d = Diagnostic::warning("M128", at, message);
    Some(d.help(format!(
        "`chat({})` on both sides",
        prompt.trim_matches('`')
    )))
}

fn lengths(
    analysis: &Analysis,
    train: &Train,
    raised: &Side,
    lowered: &Side,
) -> Option<Diagnostic> {
    let parts = analysis.parts(train.loss);
    // A sum divided by its length is a mean.
    let divides = parts
        .iter()
        .any(|e| matches!(analysis.graph.expr(*e).op, Op::Len(_)));
    if raised.output != ForwardOutput::Logp || divides {
        return None;
    }
    let taken = |side: &Side| {
        let tokens = analysis.graph.rollout(side.rollout).tokens;
        let over = parts
            .iter()
            .filter_map(|e| match &analysis.graph.expr(*e).op {
                Op::Reduce { op, axes, .. } if axes.contains(&tokens) => {
                    Some((*op == Reduce::Mean, *e))
                }
                _ => None,
            });
        over.filter(|(_, e)| analysis.parts(*e).contains(&side.at))
            .collect::<BTreeSet<(bool, ExprRef)>>()
    };
    let (a, b) = (taken(raised), taken(lowered));
    let all = |set: &BTreeSet<(bool, ExprRef)>, mean: bool| {
        !set.is_empty() && set.iter().all(|(m, _)| *m == mean)
    };
    let mean = match (
        all(&a, true) && all(&b, false),
        all(&a, false) && all(&b, true),
    ) {
        (true, _) => &a,
        (_, true) => &b,
        _ => return None,
    };
    let (_, at) = mean.first()?;
    let message = "one response counts by the mean over its tokens, the other by their sum";
    let d = Diagnostic::warning("M128", analysis.home(*at), message);
    Some(d.help("reduce both the same way: sums as in DPO, or means as in SimPO"))
}
