//! M117: an evaluation that samples once per prompt.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisSize, NodeKind, Scope};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics = vec![];
    for id in graph.dag.order() {
        let node = graph.dag.node(id);
        let (Scope::Eval(eval), NodeKind::Generate { rollout, sampling, .. }) = (node.scope, &node.kind) else {
            continue;
        };
        let roll = graph.rollout(*rollout);
        // With `eval_temperature=`, the file may repeat its prompts.
        let is_asked = graph.evals[eval as usize].copies() > 1
            || graph.params.iter().any(|param| param.name == "eval_temperature" && param.overridden);
        if sampling.temperature == 0.0 || roll.group.is_some() || is_asked {
            continue;
        }

        // The standard error of a rate near one half.
        let standard_error = match graph.axis(roll.rows).size {
            AxisSize::Fixed(n) => format!(" by ±{:.1} %", 50.0 / (n as f64).sqrt()),
            _ => String::new(),
        };
        diagnostics.push(
            Diagnostic::warning(
                Code::NoisyEval,
                node.span,
                format!(
                    "this evaluation samples once per prompt at temperature {}; its rates will vary{standard_error}",
                    sampling.temperature
                ),
            )
            .help("`temperature: 0` is greedy; `[G: 8, T: …]` averages over eight responses per prompt"),
        );
    }
    diagnostics
}
