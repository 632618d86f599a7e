//! The rows that an asynchronous all-to-all sends or receives. They may lie apart, so a tensor can travel in chunks without copies.

use std::ops::Range;

use tch::Tensor;

use crate::alone::copy;
use crate::{CommError, Group, Result, check};

/// One side of [`Group::begin_all_to_all`], like a buffer of `MPI_Alltoallv` with its counts and displacements.
#[derive(Clone, Copy, Debug)]
pub struct MemberRows<'r> {
    /// A contiguous tensor.
    pub tensor: &'r Tensor,
    /// The rows of each member, this one included: ascending, disjoint and possibly empty.
    pub ranges: &'r [Range<i64>],
}

impl MemberRows<'_> {
    /// The number of rows of each member.
    pub(crate) fn counts(&self) -> Vec<i64> {
        self.ranges.iter().map(|range| range.end - range.start).collect()
    }

    /// A view of the rows of each of `members` members.
    pub(crate) fn parts(&self, members: usize) -> Result<Vec<Tensor>> {
        check::contiguous(self.tensor)?;

        let shape = self.tensor.size();
        // The ranges are ascending, disjoint and within the tensor if 0, start₀, end₀, start₁, …, rows is sorted.
        let bounds = self.ranges.iter().flat_map(|range| [range.start, range.end]);
        let is_within = |rows: &i64| [0].into_iter().chain(bounds).chain([*rows]).is_sorted();
        if self.ranges.len() != members || !shape.first().is_some_and(is_within) {
            return Err(CommError::invalid(format!(
                "{:?} are not ascending rows of a tensor of shape {shape:?} for {members} members",
                self.ranges
            )));
        }

        let tensor = self.tensor.detach();
        Ok(self.ranges.iter().map(|range| tensor.slice(0, range.start, range.end, 1)).collect())
    }
}

/// Exchanges the rows by [`Group::all_to_all`]. A side that is less than its whole tensor goes through a packed copy.
pub(crate) fn exchange_packed(group: &(impl Group + ?Sized), send: MemberRows, receive: MemberRows) -> Result<()> {
    let sources = send.parts(group.members().len())?;
    let targets = receive.parts(group.members().len())?;
    let is_whole = |side: MemberRows| side.counts().iter().sum::<i64>() == side.tensor.size()[0];

    let sent = if is_whole(send) { send.tensor.shallow_clone() } else { Tensor::cat(&sources, 0) };
    if is_whole(receive) {
        return group.all_to_all(&sent, &send.counts(), receive.tensor, &receive.counts());
    }

    let counts = receive.counts();
    let received = receive.tensor.narrow(0, 0, counts.iter().sum()).empty_like();
    group.all_to_all(&sent, &send.counts(), &received, &counts)?;
    for (rows, target) in received.split_with_sizes(counts, 0).iter().zip(&targets) {
        copy(rows, target);
    }
    Ok(())
}
