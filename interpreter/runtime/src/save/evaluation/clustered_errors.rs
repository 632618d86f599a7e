//! Standard errors over the rows of an evaluation, in which the copies of a prompt are one observation.
//!
//! Functions are inlined in a graph, so `standard_error` is found by its form. Its value is pinned, and the names and metrics
//! that read it are evaluated again.

use rlhf_comm::Combine;
use rlhf_graph::{AxisId, Binary, Expr, ExprRef, Graph, Metric, NodeKind, Op, Reduce, Scope, Unary};
use rlhf_plan::eval_row::{EvalRow, by_prompt, standard_error};
use rlhf_plan::job::STANDARD_ERROR;
use tch::Tensor;

use crate::expr::{self, Env};
use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::setup::Setup;
use crate::value::{Value, align};

/// Makes every standard error along `axis` count each prompt once. Only rank 0 has `rows`. Collective over the section.
pub(super) fn count_prompts_once(
    setup: &Setup,
    eval: usize,
    axis: AxisId,
    rows: &[EvalRow],
    frame: &mut Frame,
) -> Result<()> {
    let graph = setup.graph;
    let prompts = prompt_numbers(rows, axis, &frame.env)?;
    if prompts.iter().copied().eq(0..prompts.len()) {
        return Ok(());
    }

    for metric in &graph.evals[eval].metrics {
        let errors = graph.unfolded(metric.expr).into_iter().filter_map(|id| StandardError::at(graph, id));
        let errors = Vec::from_iter(errors);
        if errors.is_empty() && looks_like_an_error(graph, metric) {
            setup.warn_once(own_formula_warning(metric));
        }
        for error in errors.iter().filter(|error| graph.origin(error.rows) == axis) {
            let value = error.clustered(graph, &prompts, &frame.env)?;
            frame.env.pinned.insert(error.id, value);
        }
    }

    let pinned = frame.env.pinned.keys().copied().collect();
    let reads_error = |root: ExprRef| !graph.unfolded(root).is_disjoint(&pinned);
    for id in graph.order(Scope::Eval(eval as u32)) {
        if let NodeKind::Map { expr, value } = graph.dag.node(id).kind
            && frame.env.values.contains_key(&value)
            && reads_error(expr)
        {
            let corrected = expr::eval_sharded(graph, expr, &frame.env)?;
            frame.env.values.insert(value, corrected);
        }
    }
    let mut readers = graph.evals[eval].metrics.iter().filter(|metric| reads_error(metric.expr));
    readers.try_for_each(|metric| frame.report_metric(graph, metric))
}

/// The number of each row's prompt, in order of appearance, on all ranks of the section.
fn prompt_numbers(rows: &[EvalRow], axis: AxisId, env: &Env) -> Result<Vec<usize>> {
    let mut numbers = vec![0; env.shapes.length(axis)?];
    for (number, copies) in (0i64..).zip(by_prompt(&Vec::from_iter(rows))) {
        copies.into_iter().for_each(|row| numbers[row] = number);
    }
    let numbers = Vec::<i64>::try_from(env.shapes.all_reduce(&Tensor::from_slice(&numbers), Combine::Sum))?;
    Ok(numbers.into_iter().map(|number| number as usize).collect())
}

/// A `multiple` of the standard error of the mean of `sample` along `rows`.
struct StandardError {
    id: ExprRef,
    sample: ExprRef,
    rows: AxisId,
    multiple: f64,
}

