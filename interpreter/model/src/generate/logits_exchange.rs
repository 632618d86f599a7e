//! From vocabulary-parallel logits to whole rows: all rows on every rank, or a share of the rows on each.

use std::ops::Range;

use rlhf_comm::Group;
use rlhf_plan::layout::part;
use tch::Tensor;

use crate::fault::Result;

/// All-gathers the members' shards `[rows, local vocabulary]` into `[rows, vocabulary]`.
pub(super) fn all_gather(group: &dyn Group, shard: &Tensor, vocabulary: usize) -> Result<Tensor> {
    let members = group.members().len();
    if members == 1 {
        return Ok(shard.shallow_clone());
    }

    // Shards differ by at most one token, and an all-gather needs equal sizes.
    let (rows, width) = shard.size2()?;
    let widest = vocabulary.div_ceil(members) as i64;
    let padded = if width == widest { shard.contiguous() } else { shard.constant_pad_nd([0, widest - width]) };
    let gathered = Tensor::empty([members as i64, rows, widest], (shard.kind(), shard.device()));
    group.all_gather(&padded, &gathered)?;

    let shards = gathered.unbind(0).into_iter().zip(part_sizes(vocabulary, members));
    Ok(Tensor::cat(&Vec::from_iter(shards.map(|(shard, width)| shard.narrow(1, 0, width))), 1))
}

/// The rows that [`all_to_all`] gives this rank; possibly none.
pub(super) fn local_rows(group: &dyn Group, rows: usize) -> Range<usize> {
    part(rows, group.members().len(), group.group_rank())
}

/// Exchanges the members' contiguous shards `[rows, local vocabulary]` for `[local rows, vocabulary]`.
pub(super) fn all_to_all(group: &dyn Group, shard: &Tensor, vocabulary: usize) -> Result<Tensor> {
    let members = group.members().len();
    let (rows, width) = shard.size2()?;
    let kept = local_rows(group, rows as usize).len() as i64;

    // Shards may differ in width, so the messages are flat.
    let send_sizes = Vec::from_iter(part_sizes(rows as usize, members).map(|rows| rows * width));
    let receive_sizes = Vec::from_iter(part_sizes(vocabulary, members).map(|width| kept * width));
    let received = Tensor::empty([kept * vocabulary as i64], (shard.kind(), shard.device()));
    group.all_to_all(&shard.view(-1), &send_sizes, &received, &receive_sizes)?;

    let shards = received.split_with_sizes(receive_sizes, 0).into_iter().zip(part_sizes(vocabulary, members));
    Ok(Tensor::cat(&Vec::from_iter(shards.map(|(shard, width)| shard.view([kept, width]))), 1))
}

fn part_sizes(count: usize, members: usize) -> impl Iterator<Item = i64> {
    (0..members).map(move |member| part(count, members, member).len() as i64)
}
