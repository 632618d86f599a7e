//! The rows that a training pass has to compute: those that the loss or a metric reads.

use rlhf_lang::graph::{ExprRef, Forward, ForwardOutput, Graph, Train};
use tch::Tensor;

use crate::batch::TokenBatch;
use crate::expr::{Env, demand};
use crate::fault::Result;
use crate::frame::{ResponseIndex, Rollout};

/// The part of a rollout that a forward call has to compute.
pub struct NeededRows {
    /// Prompts with responses.
    pub rows: TokenBatch,
    /// Index into the whole rollout; `None` for all of it.
    part: Option<ResponseIndex>,
    /// Indices of the prompts in the whole batch.
    prompts: Vec<usize>,
}

impl NeededRows {
    /// The index of one of its responses in the whole rollout.
    pub fn response(&self, response: usize) -> usize {
        let group = self.rows.group;
        self.prompts[response / group] * group + response % group
    }

    /// Scatters an output over the whole rollout, with 0 where nothing reads it.
    pub fn scatter(&self, output: ForwardOutput, outputs: &Tensor) -> Result<Tensor> {
        match &self.part {
            Some(index) => index.scatter(output, outputs),
            None => Ok(outputs.shallow_clone()),
        }
    }

    /// Gathers the needed part of an output over the whole rollout.
    pub fn gather(&self, output: ForwardOutput, outputs: &Tensor) -> Result<Tensor> {
        match &self.part {
            Some(index) => index.gather(output, outputs),
            None => Ok(outputs.shallow_clone()),
        }
    }
}

/// The needed rows of each forward call of a minibatch.
pub fn by_forward(
    graph: &Graph,
    train: &Train,
    env: &Env,
    rollouts: &[Rollout],
) -> Result<Vec<NeededRows>> {
    let metrics = train.metrics.iter().map(|m| m.expr);
    let roots: Vec<ExprRef> = std::iter::once(train.loss).chain(metrics).collect();
    let of = |(forward, rollouts): (&Forward, &Rollout)| {
        let count = env.shapes.length(graph.rollout(forward.rollout).rows)?;
        part(
            &rollouts.rows,
            &rows_read(graph, &roots, forward, env)?,
            count,
        )
    };
    train.forwards.iter().zip(rollouts).map(of).collect()
}

/// Whether the loss reads no row of any forward call, because all of its rows were filtered out.
pub fn reads_nothing(graph: &Graph, train: &Train, env: &Env) -> Result<bool> {
    let is_unread =
        |forward| rows_read(graph, &[train.loss], forward, env).map(|rows| rows.is_empty());
    train
        .forwards
        .iter()
        .try_fold(true, |all, forward| Ok(all && is_unread(forward)?))
}

/// The rows of a forward call at which `roots` read one of its outputs.
fn rows_read(graph: &Graph, roots: &[ExprRef], forward: &Forward, env: &Env) -> Result<Vec<usize>> {
    let axis = graph.rollout(forward.rollout).rows;
    let read = demand(graph, roots, graph.origin(axis), &env.shapes)?;
    let positions = env.shapes.positions(axis, graph.origin(axis))?;
    let outputs = forward
        .outputs
        .iter()
        .filter_map(|(_, value)| read.get(value));
    Ok((0..positions.len())
        .filter(|row| outputs.clone().any(|rows| rows[positions[*row]]))
        .collect())
}

/// The prompts of some of the rows, out of `count`.
fn part(rows: &TokenBatch, own: &[usize], count: usize) -> Result<NeededRows> {
    if own.len() == count {
        return Ok(NeededRows {
            rows: rows.clone(),
            part: None,
            prompts: (0..rows.prompts.len()).collect(),
        });
    }
    let each = rows.prompts.len() / count.max(1);
    let prompts: Vec<usize> = own.iter().flat_map(|r| r * each..(r + 1) * each).collect();
    Ok(NeededRows {
        part: Some(ResponseIndex::of(rows, rows.responses_of(&prompts))?),
        rows: rows.select(&prompts),
        prompts,
    })
}
