//! Which rows each update of a training reads.

use rlhf_lang::graph::{Graph, Train};
use rlhf_plan::layout::part;

use super::pass::{Batches, Pass};
use crate::data::permutation;
use crate::fault::Result;

/// The positions in the pass that each update of an epoch reads; `key` fixes their order. `minibatch:` counts the rows
/// of one axis, and those of other data sets are spread evenly over the updates.
pub fn of_epoch(graph: &Graph, train: &Train, pass: &Pass, key: [u64; 4]) -> Result<Vec<Batches>> {
    let Some(over) = train.over.or(pass.rows.keys().next().copied()) else {
        return Ok(vec![]);
    };
    let counted = graph.origin(over);
    let positions = pass.env.shapes.positions(over, counted)?;
    let size = train.minibatch.unwrap_or(positions.len()).max(1);
    let count = positions.len().div_ceil(size);
    let order = |n: usize| {
        if train.shuffle && count > 1 {
            permutation(&key, n)
        } else {
            (0..n).collect()
        }
    };
    let own =
        |chunk: &[usize]| Batches::from([(counted, chunk.iter().map(|i| positions[*i]).collect())]);
    let mut updates: Vec<Batches> = order(positions.len()).chunks(size).map(own).collect();
    for (axis, rows) in pass.rows.iter().filter(|(axis, _)| **axis != counted) {
        // An update without any would count their mean as 0.
        let order: Vec<usize> = order(rows.len())
            .into_iter()
            .cycle()
            .take(count.max(rows.len()))
            .collect();
        for (i, update) in updates.iter_mut().enumerate() {
            update.insert(*axis, order[part(order.len(), count, i)].to_vec());
        }
    }
    Ok(updates)
}
