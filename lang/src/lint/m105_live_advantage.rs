//! M105: the advantage depends on live values, so the gradient flows through it.
//!
//! A value is *live* if the `train` block recomputes it, with gradients, for every update.

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, ExprRef, Op, Unary};

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let mut diagnostics = vec![];
    for (train, _) in analysis.trains() {
        let live = analysis.live(train, false);
        let is_live = |e: ExprRef| live[e.0 as usize];
        let is_live_probability = |e: ExprRef| {
            let is_logp_or_ratio = match analysis.graph.expr(e).op {
                Op::Value(v) => analysis.logps.contains_key(&v),
                _ => analysis.ratio(e).is_some(),
            };
            is_logp_or_ratio && is_live(e)
        };

        for e in analysis.parts(train.loss) {
            let expr = analysis.graph.expr(e);
            if !matches!(expr.op, Op::Binary(Binary::Mul)) {
                continue;
            }
            let a = expr.args[0];
            let b = expr.args[1];
            let advantage = match (is_live_probability(a), is_live_probability(b)) {
                (true, false) => b,
                (false, true) => a,
                _ => continue,
            };
            if !is_live(advantage) || !reads_a_reward(analysis, advantage) {
                continue;
            }

            let values = Analysis::live_values(train);
            let source = analysis.parts(advantage).into_iter().find_map(|p| match analysis.graph.expr(p).op {
                Op::Value(v) if values.contains(&v) => Some(v),
                _ => None,
            });
            let name = source.map_or("a differentiable value", |v| analysis.value_name(v));

            // If the only live factor is a weight beside the advantage, point at that weight.
            let factors = factors(analysis, advantage).into_iter();
            let live_factors: Vec<ExprRef> = factors.filter(|f| is_live(*f)).collect();
            if let [weight] = live_factors[..]
                && !reads_a_reward(analysis, weight)
            {
                let message = format!("this weight depends on `{name}`, so the gradient flows through it too");
                let diagnostic = Diagnostic::error(Code::LiveAdvantage, analysis.program_span(weight), message);
                let text = analysis.quote(analysis.program_span(weight));
                let stopped = match text.trim_matches('`') {
                    "this" => "wrapping it in `stop(…)`".to_string(),
                    text => format!("`stop({text})`"),
                };
                diagnostics.push(diagnostic.help(format!("{stopped} makes it a constant")));
                break;
            }

            let span = analysis.program_span(advantage);
            diagnostics.push(
                Diagnostic::error(
                    Code::LiveAdvantage,
                    span,
                    format!("this advantage depends on `{name}`, so the gradient flows through it"),
                )
                .help("wrap it in `stop(…)`, or compute it above `train`, to make it a constant"),
            );
            break;
        }
    }
    diagnostics
}

/// The factors of a product.
fn factors(analysis: &Analysis, e: ExprRef) -> Vec<ExprRef> {
    let expr = analysis.graph.expr(e);
    match expr.op {
        Op::Binary(Binary::Mul) | Op::Unary(Unary::Neg) => {
            expr.args.iter().flat_map(|a| factors(analysis, *a)).collect()
        }
        _ => vec![e],
    }
}

/// Whether an expression reads more than log-probabilities, which alone form an estimator and not an advantage.
fn reads_a_reward(analysis: &Analysis, e: ExprRef) -> bool {
    analysis.parts(e).into_iter().any(|p| match analysis.graph.expr(p).op {
        Op::Value(v) => !analysis.logps.contains_key(&v),
        _ => false,
    })
}
