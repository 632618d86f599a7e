//! The rows that a training pass has to compute: those that the loss, a metric or an assertion reads.

use std::collections::BTreeSet;

use rlhf_graph::{ExprRef, Forward, Graph, Train};
use rlhf_plan::micro_batch::Lengths;

use crate::expr::{Env, demand};
use crate::fault::Result;
use crate::frame::Rollout;

/// The prompts that each forward call of a minibatch has to compute, ascending.
pub fn by_forward(graph: &Graph, train: &Train, env: &Env, rollouts: &[Rollout]) -> Result<Vec<Vec<usize>>> {
    let roots = Vec::from_iter(train.roots());
    let needed_prompts = |(forward, rollouts): (&Forward, &Rollout)| {
        let row_count = env.shapes.length(graph.rollout(forward.rollout).rows)?;
        let prompts_per_row = rollouts.prompts() / row_count.max(1);
        let rows = rows_read(graph, &roots, forward, env)?.into_iter();
        Ok(rows.flat_map(|row| row * prompts_per_row..(row + 1) * prompts_per_row).collect())
    };
    train.forwards.iter().zip(rollouts).map(needed_prompts).collect()
}

/// The positions in a minibatch that each forward call computes.
pub fn positions_by_forward(graph: &Graph, train: &Train, env: &Env) -> Result<Vec<BTreeSet<usize>>> {
    let roots = Vec::from_iter(train.roots());
    let computed_by = |forward: &Forward| {
        let axis = graph.rollout(forward.rollout).rows;
        let positions = env.shapes.positions(axis, graph.origin(axis))?;
        Ok(rows_read(graph, &roots, forward, env)?.into_iter().map(|row| positions[row]).collect())
    };
    train.forwards.iter().map(computed_by).collect()
}

/// Whether the loss reads no row of any forward call, because all of its rows were filtered out.
pub fn reads_nothing(graph: &Graph, train: &Train, env: &Env) -> Result<bool> {
    for forward in &train.forwards {
        if !rows_read(graph, &[train.loss], forward, env)?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// The rows of a forward call at which `roots` read one of its outputs.
fn rows_read(graph: &Graph, roots: &[ExprRef], forward: &Forward, env: &Env) -> Result<Vec<usize>> {
    let axis = graph.rollout(forward.rollout).rows;
    let read = demand(graph, roots, graph.origin(axis), &env.shapes)?;
    let positions = env.shapes.positions(axis, graph.origin(axis))?;
    let outputs = forward.outputs.iter().filter_map(|(_, value)| read.get(value));
    Ok((0..positions.len()).filter(|row| outputs.clone().any(|rows| rows[positions[*row]])).collect())
}
