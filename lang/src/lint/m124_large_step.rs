//! M124: a learning rate far above what is usual.

use std::collections::{BTreeMap, BTreeSet};

use super::analysis::Analysis;
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Expr, ExprRef, Graph, Init, Op, Schedule, Unary};

/// Threshold for full fine-tuning, whose usual rates are 1e-7 to 5e-5.
const FULL_LIMIT: f64 = 5e-4;
/// Threshold for adapters, whose usual rates are 1e-5 to 5e-4.
const ADAPTER_LIMIT: f64 = 5e-3;

pub(super) fn check(analysis: &Analysis) -> Vec<Diagnostic> {
    let graph = analysis.graph;
    let mut diagnostics = vec![];
    let mut reported = BTreeSet::new();
    for (train, _) in analysis.trains() {
        let model = graph.model(train.model);
        let Some(optim) = &model.optim else {
            continue;
        };
        if model.init == Init::Random {
            continue;
        }

        let (limit, usual, trained) = match model.lora {
            Some(_) => (ADAPTER_LIMIT, 1e-4, "an adapter"),
            None => (FULL_LIMIT, 1e-5, "full weights"),
        };
        let Some(largest) = largest(graph, optim.lr) else {
            continue;
        };
        let span = analysis.program_span(optim.lr);
        // Two blocks may train one model, and two models share one rate.
        if largest < limit || !reported.insert((span.file, span.lo, span.hi)) {
            continue;
        }

        let largest = rounded(largest);
        let factor = (largest / usual).round();
        diagnostics.push(
            Diagnostic::warning(
                Code::LargeStep,
                span,
                format!("a learning rate of {largest:e} on {trained} is {factor}× the usual one"),
            )
            .help(format!("{usual:e} is a common choice for {trained}")),
        );
    }
    diagnostics
}

/// Rounds a learning rate to two significant digits.
fn rounded(rate: f64) -> f64 {
    format!("{rate:.1e}").parse().unwrap_or(rate)
}

/// Estimates the peak of a learning-rate schedule from its values at the start, after a tenth, in the middle and at the
/// end of the run. A run that is measured in epochs is assumed to have 1,000 iterations.
fn largest(graph: &Graph, e: ExprRef) -> Option<f64> {
    let n = match graph.schedule {
        Schedule::Iterations(n) => n as f64,
        Schedule::Epochs(_) => 1000.0,
    };
    let probes = [1.0, (n / 10.0).ceil(), (n / 2.0).ceil(), n];
    let parts = parts(graph, e);
    probes.into_iter().filter_map(|i| evaluate(graph, &parts, i, n)).reduce(f64::max)
}

/// The subexpressions of `root`, operands first.
fn parts(graph: &Graph, root: ExprRef) -> BTreeSet<ExprRef> {
    let mut parts = BTreeSet::from([root]);
    let mut pending = vec![root];
    while let Some(e) = pending.pop() {
        pending.extend(graph.expr(e).args.iter().copied().filter(|a| parts.insert(*a)));
    }
    parts
}

/// Evaluates the last of `parts`, a scalar function of `iteration`, `iterations` and constants.
fn evaluate(graph: &Graph, parts: &BTreeSet<ExprRef>, iteration: f64, iterations: f64) -> Option<f64> {
    let mut values: BTreeMap<ExprRef, f64> = BTreeMap::new();
    for e in parts {
        let value = evaluate_op(graph.expr(*e), &values, iteration, iterations)?;
        values.insert(*e, value);
    }
    values.last_key_value().map(|(_, v)| *v)
}

fn evaluate_op(expr: &Expr, values: &BTreeMap<ExprRef, f64>, iteration: f64, iterations: f64) -> Option<f64> {
    let arg = |i: usize| values.get(expr.args.get(i)?).copied();
    Some(match &expr.op {
        Op::Number(v) => *v,
        Op::Iteration => iteration,
        Op::Iterations => iterations,
        Op::Unary(Unary::Neg) => -arg(0)?,
        Op::Unary(Unary::Sqrt) => arg(0)?.sqrt(),
        Op::Unary(Unary::Exp) => arg(0)?.exp(),
        Op::Clamp => arg(0)?.max(arg(1)?).min(arg(2)?),
        Op::Select => {
            if arg(0)? != 0.0 {
                arg(1)?
            } else {
                arg(2)?
            }
        }
        Op::Binary(b) => {
            let x = arg(0)?;
            let y = arg(1)?;
            let truth = |b: bool| f64::from(u8::from(b));
            match b {
                Binary::Add => x + y,
                Binary::Sub => x - y,
                Binary::Mul => x * y,
                Binary::Div => x / y,
                Binary::Pow => x.powf(y),
                Binary::Min => x.min(y),
                Binary::Max => x.max(y),
                Binary::Lt => truth(x < y),
                Binary::Le => truth(x <= y),
                Binary::Gt => truth(x > y),
                Binary::Ge => truth(x >= y),
                _ => return None,
            }
        }
        _ => return None,
    })
}
