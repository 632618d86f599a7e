//! Parameter buckets: the ranges of the flat buffer that replicas reduce, shard and gather in one collective.
//!
//! A position in the *parameter map* is an offset in the flat buffer as it would be without ZeRO. A
//! [`Storage::Replicated`] buffer has exactly that layout. A [`Storage::Sharded`] buffer holds only this replica's
//! shard of each layer's buckets, so its offsets differ.

use std::ops::Range;
use std::sync::Arc;

use rlhf_comm::Group;
use tch::Tensor;

use crate::parallel::process_groups::{ProcessGroups, own_rows};
use crate::parallel::zero::{Storage, length};
use crate::params::weights::Slot;

/// The replicas that hold the same parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaGroup {
    /// All replicas.
    Data,
    /// The replicas that hold the same experts.
    ExpertData,
}

impl ReplicaGroup {
    pub(crate) const ALL: [ReplicaGroup; 2] = [ReplicaGroup::Data, ReplicaGroup::ExpertData];

    pub(crate) fn of(self, groups: &ProcessGroups) -> &Arc<dyn Group> {
        match self {
            ReplicaGroup::Data => &groups.data,
            ReplicaGroup::ExpertData => &groups.expert_data,
        }
    }
}

/// Consecutive parameters that the same replicas hold.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    /// The range of elements in the parameter map.
    pub range: Range<i64>,
    /// The local layer that it belongs to; none for the embedding, the final norm and the head.
    pub layer: Option<usize>,
    pub group: ReplicaGroup,
    /// This replica's group rank in `group`.
    pub group_rank: i64,
    /// The size of `group`.
    pub replicas: i64,
    /// The offset of this bucket's elements in a [`Storage::Sharded`] buffer.
    pub sharded_at: i64,
}

impl Bucket {
    /// Whether a buffer with this `storage` holds only a shard of the bucket.
    pub(crate) fn is_sharded(&self, storage: Storage) -> bool {
        storage == Storage::Sharded && self.layer.is_some() && self.replicas > 1
    }

    /// This replica's shard, in the parameter map.
    pub(crate) fn shard(&self) -> Range<i64> {
        let rows = own_rows(length(&self.range), self.group_rank, self.replicas);
        self.range.start + rows.start..self.range.start + rows.end
    }

    /// The bucket's elements that a buffer holds, as a range of the parameter map, and their offset in the buffer.
    pub(crate) fn held(&self, storage: Storage) -> (Range<i64>, i64) {
        match storage {
            Storage::Replicated => (self.range.clone(), self.range.start),
            Storage::Sharded if self.is_sharded(storage) => (self.shard(), self.sharded_at),
            Storage::Sharded => (self.range.clone(), self.sharded_at),
        }
    }

    /// The start and length of this replica's shard in a buffer.
    pub(crate) fn shard_in(&self, storage: Storage) -> (i64, i64) {
        let shard = self.shard();
        let (held, offset) = self.held(storage);
        (offset + shard.start - held.start, length(&shard))
    }

    /// A view of the bucket's elements in a buffer.
    pub(crate) fn view(&self, buffer: &Tensor, storage: Storage) -> Tensor {
        let (held, offset) = self.held(storage);
        buffer.narrow(0, offset, length(&held))
    }

    /// A view of this replica's shard in a buffer.
    pub(crate) fn shard_view(&self, buffer: &Tensor, storage: Storage) -> Tensor {
        let (start, len) = self.shard_in(storage);
        buffer.narrow(0, start, len)
    }
}

/// The buckets of a layer in their order, each with all its elements.
#[derive(Debug)]
pub(crate) struct WholeLayer(pub Vec<(Bucket, Tensor)>);

impl WholeLayer {
    /// A view of a slot of the layer.
    pub(crate) fn view(&self, slot: &Slot) -> Tensor {
        let mut buckets = self.0.iter();
        let enclosing = buckets.rfind(|(bucket, _)| bucket.range.start <= slot.offset);
        let (bucket, elements) = enclosing.expect("a slot of the layer");
        slot.back(bucket.range.start).view(elements)
    }
}
