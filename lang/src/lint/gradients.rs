//! Finite-difference gradient of a loss at initialisation, with all responses identical. It decides cases that sign
//! analysis cannot, such as a log-probability that enters a loss twice with opposite signs.

use std::collections::BTreeMap;

use super::analysis::Analysis;
use crate::graph::{AxisSize, ExprRef, Op, Reduce, ValueId};

/// The assumed length of every response, chosen to differ from any likely coefficient.
pub(super) const TOKENS: f64 = 7.3;
/// The assumed value of every log-probability and score.
const LOGP: f64 = -0.1;
/// The finite-difference step for the local derivative.
pub(super) const NEAR: f64 = 1e-5;
/// A large step, which shows the overall trend of a loss that has a local minimum, such as DiscoPOP's.
pub(super) const FAR: f64 = 5.0;

/// The derivative of `loss` as all elements of a value move together; `None` if it depends on the data.
pub(super) fn gradient(analysis: &Analysis, loss: ExprRef, variable: ValueId, step: f64) -> Option<f64> {
    let parts = analysis.graph.unfolded(loss);
    let loss_at = |offset: f64| {
        let mut values: BTreeMap<ExprRef, f64> = BTreeMap::new();
        for e in &parts {
            let number = if analysis.graph.expr(*e).op == Op::Value(variable) {
                Some(LOGP + offset)
            } else {
                evaluate(analysis, *e, &values)
            };
            if let Some(number) = number {
                values.insert(*e, number);
            }
        }
        values.get(&loss).copied()
    };

    Some((loss_at(step)? - loss_at(-step)?) / (2.0 * step)).filter(|gradient| gradient.is_finite())
}

/// An expression's value, given the `values` of its operands; `None` if it depends on the data.
fn evaluate(analysis: &Analysis, e: ExprRef, values: &BTreeMap<ExprRef, f64>) -> Option<f64> {
    let graph = analysis.graph;
    let arg = |i: usize| values.get(&graph.expr(e).args[i]).copied();
    Some(match &graph.expr(e).op {
        Op::Number(x) => *x,
        Op::Bool(holds) => f64::from(*holds),
        Op::State(s) => graph.states[s.0 as usize].init.number()?,
        Op::Len(_) => TOKENS,
        Op::Value(v) => match analysis.definition(*v) {
            Some(bound) => *values.get(&bound)?,
            // A value without a producing node is a model output inside `train`.
            None if analysis.logps.contains_key(v) || !analysis.producers.contains_key(v) => LOGP,
            None if matches!(analysis.member(*v), Some((_, crate::graph::Member::Assistant))) => 1.0,
            None => return None,
        },
        Op::Restrict(_) | Op::Reduce { op: Reduce::Mean, .. } => arg(0)?,
        Op::Reduce { op: Reduce::Sum, axes, .. } if matches!(graph.axis(*axes.last()?).size, AxisSize::Ragged(_)) => {
            arg(0)? * TOKENS
        }
        Op::Reduce { op: Reduce::Sum, .. } => arg(0)?,
        Op::Select => arg(if arg(0)? == 0.0 { 2 } else { 1 })?,
        Op::Clamp => arg(0)?.max(arg(1)?).min(arg(2)?),
        Op::Unary(op) if !graph.expr(e).differentiable_args().is_empty() => op.apply(arg(0)?),
        Op::Binary(op) if !graph.expr(e).differentiable_args().is_empty() => op.apply(arg(0)?, arg(1)?),
        _ => return None,
    })
}
