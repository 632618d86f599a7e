//! M114: a KL estimated from samples of the wrong model.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut found = vec![];
    for i in 0..analysis.graph.exprs.len() {
        let e = ExprRef(i as u32);
        // A square is symmetric.
        if matches!(analysis.graph.expr(e).op, Op::Binary(Binary::Pow)) {
            continue;
        }
        let Some((p, q)) = analysis.kl(e) else {
            continue;
        };

        if analysis.is_sampler(p.model, p.rollout) || !analysis.is_sampler(q.model, p.rollout) || p.rollout != q.rollout
        {
            continue;
        }
        let a = analysis.value_name(p.value);
        let b = analysis.value_name(q.value);
        let of = analysis.model_name(p.model);
        let is = analysis.model_name(q.model);
        found.push(
            Diagnostic::warning(
                Code::KlDirection,
                analysis.program_span(e),
                format!("this KL estimator needs samples from `{of}`, but the samples come from `{is}`"),
            )
            .label(analysis.graph.value(p.value).span, format!("`{a}`: scored by `{of}`"))
            .help(format!("swap the arguments: `k3({b}, {a})`, the sampling model first")),
        );
    }
    found
}
