//! The rows that a training pass has to read: what the loss and the metrics drop is not computed.

use rlhf_lang::graph::{ExprRef, Forward, ForwardOutput, Graph, Train};
use tch::Tensor;

use super::outputs::Places;
use super::pass::Drawn;
use crate::batch::TokenBatch;
use crate::expr::{Env, demand};
use crate::fault::Result;

/// The part of a rollout that a pass reads, and where its numbers lie among those of all.
pub struct Reached {
    /// Prompts with responses.
    pub rows: TokenBatch,
    /// Places among all, unless everything is read.
    part: Option<Places>,
    /// Indices of the prompts in the whole batch.
    prompts: Vec<usize>,
}

impl Reached {
    /// The place of one of its responses among all.
    pub fn response(&self, response: usize) -> usize {
        let group = self.rows.group;
        self.prompts[response / group] * group + response % group
    }

    /// A pass's numbers among those of all responses: 0 where nothing reads them.
    pub fn among_all(&self, output: ForwardOutput, numbers: &Tensor) -> Result<Tensor> {
        match &self.part {
            Some(places) => places.among_all(output, numbers),
            None => Ok(numbers.shallow_clone()),
        }
    }

    /// The pass's part of numbers of all responses.
    pub fn of(&self, output: ForwardOutput, numbers: &Tensor) -> Result<Tensor> {
        match &self.part {
            Some(places) => places.among_these(output, numbers),
            None => Ok(numbers.shallow_clone()),
        }
    }
}

/// What each live pass of a minibatch reads.
pub fn reached(graph: &Graph, train: &Train, env: &Env, drawn: &[Drawn]) -> Result<Vec<Reached>> {
    let metrics = train.metrics.iter().map(|m| m.expr);
    let roots: Vec<ExprRef> = std::iter::once(train.loss).chain(metrics).collect();
    let of = |(forward, drawn): (&Forward, &Drawn)| {
        let count = env.shapes.length(graph.rollout(forward.rollout).rows)?;
        part(&drawn.rows, &rows_read(graph, &roots, forward, env)?, count)
    };
    train.forwards.iter().zip(drawn).map(of).collect()
}

/// Whether the loss reads no row of any live pass: all that it is over were left out.
pub fn reads_nothing(graph: &Graph, train: &Train, env: &Env) -> Result<bool> {
    let is_unread =
        |forward| rows_read(graph, &[train.loss], forward, env).map(|rows| rows.is_empty());
    train
        .forwards
        .iter()
        .try_fold(true, |all, forward| Ok(all && is_unread(forward)?))
}

/// The rows of a pass at which `roots` read one of its outputs.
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
fn part(rows: &TokenBatch, own: &[usize], count: usize) -> Result<Reached> {
    if own.len() == count {
        return Ok(Reached {
            rows: rows.clone(),
            part: None,
            prompts: (0..rows.prompts.len()).collect(),
        });
    }
    let each = rows.prompts.len() / count.max(1);
    let prompts: Vec<usize> = own.iter().flat_map(|r| r * each..(r + 1) * each).collect();
    Ok(Reached {
        part: Some(Places::of(rows, rows.responses_of(&prompts))?),
        rows: rows.select(&prompts),
        prompts,
    })
}
