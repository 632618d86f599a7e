//! M116: the target of a critic depends on the critic as it is trained.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, ForwardOutput, Op};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let live = analysis.live(train, false);
        let values = Analysis::live_values(train);
        let is_critic_output = |v| {
            let outputs = train.forwards.iter().flat_map(|f| &f.outputs);
            outputs.into_iter().any(|(o, w)| *w == v && *o == ForwardOutput::Value)
        };
        let reads_critic = |e: ExprRef| {
            live[e.0 as usize] && analysis.values_in(e).into_iter().any(|v| values.contains(&v) && is_critic_output(v))
        };

        let target = analysis.parts(train.loss).into_iter().find(|e| {
            let expr = analysis.graph.expr(*e);
            // A regression error whose target also reads the critic.
            if let (Op::Binary(Binary::Sub), [a, b]) = (&expr.op, &expr.args[..])
                && reads_critic(*a)
                && reads_critic(*b)
            {
                return true;
            }
            let bootstraps = matches!(expr.op, Op::SuffixSum(_) | Op::PrefixSum(_) | Op::Shift { .. });
            bootstraps && reads_critic(*e)
        });
        let Some(target) = target else {
            continue;
        };

        let name = analysis.model_name(train.model);
        let source = analysis.values_in(target).into_iter().find(|v| values.contains(v));
        let mut diagnostic = Diagnostic::error(
            Code::CriticTargetLive,
            analysis.program_span(target),
            format!("the value target uses `{name}` as it is trained, so the gradient flows into the target"),
        );
        if let Some(v) = source {
            diagnostic = diagnostic.label(analysis.graph.value(v).span, "differentiable here");
        }
        diagnostics
            .push(diagnostic.help(format!("compute the target above `train {name}`, where its values are constants")));
    }
    diagnostics
}
