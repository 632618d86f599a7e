//! External rewards over values: one call for each element of the arguments.

use rlhf_graph::{AxisId, Elem, Reward};
use rlhf_workers::reward::{argument, argument_at};
use serde_json::Value as Json;

use crate::fault::Result;
use crate::value::{Shapes, Value, align};

/// The arguments of some `calls`, which are positions among the elements of `args`, broadcast to `axes`.
pub fn arguments(
    reward: &Reward,
    args: &[Value],
    axes: &[AxisId],
    shapes: &Shapes,
    calls: &[usize],
) -> Result<Vec<Vec<Json>>> {
    let mut by_call = vec![vec![]; calls.len()];
    for (position, arg) in args.iter().enumerate() {
        let scalars = align(arg, axes, shapes)?.scalars()?;
        for (call_args, call) in by_call.iter_mut().zip(calls) {
            call_args.push(argument_at(reward, position, &scalars[*call]));
        }
    }
    Ok(by_call)
}

/// The name of one of `count` calls in messages. `rows` has the data row at each position of their first axis.
pub fn call_name(call: usize, count: usize, rows: &[usize]) -> String {
    let per_row = count.checked_div(rows.len()).unwrap_or(0).max(1);
    match rows.get(call / per_row) {
        Some(row) if per_row == 1 => format!("row {}", row + 1),
        Some(row) => format!("row {}, response {}", row + 1, call % per_row + 1),
        None => format!("call {}", call + 1),
    }
}

/// The results of all calls as one value.
pub fn result(reward: &Reward, scores: &[f64], texts: &[String], axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    match reward.result {
        Elem::Text => {
            let texts = texts.iter().map(|text| Some(text.as_str().into()));
            Ok(Value::from_text(axes.to_vec(), texts.collect()))
        }
        Elem::Bool => {
            let flags: Vec<bool> = scores.iter().map(|x| *x != 0.0).collect();
            Value::from_bool(axes.to_vec(), &flags, shapes)
        }
        _ => Value::from_f64(axes.to_vec(), scores, shapes),
    }
}

/// The elements of an argument as JSON, in storage order.
pub(crate) fn cells(value: &Value, name: &str, elem: Elem) -> Result<Vec<Json>> {
    let scalars = value.scalars()?;
    Ok(scalars.iter().map(|x| argument(name, elem, x)).collect())
}
