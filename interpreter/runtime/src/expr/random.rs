//! `uniform`: Philox numbers, keyed by the seed, the call, the iteration and the element's position.

use rlhf_graph::{AxisId, Graph};
use rlhf_kernels::philox::{self, Stream};

use super::Env;
use crate::fault::Result;
use crate::value::{Shapes, Value, numel, ragged_of};

/// The parts of the Philox key that an [`Env`] supplies, apart from the iteration.
#[derive(Clone, Copy, Debug, Default)]
pub struct RandomKey {
    pub seed: u64,
    /// With `rounds:`, a batch is sampled in several rounds that are then joined. This is the current one, from 0. Rows
    /// are numbered on from the earlier rounds, so that each round draws different numbers.
    pub round: usize,
}

pub(super) fn uniform(graph: &Graph, call: u32, env: &Env, axes: &[AxisId], shapes: &Shapes) -> Result<Value> {
    let stream = Stream::new(env.random.seed, philox::hash(&format!("uniform {call}")), env.iteration as u64);
    let lengths = match ragged_of(axes, shapes) {
        Some((_, ragged)) => ragged.lengths(),
        None => vec![1; numel(axes, shapes)?],
    };

    let is_refilled = graph.refill.is_some_and(|refill| axes.contains(&refill.rows));
    let first_row = if is_refilled { env.random.round * lengths.len() } else { 0 };
    let numbers = (first_row as u64..)
        .zip(lengths)
        .flat_map(|(row, length)| (0..length as u32).map(move |position| stream.uniform(row, 0, position)));
    Value::from_f64(axes.to_vec(), &Vec::from_iter(numbers), shapes)
}
