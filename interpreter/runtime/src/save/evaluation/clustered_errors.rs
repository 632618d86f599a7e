//! Standard errors over the rows of an evaluation, in which the copies of a prompt are one observation.
//!
//! Each [error](StandardError) is scaled to the clustered one and pinned. The names and metrics that read it are evaluated again.

use std::collections::BTreeMap;

use rlhf_comm::Combine;
use rlhf_formats::eval_row::standard_error;
use rlhf_graph::{AxisId, ExprRef, Graph, Metric, NodeKind, Scope, StandardError};
use rlhf_plan::job::STANDARD_ERROR;
use tch::Tensor;

use crate::expr::{self, Env};
use crate::fault::{Fault, Result};
use crate::frame::Frame;
use crate::setup::Setup;
use crate::value::{Value, align};

/// Makes every standard error along `axis` count each prompt once. Only rank 0 has the `numbers` of the rows' prompts, in order of
/// appearance. `graph` is that of the frame. Collective over the section.
pub(super) fn count_prompts_once(
    setup: &Setup,
    graph: &Graph,
    (eval, axis): (usize, AxisId),
    numbers: &[usize],
    frame: &mut Frame,
) -> Result<()> {
    let prompts = on_all_ranks(numbers, axis, &frame.env)?;
    if prompts.iter().copied().eq(0..prompts.len()) {
        return Ok(());
    }

    let mut errors = BTreeMap::new();
    let mut readers = vec![];
    for metric in &graph.evals[eval].metrics {
        let parts = graph.unfolded(metric.expr);
        let calls = Vec::from_iter(graph.standard_errors.iter().filter(|error| parts.contains(&error.expr)));
        if !calls.is_empty() {
            readers.push(metric);
        } else if graph.written_name(&metric.name) == STANDARD_ERROR {
            // Reports show the metric of this name as the error of the reward.
            setup.warn_once(own_formula_warning(metric));
        }
        errors.extend(calls.into_iter().map(|error| (error.expr, error)));
    }

    // Operands come first, so an error within another's sample is already corrected.
    let env = &mut frame.env;
    for error in errors.into_values().filter(|error| graph.origin(error.rows) == axis) {
        let plain = expr::eval(graph, error.expr, env)?;
        let factor = align(&clustering_factor(graph, error, &prompts, env)?, &plain.axes, &env.shapes)?;
        env.pinned.insert(error.expr, Value::num(plain.axes.clone(), &(plain.tensor()? * factor.tensor()?)));
        update_names(graph, eval, error.expr, env)?;
    }
    readers.into_iter().try_for_each(|metric| frame.report_metric(graph, metric))
}

/// Evaluates the names again that read a newly pinned error.
fn update_names(graph: &Graph, eval: usize, error: ExprRef, env: &mut Env) -> Result<()> {
    for id in graph.order(Scope::Eval(eval as u32)) {
        if let NodeKind::Map { expr, value } = graph.dag.node(id).kind
            && env.values.contains_key(&value)
            && graph.unfolded(expr).contains(&error)
        {
            let corrected = expr::eval_sharded(graph, expr, env)?;
            env.values.insert(value, corrected);
        }
    }
    Ok(())
}

/// Gives all ranks of the section the number per row that rank 0 has.
fn on_all_ranks(known: &[usize], axis: AxisId, env: &Env) -> Result<Vec<usize>> {
    let mut numbers = Vec::from_iter(known.iter().map(|number| *number as i64));
    numbers.resize(env.shapes.length(axis)?, 0);
    let numbers = Vec::<i64>::try_from(env.shapes.all_reduce(&Tensor::from_slice(&numbers), Combine::Sum))?;
    Ok(numbers.into_iter().map(|number| number as usize).collect())
}

/// The factor by which an error changes if each prompt is a cluster; NaN if there is only one.
fn clustering_factor(graph: &Graph, error: &StandardError, prompts: &[usize], env: &Env) -> Result<Value> {
    let positions = env.shapes.positions(error.rows, graph.origin(error.rows))?;
    if positions.is_empty() {
        return Ok(Value::scalar(1.0));
    }

    let factor_of = |values: &[f64]| {
        let scored = positions.iter().zip(values).filter(|(_, value)| !(env.has_unscored && value.is_nan()));
        let mean = scored.clone().map(|(_, value)| value).sum::<f64>() / scored.clone().count() as f64;

        let mut of_rows = vec![];
        let mut of_prompts = BTreeMap::new();
        for (row, value) in scored {
            of_rows.push(value - mean);
            *of_prompts.entry(prompts[*row]).or_insert(0.0) += value - mean;
        }
        match standard_error(&Vec::from_iter(of_prompts.into_values())).zip(standard_error(&of_rows)) {
            None => f64::NAN,
            Some((_, 0.0)) => 1.0,
            Some((clustered, plain)) => clustered / plain,
        }
    };

    let sample = expr::eval(graph, error.sample, env)?;
    let axes = Vec::from_iter(sample.axes.iter().copied().filter(|axis| *axis != error.rows));
    let rows_last = align(&sample, &[&axes[..], &[error.rows]].concat(), &env.shapes)?;
    let factors = Vec::from_iter(rows_last.numbers()?.chunks(positions.len()).map(factor_of));
    Value::from_f64(axes, &factors, &env.shapes)
}

fn own_formula_warning(Metric { name, span, .. }: &Metric) -> Fault {
    let message = format!("`{name}` is too small, because its formula counts each copy of a prompt");
    Fault::new(message).help("`standard_error(x, ROWS)` of `std.settings` counts each prompt once").at(*span)
}
