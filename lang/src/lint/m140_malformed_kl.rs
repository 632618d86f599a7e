//! M140: a sum over the vocabulary that resembles a KL penalty but is malformed.

use super::analysis::Analysis;
use super::signs::{Sign, Signs};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Reduce, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    if !analysis.graph.exprs.iter().any(|e| matches!(e.op, Op::OverVocabulary(..))) {
        return vec![];
    }
    let terms = analysis.trains().flat_map(|(train, _)| Signs::new(analysis, train).loss);
    terms
        .filter_map(|(e, sign)| {
            let diagnostic =
                Diagnostic::warning(Code::MalformedKl, analysis.program_span(e), mistake(analysis, e, sign)?);
            Some(diagnostic.help(
                "the KL is `sum(exp(p) * (p - q), V)`, added to the loss, where `p` and `q` are both `logp(…)[V]`",
            ))
        })
        .collect()
}

fn mistake(analysis: &Analysis, e: ExprRef, sign: Sign) -> Option<&'static str> {
    let graph = analysis.graph;
    let operands = |e: ExprRef, op: Op| (graph.expr(e).op == op).then(|| &graph.expr(e).args);
    let exponent = |e: ExprRef| Some(operands(e, Op::Unary(Unary::Exp))?[0]);

    // Match `sum(weight * (sides[0] - sides[1]), V)`, with the factors in either order.
    let Op::OverVocabulary(Reduce::Sum, _) = graph.expr(e).op else {
        return None;
    };
    let factors = operands(graph.expr(e).args[0], Op::Binary(Binary::Mul))?;
    let (weight, sides) =
        (0..2).find_map(|i| Some((factors[i], operands(factors[1 - i], Op::Binary(Binary::Sub))?)))?;

    if sides.contains(&weight) && exponent(weight).is_none() {
        return Some("this KL is weighted by log-probabilities instead of probabilities");
    }
    let p = exponent(weight).filter(|p| sides.contains(p))?;
    if sides.iter().any(|side| analysis.logp(*side).is_some()) {
        Some("one side of this KL covers only the sampled tokens: its `logp` has no vocabulary axis")
    } else if sides.iter().any(|side| exponent(*side).is_some()) {
        Some("this KL is given probabilities instead of log-probabilities")
    } else {
        let wrong_sign = if p == sides[0] { Sign::Minus } else { Sign::Plus };
        (sign == wrong_sign).then_some("this loss falls as the two distributions move apart: the KL has the wrong sign")
    }
}
