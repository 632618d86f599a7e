//! L006: a metric that is the same in every iteration.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Metric, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut all: Vec<&Metric> = graph.metrics.iter().collect();
    all.extend(graph.evals.iter().flat_map(|e| &e.metrics));
    all.extend(analysis.trains().flat_map(|(t, _)| &t.metrics));
    let changes = |m: &Metric| {
        analysis.parts(m.expr).into_iter().any(|e| {
            matches!(graph.expr(e).op, Op::Value(_) | Op::State(_) | Op::Iteration | Op::Index(_) | Op::AtLast(_))
        })
    };
    let constant = all.into_iter().filter(|m| !changes(m));
    constant
        .map(|m| {
            Diagnostic::warning(Code::ConstantMetric, m.span, format!("`log {}` never changes", m.name))
                .help("params are already recorded in the run's manifest")
        })
        .collect()
}
