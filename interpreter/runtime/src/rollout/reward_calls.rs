//! External rewards over values: one call for each element of the arguments.

use rlhf_lang::graph::{AxisId, Elem, Reward};
use rlhf_workers::reward::{Pool, RunContext, Scored, argument};
use serde_json::Value as Json;

use crate::fault::Result;
use crate::value::{Shapes, Value, align, numel};

/// The prepared calls of a reward. They hold no tensors, so that several rewards can be called concurrently.
pub struct RewardCalls {
    /// The arguments of each call.
    calls: Vec<Vec<Json>>,
    /// The rows of the data set that the first axis is over.
    rows: Vec<usize>,
}

impl RewardCalls {
    /// One call for each element of the arguments, broadcast to `axes`. `rows` has the data row at each position of the first axis.
    pub fn new(
        reward: &Reward,
        args: &[Value],
        axes: &[AxisId],
        shapes: &Shapes,
        rows: &[usize],
    ) -> Result<RewardCalls> {
        let columns = args
            .iter()
            .zip(&reward.params)
            .map(|(arg, (name, elem))| cells(&align(arg, axes, shapes)?, name, *elem))
            .collect::<Result<Vec<_>>>()?;
        let calls = (0..numel(axes, shapes)?)
            .map(|i| columns.iter().map(|column| column[i].clone()).collect())
            .collect();
        Ok(RewardCalls {
            calls,
            rows: rows.to_vec(),
        })
    }

    /// The data row of each call; empty if the arguments have no axis of rows.
    pub fn rows(&self) -> impl Iterator<Item = usize> {
        let each = self.calls.len().checked_div(self.rows.len()).unwrap_or(0);
        self.rows
            .iter()
            .flat_map(move |row| std::iter::repeat_n(*row, each))
    }

    /// Runs the calls in a worker pool.
    pub fn make(&self, pool: &Pool, setting: &RunContext) -> rlhf_base::Result<Scored> {
        let each = self.calls.len().checked_div(self.rows.len());
        let each = each.unwrap_or(0).max(1);
        let place = |i: usize| match self.rows.get(i / each) {
            Some(row) if each == 1 => format!("row {}", row + 1),
            Some(row) => format!("row {}, response {}", row + 1, i % each + 1),
            None => format!("call {}", i + 1),
        };
        pool.score(&self.calls, setting, &place)
    }
}

/// The results of all calls as one value.
pub fn result(reward: &Reward, scored: &Scored, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let scores = &scored.values;
    match reward.result {
        Elem::Text => {
            let texts = scored.texts.iter().map(|text| Some(text.as_str().into()));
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
