//! L006: a metric that is the same in every iteration.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Metric, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut metrics: Vec<&Metric> = graph.metrics.iter().collect();
    metrics.extend(graph.evals.iter().flat_map(|e| &e.metrics));
    metrics.extend(analysis.trains().flat_map(|(t, _)| &t.metrics));

    let changes = |metric: &Metric| {
        analysis.parts(metric.expr).into_iter().any(|e| {
            matches!(graph.expr(e).op, Op::Value(_) | Op::State(_) | Op::Iteration | Op::Index(_) | Op::AtLast(_))
        })
    };
    let constant = metrics.into_iter().filter(|metric| !changes(metric));
    constant
        .map(|metric| {
            Diagnostic::warning(Code::ConstantMetric, metric.span, format!("`log {}` never changes", metric.name))
                .help("params are already recorded in the run's manifest")
        })
        .collect()
}
