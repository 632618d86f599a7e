//! M103: a ratio of log-probabilities that were taken at different temperatures.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, NodeKind, Op, Unary, ValueId};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut found: Vec<Diagnostic> = vec![];
    // A ratio to the sampling policy takes precedence over one to a reference.
    let mut reported: Vec<(ValueId, bool)> = vec![];
    for (i, expr) in analysis.graph.exprs.iter().enumerate() {
        if !matches!(expr.op, Op::Unary(Unary::Exp)) {
            continue;
        }
        let Some((a, b)) = analysis.log_ratio(expr.args[0]) else {
            continue;
        };
        if a.rollout != b.rollout || a.temperature == b.temperature {
            continue;
        }
        // The cause is the operand that does not use the rollout's own temperature.
        let own = analysis.temperatures.get(&a.rollout).copied();
        let cause = if own == Some(a.temperature) { b.value } else { a.value };
        let sampled = matches!(analysis.producers.get(&b.value), Some(id)
            if matches!(analysis.graph.dag.node(*id).kind, NodeKind::Generate { .. }));
        if let Some(known) = reported.iter().position(|(value, _)| *value == cause) {
            if !sampled || reported[known].1 {
                continue;
            }
            reported.remove(known);
            found.remove(known);
        }
        reported.push((cause, sampled));
        let an = analysis.value_name(a.value);
        let bn = analysis.value_name(b.value);
        found.push(
            Diagnostic::error(
                Code::TemperatureMismatch,
                analysis.program_span(ExprRef(i as u32)),
                format!(
                    "this ratio compares `{an}` at temperature {} with `{bn}` at temperature {}",
                    a.temperature, b.temperature
                ),
            )
            .label(analysis.graph.value(a.value).span, format!("temperature {}", a.temperature))
            .label(analysis.graph.value(b.value).span, format!("temperature {}", b.temperature))
            .help("remove `temperature:` to score the rollout at its sampling temperature"),
        );
    }
    found
}
