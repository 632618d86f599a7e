//! Parameter buckets: the ranges of the flat buffer that replicas reduce, shard and gather in one collective.

use std::ops::Range;
use std::sync::Arc;

use rlhf_comm::Group;
use tch::Tensor;

use crate::model::parallel::process_groups::{ProcessGroups, own_rows};
use crate::model::parallel::zero::{Storage, length};
use crate::model::params::weights::Slot;

/// The replicas that hold the same parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplicaGroup {
    /// All replicas.
    Data,
    /// Those with the same experts.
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
    /// Its elements in the parameter map.
    pub range: Range<i64>,
    /// The local layer that it belongs to; none for an end.
    pub layer: Option<usize>,
    pub group: ReplicaGroup,
    /// This replica's group rank in `group`.
    pub place: i64,
    /// The size of `group`.
    pub replicas: i64,
    /// The offset in a buffer of [`Storage::Sharded`] of the elements that it has of this bucket.
    pub sharded_at: i64,
}

impl Bucket {
    /// Whether a buffer has only a part of it.
    pub(crate) fn is_sharded(&self, storage: Storage) -> bool {
        storage == Storage::Sharded && self.layer.is_some() && self.replicas > 1
    }

    /// This replica's shard, in the parameter map.
    pub(crate) fn own(&self) -> Range<i64> {
        let own = own_rows(length(&self.range), self.place, self.replicas);
        self.range.start + own.start..self.range.start + own.end
    }

    /// The elements of the parameter map that a buffer has of it, and their offset there.
    pub(crate) fn held(&self, storage: Storage) -> (Range<i64>, i64) {
        match storage {
            Storage::Replicated => (self.range.clone(), self.range.start),
            Storage::Sharded if self.is_sharded(storage) => (self.own(), self.sharded_at),
            Storage::Sharded => (self.range.clone(), self.sharded_at),
        }
    }

    /// The start and length of this replica's shard in a buffer.
    pub(crate) fn own_in(&self, storage: Storage) -> (i64, i64) {
        let (own, (held, at)) = (self.own(), self.held(storage));
        (at + own.start - held.start, length(&own))
    }

    /// A view of all that a buffer has of it.
    pub(crate) fn view(&self, buffer: &Tensor, storage: Storage) -> Tensor {
        let (held, at) = self.held(storage);
        buffer.narrow(0, at, length(&held))
    }

    /// A view of this replica's shard in a buffer.
    pub(crate) fn own_view(&self, buffer: &Tensor, storage: Storage) -> Tensor {
        let (start, len) = self.own_in(storage);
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
        let found = buckets.rfind(|(bucket, _)| bucket.range.start <= slot.offset);
        let (bucket, elements) = found.expect("a slot of the layer");
        slot.back(bucket.range.start).view(elements)
    }
}
