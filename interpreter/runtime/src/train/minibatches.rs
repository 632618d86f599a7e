//! Minibatches: the rows that each update reads.

use rlhf_graph::{Graph, Train};
use rlhf_plan::layout::part;

use crate::data::permutation;
use crate::expr::Env;
use crate::fault::Result;
use crate::frame::{BatchRows, Frame, Rollout};

/// The positions in the frame that each update of an epoch reads; `key` seeds their order. `minibatch:` counts the rows of one
/// axis, and those of other datasets are spread evenly over the updates.
pub fn of_epoch(graph: &Graph, train: &Train, frame: &Frame, key: [u64; 4]) -> Result<Vec<BatchRows>> {
    let Some(over) = train.over.or(frame.rows.keys().next().copied()) else {
        return Ok(vec![]);
    };
    let main_axis = graph.origin(over);
    let positions = frame.env.shapes.positions(over, main_axis)?;
    let size = train.minibatch.unwrap_or(positions.len()).max(1);
    let count = positions.len().div_ceil(size);

    let order = |n: usize| {
        if train.shuffle && count > 1 { permutation(&key, n) } else { (0..n).collect() }
    };
    let minibatch = |chunk: &[usize]| BatchRows::from([(main_axis, chunk.iter().map(|i| positions[*i]).collect())]);
    let mut updates: Vec<BatchRows> = order(positions.len()).chunks(size).map(minibatch).collect();

    for (axis, rows) in frame.rows.iter().filter(|(axis, _)| **axis != main_axis) {
        // Repeat the rows if there are fewer than updates: a mean over no rows would count as 0.
        let order: Vec<usize> = order(rows.len()).into_iter().cycle().take(count.max(rows.len())).collect();
        for (i, update) in updates.iter_mut().enumerate() {
            update.insert(*axis, order[part(order.len(), count, i)].to_vec());
        }
    }
    Ok(updates)
}

/// The values of a minibatch, and its rollouts by forward call. `rows` are positions in the frame. A filtered axis
/// keeps the rows that are also in `rows`.
pub fn select(graph: &Graph, train: &Train, frame: &Frame, rows: &BatchRows) -> Result<(Env, Vec<Rollout>)> {
    let part = frame.select_with(graph, rows, |id| train.forwards.iter().any(|forward| forward.rollout == id))?;
    let rollouts = train.forwards.iter().map(|forward| part.input(graph, forward).cloned()).collect::<Result<_>>()?;
    Ok((part.env, rollouts))
}
