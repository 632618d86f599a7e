//! M123: a number per response that is added at every token before a sum along the tokens.

use std::collections::BTreeSet;

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics: Vec<Diagnostic> = vec![];
    for (i, expr) in graph.exprs.iter().enumerate() {
        let Op::SuffixSum(axis) = expr.op else {
            continue;
        };
        for term in terms_of(analysis, expr.args[0]) {
            let ty = &graph.expr(term).ty;
            if ty.axes.is_empty() || ty.axes.contains(&axis) {
                continue;
            }
            let reads_reward = analysis.origins(term).into_iter().any(|v| analysis.is_reward(v));
            if !reads_reward {
                continue;
            }

            // Point at the use in the sum rather than at the binding.
            let sum_span = analysis.program_span(ExprRef(i as u32));
            let name_span = match graph.expr(term).op {
                Op::Value(v) => analysis.word(sum_span, analysis.value_name(v)),
                _ => None,
            };
            let span = name_span.unwrap_or_else(|| analysis.program_span(term));
            if diagnostics.iter().any(|d| d.span() == Some(span)) {
                continue;
            }

            let quoted = analysis.quote(span);
            let axis_name = &graph.axis(axis).name;
            let operand = quoted.trim_matches('`');
            diagnostics.push(
                Diagnostic::warning(
                    Code::RewardIntoTokenAxis,
                    span,
                    format!("{quoted} is counted once per token of `{axis_name}`"),
                )
                .help(format!("for a reward at the end of the response: `at_last({operand}, {axis_name})`")),
            );
        }
    }
    diagnostics
}

/// The terms of a sum, following bound names; a shared term appears once.
fn terms_of(analysis: &Analysis, root: ExprRef) -> BTreeSet<ExprRef> {
    let mut terms = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(e) = pending.pop() {
        if !seen.insert(e) {
            continue;
        }
        let expr = analysis.graph.expr(e);
        let defined = match &expr.op {
            Op::Value(v) => analysis.definition(*v).filter(|inner| is_sum(analysis, *inner)),
            _ => None,
        };
        match (defined, is_sum(analysis, e)) {
            (Some(inner), _) => pending.push(inner),
            (None, true) => pending.extend(&expr.args),
            (None, false) => {
                terms.insert(e);
            }
        }
    }
    terms
}

fn is_sum(analysis: &Analysis, e: ExprRef) -> bool {
    let op = &analysis.graph.expr(e).op;
    matches!(op, Op::Binary(Binary::Add | Binary::Sub) | Op::Unary(Unary::Neg))
}
