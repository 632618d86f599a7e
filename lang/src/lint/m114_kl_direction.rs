//! M114: a KL estimated from samples of the wrong model.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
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

        let p_name = analysis.value_name(p.value);
        let q_name = analysis.value_name(q.value);
        let p_model = analysis.model_name(p.model);
        let q_model = analysis.model_name(q.model);
        diagnostics.push(
            Diagnostic::warning(
                Code::KlDirection,
                analysis.program_span(e),
                format!("this KL estimator needs samples from `{p_model}`, but the samples come from `{q_model}`"),
            )
            .label(analysis.graph.value(p.value).span, format!("`{p_name}`: scored by `{p_model}`"))
            .help(format!("swap the arguments: `k3({q_name}, {p_name})`, the sampling model first")),
        );
    }
    diagnostics
}
