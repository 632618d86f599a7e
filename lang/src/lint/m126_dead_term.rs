//! M126: a part of a loss that has no gradient.

use std::collections::BTreeSet;

use super::analysis::Analysis;
use super::m106_loss_ignores_model::self_ratio_help;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Train, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let differentiable = analysis.differentiable(train);
        // M106 covers a loss without any gradient.
        if !differentiable[train.loss.0 as usize] {
            continue;
        }

        for term in terms(analysis, train.loss) {
            let needs_gradient = is_penalty(analysis, term)
                || is_surrogate(analysis, train, term)
                || depends_on_policy(analysis, train, term);
            if differentiable[term.0 as usize] || !needs_gradient {
                continue;
            }

            let span = analysis.program_span(term);
            let name = analysis.model_name(train.model);
            let quoted = analysis.quote(span);
            let subject = match quoted.len() {
                ..=32 => quoted.as_str(),
                _ => "this",
            };
            diagnostics.push(
                Diagnostic::warning(
                    Code::DeadTerm,
                    span,
                    format!("{subject} does not depend on the trained weights of `{name}`: it has no gradient"),
                )
                .help(help(analysis, train, term)),
            );
            break;
        }
    }
    diagnostics
}

/// Advice for the likeliest reason why `term` has no gradient: it reads no model output, it divides a probability by
/// itself, an operation blocks the gradient, or it was computed above `train`.
fn help(analysis: &Analysis, train: &Train, term: ExprRef) -> String {
    let name = analysis.model_name(train.model);
    let blocked_gradient_help = || {
        let reads_live_value = analysis.live(train, true)[term.0 as usize];
        let has_stop = analysis.parts(term).iter().any(|e| analysis.graph.expr(*e).op == Op::Stop);
        let help = if has_stop {
            "`stop(…)` blocks the gradient; remove it to train on this term"
        } else {
            "comparisons and rounding have no gradient; penalize the excess instead, as in `max(x - limit, 0)`"
        };
        reads_live_value.then(|| help.into())
    };

    if analysis.origins(term).iter().all(|v| analysis.output(*v).is_none() && !analysis.logps.contains_key(v)) {
        return "a length or a reward changes the model only through the advantage: add it to the reward".into();
    }

    let outputs = analysis.leaves(term).into_iter().filter_map(|v| analysis.output(v));
    let verb =
        outputs.filter(|(pass, _)| pass.model == train.model).map(|(_, output)| output.name()).next().unwrap_or("logp");
    let self_ratio = self_ratio_help(analysis, train, term);
    self_ratio.or_else(blocked_gradient_help).unwrap_or_else(|| {
        format!("call `{verb}({name}, …)` inside `train {name}`; values computed above the block are constants")
    })
}

/// Whether a term is a KL or a squared error. A single value, such as the reference inside a KL, is not.
fn is_penalty(analysis: &Analysis, term: ExprRef) -> bool {
    analysis.parts(term).into_iter().any(|e| {
        let square = matches!(analysis.graph.expr(e).op, Op::Binary(Binary::Pow));
        let of_values = || !analysis.values_in(e).is_empty();
        analysis.kl(e).is_some() || (square && of_values())
    })
}

/// Whether a term contains a probability ratio of the trained model, which should have a gradient.
fn is_surrogate(analysis: &Analysis, train: &Train, term: ExprRef) -> bool {
    let ratio = |e| analysis.ratio(e).is_some_and(|(top, _)| top.model == train.model);
    analysis.parts(term).into_iter().any(ratio)
}

/// Whether training is meant to change a term: it reads an earlier pass of the trained model, or a property of its
/// responses.
fn depends_on_policy(analysis: &Analysis, train: &Train, term: ExprRef) -> bool {
    let comes_from_policy = |v| match analysis.output(v) {
        Some((pass, _)) => pass.model == train.model && analysis.producers.contains_key(&v),
        None => analysis.is_sampled(v) && analysis.policy_pass(train).is_some(),
    };
    let is_length =
        |e: &ExprRef| matches!(analysis.graph.expr(*e).op, Op::Len(_)) && analysis.policy_pass(train).is_some();
    analysis.origins(term).into_iter().any(comes_from_policy) || analysis.graph.unfolded(term).iter().any(is_length)
}

/// The terms of a loss, looking through signs, means and constant factors.
fn terms(analysis: &Analysis, root: ExprRef) -> BTreeSet<ExprRef> {
    let mut terms = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(e) = pending.pop() {
        if !seen.insert(e) {
            continue;
        }

        let expr = analysis.graph.expr(e);
        let is_constant = |a: &ExprRef| {
            analysis.values_in(*a).is_empty()
                && analysis.parts(*a).iter().all(|part| !matches!(analysis.graph.expr(*part).op, Op::Len(_)))
        };
        match &expr.op {
            _ if analysis.kl(e).or(analysis.log_ratio(e)).is_some() => {
                terms.insert(e);
            }
            Op::Binary(Binary::Add | Binary::Sub) => pending.extend(&expr.args),
            Op::Unary(Unary::Neg) | Op::Restrict(_) => pending.extend(&expr.args[..1]),
            Op::Reduce { op, .. } if op.properties().is_linear => pending.extend(&expr.args),
            Op::Binary(Binary::Mul | Binary::Div) if expr.args.iter().any(is_constant) => {
                pending.extend(expr.args.iter().filter(|a| !is_constant(a)));
            }
            Op::Binary(Binary::Div) if analysis.values_in(expr.args[1]).is_empty() => pending.push(expr.args[0]),
            _ => {
                terms.insert(e);
            }
        }
    }
    terms
}
