//! M103: a ratio of log-probabilities that were taken at different temperatures.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{ExprRef, NodeKind, Op, Unary, ValueId};

/// A log-probability that is reported for its temperature.
struct Cause {
    value: ValueId,
    /// Whether the reported ratio divides by the sampling policy.
    is_to_sampler: bool,
}

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics: Vec<Diagnostic> = vec![];
    // One entry per diagnostic.
    let mut reported: Vec<Cause> = vec![];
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
        let sampling_temperature = analysis.temperatures.get(&a.rollout).copied();
        let cause = if sampling_temperature == Some(a.temperature) { b.value } else { a.value };
        let is_to_sampler = matches!(analysis.producers.get(&b.value), Some(id)
            if matches!(analysis.graph.dag.node(*id).kind, NodeKind::Generate { .. }));

        // Report each cause once. A ratio to the sampling policy takes precedence over one to a reference.
        if let Some(earlier) = reported.iter().position(|earlier| earlier.value == cause) {
            if !is_to_sampler || reported[earlier].is_to_sampler {
                continue;
            }
            reported.remove(earlier);
            diagnostics.remove(earlier);
        }
        reported.push(Cause { value: cause, is_to_sampler });

        let a_name = analysis.value_name(a.value);
        let b_name = analysis.value_name(b.value);
        diagnostics.push(
            Diagnostic::error(
                Code::TemperatureMismatch,
                analysis.program_span(ExprRef(i as u32)),
                format!(
                    "this ratio compares `{a_name}` at temperature {} with `{b_name}` at temperature {}",
                    a.temperature, b.temperature
                ),
            )
            .label(analysis.graph.value(a.value).span, format!("temperature {}", a.temperature))
            .label(analysis.graph.value(b.value).span, format!("temperature {}", b.temperature))
            .help("remove `temperature:` to score the rollout at its sampling temperature"),
        );
    }
    diagnostics
}
