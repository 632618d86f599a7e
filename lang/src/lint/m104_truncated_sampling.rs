//! M104: an importance ratio over responses that were sampled from a different distribution than the one that scores
//! them.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, NodeKind, Op, Sampling, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for id in analysis.graph.dag.order() {
        let node = analysis.graph.dag.node(id);
        let NodeKind::Generate { rollout, sampling, engine, .. } = &node.kind else {
            continue;
        };
        let sampling = node.kind.samplings().find(|options| truncation(options).is_some()).unwrap_or(sampling);
        // `renormalize: true` corrects the bias by truncating in the same way when scoring. That fails if an external
        // engine applies the filters in another order; `reordered` then names the engine and the filter.
        let reordered =
            engine.as_ref().and_then(|engine| Some((engine.kind.name(), engine.kind.reordered_filter(sampling)?)));
        let is_corrected = sampling.scored_truncation().is_some() && reordered.is_none();
        if is_corrected {
            continue;
        }
        let Some(option) = truncation(sampling) else {
            continue;
        };

        // Each probability ratio over this rollout: its index, and whether it divides by the sampler's probability.
        let ratios: Vec<(usize, bool)> = analysis
            .graph
            .exprs
            .iter()
            .enumerate()
            .filter(|(_, e)| matches!(e.op, Op::Unary(Unary::Exp)))
            .filter_map(|(i, e)| {
                let (a, b) = analysis.log_ratio(e.args[0])?;
                let is_to_sampler = analysis.producers.get(&b.value) == Some(&id);
                (a.rollout == *rollout && b.rollout == *rollout).then_some((i, is_to_sampler))
            })
            .collect();
        // Prefer the ratio to the sampling policy, if there is one.
        let to_sampler = ratios.iter().find(|(_, is_to_sampler)| *is_to_sampler);
        let Some((ratio, _)) = to_sampler.or(ratios.first()).copied() else {
            continue;
        };

        let name = &analysis.graph.rollout(*rollout).name;
        let help = match (sampling.truncation(), reordered) {
            (_, Some((engine, filter))) => format!("{engine} combines `top_p` and `{filter}` in its own order; use one of them, with `renormalize: true`"),
            (Some(_), None) => "add `renormalize: true` to score over the tokens that sampling keeps, or sample from the full distribution".into(),
            (None, None) => "sample from the full distribution when the loss uses an importance ratio".into(),
        };
        diagnostics.push(
            Diagnostic::warning(
                Code::TruncatedSampling,
                node.span,
                format!("{option} reshapes the distribution that `{name}.logp` is measured under; the ratio is biased"),
            )
            .label(analysis.program_span(ExprRef(ratio as u32)), "this ratio")
            .help(help),
        );
    }
    diagnostics
}

/// The sampling option that truncates the distribution, quoted for a message.
fn truncation(sampling: &Sampling) -> Option<String> {
    if sampling.temperature == 0.0 {
        return Some("`temperature: 0`".into());
    }
    match (sampling.top_p, sampling.top_k) {
        (Some(p), _) if p < 1.0 => Some(format!("`top_p: {p}`")),
        (_, Some(k)) => Some(format!("`top_k: {k}`")),
        _ => sampling.min_p.map(|p| format!("`min_p: {p}`")),
    }
}