impl StandardError {
    /// Matches the body of `standard_error`, or `c * std(x, a) / sqrt(count(x, a))`.
    fn at(graph: &Graph, id: ExprRef) -> Option<StandardError> {
        let args = |id: ExprRef, op: Op| Some(resolved(graph, id)).filter(|expr| expr.op == op).map(|expr| &expr.args);
        let left_of = |id, op: Binary, right: f64| {
            args(id, Op::Binary(op)).filter(|args| graph.expr(args[1]).op == Op::Number(right)).map(|args| args[0])
        };
        let reduced = |id: ExprRef, wanted: Reduce| match resolved(graph, id) {
            Expr { op: Op::Reduce { op, axes, .. }, args, .. } if *op == wanted && axes.len() == 1 => {
                Some((args[0], axes[0]))
            }
            _ => None,
        };

        let root = graph.expr(id);
        let (multiple, spread, count) = match root.op {
            Op::Unary(Unary::Sqrt) => {
                let quotient = args(root.args[0], Op::Binary(Binary::Div))?;
                let (squares, _) = reduced(quotient[0], Reduce::Mean)?;
                let deviation = args(left_of(squares, Binary::Pow, 2.0)?, Op::Binary(Binary::Sub))?;
                let count = left_of(left_of(quotient[1], Binary::Max, 1.0)?, Binary::Sub, 1.0)?;
                (1.0, reduced(deviation[1], Reduce::Mean).filter(|(sample, _)| *sample == deviation[0])?, count)
            }
            Op::Binary(Binary::Div) => {
                let (multiple, spread) = without_constant_factor(graph, root.args[0]);
                (multiple, reduced(spread, Reduce::Std)?, args(root.args[1], Op::Unary(Unary::Sqrt))?[0])
            }
            _ => return None,
        };
        let (sample, rows) = spread;
        (reduced(count, Reduce::Count)? == spread).then_some(StandardError { id, sample, rows, multiple })
    }

    /// The error with each prompt as a cluster; none if there is only one.
    fn clustered(&self, graph: &Graph, prompts: &[usize], env: &Env) -> Result<Value> {
        let axes = &graph.expr(self.id).ty.axes;
        let positions = env.shapes.positions(self.rows, graph.origin(self.rows))?;
        if positions.is_empty() {
            return expr::eval(graph, self.id, env);
        }

        let error_of = |values: &[f64]| {
            let scored = positions.iter().zip(values).filter(|(_, value)| !(env.has_unscored && value.is_nan()));
            let count = scored.clone().count() as f64;
            let mean = scored.clone().map(|(_, value)| value).sum::<f64>() / count;

            let mut deviations = vec![None; prompts.len()];
            for (row, value) in scored {
                *deviations[prompts[*row]].get_or_insert(0.0) += (value - mean) / count;
            }
            self.multiple * standard_error(&Vec::from_iter(deviations.into_iter().flatten())).unwrap_or(f64::NAN)
        };
        let samples = align(&expr::eval(graph, self.sample, env)?, &[&axes[..], &[self.rows]].concat(), &env.shapes)?;
        let errors = Vec::from_iter(samples.numbers()?.chunks(positions.len()).map(error_of));
        Value::from_f64(axes.clone(), &errors, &env.shapes)
    }
}

/// An expression, or the one that it is a name for.
fn resolved(graph: &Graph, id: ExprRef) -> &Expr {
    graph.definition(id).map_or(graph.expr(id), |definition| resolved(graph, definition))
}

/// `c` and `x` of a product with a constant; otherwise 1 and the expression itself.
fn without_constant_factor(graph: &Graph, id: ExprRef) -> (f64, ExprRef) {
    let Expr { op: Op::Binary(Binary::Mul), args, .. } = resolved(graph, id) else { return (1.0, id) };
    match (&resolved(graph, args[0]).op, &resolved(graph, args[1]).op) {
        (Op::Number(constant), _) => (*constant, args[1]),
        (_, Op::Number(constant)) => (*constant, args[0]),
        _ => (1.0, id),
    }
}

/// Whether a metric is called a standard error, or has the square root of a count as one does.
fn looks_like_an_error(graph: &Graph, metric: &Metric) -> bool {
    let scalars = |root| graph.unfolded(root).into_iter().filter(|id| graph.expr(*id).ty.axes.is_empty());
    let roots = scalars(metric.expr).filter(|id| graph.expr(*id).op == Op::Unary(Unary::Sqrt));
    let is_count = |id| matches!(graph.expr(id).op, Op::Len(_) | Op::Reduce { op: Reduce::Count, .. });
    metric.name.contains(STANDARD_ERROR) || roots.flat_map(scalars).any(is_count)
}

fn own_formula_warning(Metric { name, span, .. }: &Metric) -> Fault {
    let message = format!("if `{name}` is a margin of error, it is too small: it counts each copy of a prompt");
    Fault::new(message).help("`standard_error(x, ROWS)` of `std.settings` counts each prompt once").at(*span)
}
