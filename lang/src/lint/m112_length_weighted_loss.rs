//! M112: one term of a loss weights tokens equally, another weights responses equally.

use super::analysis::Analysis;
use crate::diag::Level;
use crate::diag::{Code, Diagnostic};
use crate::graph::{AxisSize, ExprRef, Op, Reduce};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let live = analysis.live(train, false);
        let Some(pass) = analysis.policy_pass(train) else {
            continue;
        };

        let roll = graph.rollout(pass.rollout);
        let is_per_response = |e: &ExprRef| {
            live[e.0 as usize]
                && analysis.log_ratio(*e).is_none()
                && matches!(&graph.expr(*e).op, Op::Reduce { op: Reduce::Mean, axes, .. } if axes[..] == [roll.tokens])
        };
        let Some(per_response_term) = analysis.parts(train.loss).into_iter().find(is_per_response) else {
            continue;
        };

        // Look for another term that averages over rows and tokens at once.
        for e in analysis.parts(train.loss) {
            let Op::Reduce { op: Reduce::Mean, axes, .. } = &graph.expr(e).op else {
                continue;
            };
            let tokens = axes.iter().find(|a| graph.origin(**a) == graph.origin(roll.tokens));
            let over_rows = axes.iter().any(|a| graph.origin(*a) == graph.origin(roll.rows));
            if !over_rows || !live[e.0 as usize] {
                continue;
            }
            let Some(tokens) = tokens else {
                continue;
            };
            let AxisSize::Ragged(max) = graph.axis(*tokens).size else {
                continue;
            };

            let names: Vec<&str> = axes.iter().map(|a| graph.axis(*a).name.as_str()).collect();
            let token_axis = &graph.axis(*tokens).name;
            let axis_list = names.join(", ");
            let long = max;
            let short = (max / 8).max(1);
            let mut diagnostic = Diagnostic::warning(
                Code::LengthWeightedLoss,
                analysis.program_span(e),
                format!(
                    "a mean over `[{axis_list}]` gives a {long}-token response {}× the weight of a {short}-token one",
                    long / short
                ),
            )
            .label(analysis.program_span(per_response_term), "this term weights responses equally")
            .help(format!(
                "reduce both terms the same way: over `[{axis_list}]` at once, or over `{token_axis}` first"
            ));
            diagnostic.level = Level::Hint;
            diagnostics.push(diagnostic);
            break;
        }
    }
    diagnostics
}
