//! M106: a loss that does not depend on the model it trains.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Train};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, span) in analysis.trains() {
        if analysis.differentiable(train)[train.loss.0 as usize] {
            continue;
        }

        let name = analysis.model_name(train.model);
        let behind_stop = analysis.live(train, true)[train.loss.0 as usize];
        let help = if analysis.live(train, false)[train.loss.0 as usize] {
            self_ratio_help(analysis, train, train.loss)
                .unwrap_or_else(|| "a comparison, a count or a rounding has no gradient".into())
        } else if behind_stop {
            "every differentiable value is inside `stop`".to_string()
        } else {
            format!("gradients flow through `logp({name}, roll)` and `entropy({name}, roll)` inside `train {name}`")
        };

        diagnostics.push(
            Diagnostic::error(
                Code::LossIgnoresModel,
                analysis.loss_span(train, span),
                format!("this loss does not depend on `{name}`; every gradient is zero"),
            )
            .help(help),
        );
    }
    diagnostics
}

/// Help for a ratio of a live log-probability to itself within `root`, if there is one.
pub(super) fn self_ratio_help(analysis: &Analysis, train: &Train, root: ExprRef) -> Option<String> {
    let live = Analysis::live_values(train);
    analysis.parts(root).into_iter().find_map(|e| {
        let expr = analysis.graph.expr(e);
        let is_self_difference = matches!(expr.op, Op::Binary(Binary::Sub)) && expr.args[0] == expr.args[1];
        let logp = analysis.logp(*expr.args.first()?).filter(|_| is_self_difference)?;
        let name = analysis.value_name(logp.value);
        let roll = &analysis.graph.rollout(logp.rollout).name;
        live.contains(&logp.value).then(|| {
            format!("this divides `{name}` by itself, which is 1; an importance ratio is `exp({name} - {roll}.logp)`")
        })
    })
}
