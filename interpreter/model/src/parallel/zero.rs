//! ZeRO (Rajbhandari et al., 2020, arXiv:1910.02054): data-parallel replicas shard the optimizer state (ZeRO-1), the gradients
//! (ZeRO-2) and the weights (ZeRO-3, as in FSDP). [`Model::layers`] is the ZeRO-3 all-gather.
//!
//! Each [`Bucket`] of the flat buffer is split into one contiguous shard per replica that holds it. The "ends" (embedding, final norm and
//! head) are sharded for the optimizer only: their weights and gradients stay replicated.

use std::ops::{Deref, Range};

use tch::Tensor;

use crate::Model;
use crate::counts::{self, Payload};
use crate::fault::heartbeat;
use crate::ops::linear::Weight;
use crate::parallel::bucket::{Bucket, ReplicaGroup, WholeLayer};
use crate::parallel::process_groups::{PendingTensor, ProcessGroups, begin_all_gather_rows};
use crate::params::map::ParameterMap;
use crate::params::weights::{Parameter, Slot};

/// The layout of a flat buffer on one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    /// All elements, in the order of the [`ParameterMap`].
    Replicated,
    /// The ends, then this replica's shard of each bucket of the layers.
    Sharded,
}

/// The ZeRO sharding of a flat buffer, as one replica sees it.
#[derive(Clone, Debug)]
pub(crate) struct ZeroShards {
    /// Each layer's range in the parameter map.
    layers: Vec<Range<i64>>,
    /// The buckets of the ends, then those of each layer. No bucket is empty.
    pub buckets: Vec<Bucket>,
    total: i64,
    /// The data-parallel size.
    count: usize,
    /// The ZeRO stage; 0 for a single replica.
    pub zero: u8,
}

/// The weights of a layer while it is computed.
#[derive(Debug)]
pub(crate) enum LayerRef<'m> {
    /// Views of the model's own buffer.
    Local(&'m [Weight]),
    /// All-gathered from the ZeRO-3 shards; freed on drop.
    Gathered(Vec<Weight>),
}

impl Deref for LayerRef<'_> {
    type Target = [Weight];

    fn deref(&self) -> &[Weight] {
        match self {
            LayerRef::Local(layer) => layer,
            LayerRef::Gathered(layer) => layer,
        }
    }
}

impl ZeroShards {
    /// The sharding at ZeRO stage `zero` for replica `replica` of `count`.
    pub(crate) fn new(layout: &ParameterMap, replica: usize, count: usize, zero: u8) -> ZeroShards {
        let mut shards = ZeroShards {
            layers: layout.layers.clone(),
            buckets: vec![],
            total: layout.len(),
            count,
            zero: match count {
                1 => 0,
                _ => zero,
            },
        };

        let ends = shards.ends().map(|end| (end, None, ReplicaGroup::Data));
        let layers = layout.layers.iter().zip(&layout.divided_from).enumerate();
        let layers = layers.flat_map(|(i, (layer, &experts_start))| {
            [
                (layer.start..experts_start, Some(i), ReplicaGroup::Data),
                (experts_start..layer.end, Some(i), ReplicaGroup::ExpertData),
            ]
        });

        let ranges = ends.into_iter().chain(layers);
        for (range, layer, group) in ranges.filter(|(range, ..)| !range.is_empty()) {
            // The distance between consecutive replicas that hold this bucket.
            let stride = match group {
                ReplicaGroup::Data => 1,
                ReplicaGroup::ExpertData => layout.expert_replicas,
            };
            shards.buckets.push(Bucket {
                range,
                layer,
                group,
                group_rank: (replica / stride) as i64,
                replicas: count.div_ceil(stride) as i64,
                sharded_at: shards.len(Storage::Sharded),
            });
        }
        shards
    }

    /// This sharding at ZeRO-1 or above.
    pub(crate) fn at_least_zero1(&self) -> ZeroShards {
        let zero = if self.count > 1 { self.zero.max(1) } else { self.zero };
        ZeroShards { zero, ..self.clone() }
    }

    /// All-gathers the shards that each replica updates, in a buffer laid out like the weights.
    pub(crate) fn all_gather(&self, buffer: &Tensor, groups: &ProcessGroups) {
        if self.zero == 0 {
            return;
        }

        let storage = self.weights();
        let is_replicated = |bucket: &&Bucket| bucket.replicas > 1 && !bucket.is_sharded(storage);
        let gathers = self.buckets.iter().filter(is_replicated).map(|bucket| {
            let shard = bucket.shard_view(buffer, storage);
            let whole = bucket.view(buffer, storage);
            if length(&bucket.range) % bucket.replicas != 0 {
                return (begin_gather(bucket, &shard, groups), Some(whole));
            }

            // Equal shards need no padding, so they are gathered in place. A temporary could be as large as the embedding table.
            let _payload = counts::sending(Payload::Weights);
            (PendingTensor::new(bucket.group.of(groups).begin_all_gather(&shard.copy(), &whole), whole), None)
        });

        for (pending, destination) in prefetched(gathers) {
            let gathered = pending.wait();
            if let Some(mut whole) = destination {
                whole.copy_(&gathered);
            }
        }
    }

    /// The ranges of the parameter map that the weight buffer holds, each with its offset there.
    pub(crate) fn spans(&self) -> Vec<(Range<i64>, i64)> {
        if self.weights() == Storage::Replicated {
            return vec![(0..self.total, 0)];
        }
        let buckets = self.buckets.iter();
        buckets.map(|bucket| bucket.held(Storage::Sharded)).collect()
    }

    /// The layout of the weight buffer.
    pub(crate) fn weights(&self) -> Storage {
        match self.zero {
            3.. => Storage::Sharded,
            _ => Storage::Replicated,
        }
    }

    /// The layout of the gradient buffer.
    pub(crate) fn gradients(&self) -> Storage {
        match self.zero {
            2.. => Storage::Sharded,
            _ => Storage::Replicated,
        }
    }

    /// Elements of a buffer.
    pub(crate) fn len(&self, storage: Storage) -> i64 {
        match storage {
            Storage::Replicated => self.total,
            Storage::Sharded => self.buckets.last().map_or(0, |last| {
                let (held, start) = last.held(storage);
                start + length(&held)
            }),
        }
    }

    /// The ranges of the parameters before and after the layers.
    pub(crate) fn ends(&self) -> [Range<i64>; 2] {
        let first = self.layers.first().map_or(self.total, |layer| layer.start);
        let last = self.layers.last().map_or(self.total, |layer| layer.end);
        [0..first, last..self.total]
    }

    /// The buckets of a layer, or those of the ends.
    pub(crate) fn buckets_of(&self, layer: Option<usize>) -> &[Bucket] {
        let first = self.buckets.partition_point(|bucket| bucket.layer < layer);
        &self.buckets[first..self.buckets.partition_point(|bucket| bucket.layer <= layer)]
    }

    /// The offset in a buffer of an element of the ends.
    fn end_at(&self, offset: i64, storage: Storage) -> i64 {
        let [first, last] = self.ends();
        match storage {
            Storage::Sharded if offset >= last.start => offset - last.start + first.end,
            _ => offset,
        }
    }

    /// The slot in a buffer of a parameter of the ends.
    pub(crate) fn end_slot(&self, slot: &Slot, storage: Storage) -> Slot {
        Slot { offset: self.end_at(slot.offset, storage), shape: slot.shape.clone() }
    }

    /// The ranges that this replica's optimizer updates: starts and lengths in a buffer.
    pub(crate) fn updated(&self, storage: Storage) -> Vec<(i64, i64)> {
        if self.zero == 0 {
            return vec![(0, self.total)];
        }
        self.buckets.iter().map(|bucket| bucket.shard_in(storage)).collect()
    }

    /// The layer that a slot belongs to; none for the ends.
    pub(crate) fn layer_of(&self, slot: &Slot) -> Option<usize> {
        self.layers.iter().position(|layer| layer.contains(&slot.offset))
    }

    /// The part of a slot that this replica's weight buffer holds: its range within the slot, and its offset in the
    /// buffer. `None` if ZeRO-3 has put all of it on other replicas.
    pub(crate) fn piece(&self, slot: &Slot) -> Option<(Range<i64>, i64)> {
        let storage = self.weights();
        let (Storage::Sharded, Some(i)) = (storage, self.layer_of(slot)) else {
            return Some((0..slot.len(), self.end_at(slot.offset, storage)));
        };

        let mut buckets = self.buckets_of(Some(i)).iter();
        let (held, start) = buckets.find(|bucket| bucket.range.contains(&slot.offset))?.held(storage);
        let first = slot.offset;
        let from = first.max(held.start);
        let to = (first + slot.len()).min(held.end);
        (from < to).then(|| (from - first..to - first, start + from - held.start))
    }
}

/// Begins to all-gather a bucket from this replica's shard of it.
fn begin_gather(bucket: &Bucket, shard: &Tensor, groups: &ProcessGroups) -> PendingTensor {
    let _payload = counts::sending(Payload::Weights);
    begin_all_gather_rows(&**bucket.group.of(groups), shard, length(&bucket.range))
}

/// The buckets of a layer whose ZeRO-3 all-gathers are in flight.
struct PendingLayer(Vec<(Bucket, PendingTensor)>);

impl PendingLayer {
    fn wait(self) -> WholeLayer {
        WholeLayer(self.0.into_iter().map(|(bucket, pending)| (bucket, pending.wait())).collect())
    }
}

/// Prefetches by one: yields each item after the next one has been produced.
fn prefetched<T>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let mut items = items.fuse();
    let mut ahead = items.next();
    std::iter::from_fn(move || std::mem::replace(&mut ahead, items.next()))
}

pub(crate) fn length(range: &Range<i64>) -> i64 {
    range.end - range.start
}

impl Model {
    /// Iterates over the weights of the given layers of this stage, with their indices.
    ///
    /// Under ZeRO-3 each layer is all-gathered from the replicas' shards just before use, and the next layer's all-gather overlaps
    /// with the computation. All replicas must ask for the same layers in the same order.
    pub(crate) fn layers(&self, order: impl Iterator<Item = usize>) -> impl Iterator<Item = (usize, LayerRef<'_>)> {
        let gathers = order.map(|i| {
            heartbeat();
            (i, self.is_sharded().then(|| self.begin_all_gather(i)))
        });
        prefetched(gathers).map(|(i, pending)| match pending {
            None => (i, LayerRef::Local(&self.weights.layers[i])),
            Some(pending) => {
                let whole = pending.wait();
                let layer = self.layer_in(i, |slot| whole.view(slot));
                (i, LayerRef::Gathered(layer))
            }
        })
    }

    /// Begins the all-gather of a layer's ZeRO-3 shards.
    fn begin_all_gather(&self, layer: usize) -> PendingLayer {
        counts::add(|counts| counts.gathers += 1);
        let begin = |bucket: &Bucket| {
            let stored = Bucket { sharded_at: bucket.sharded_at + self.layer_shift(), ..bucket.clone() };
            let shard = stored.view(&self.flat, Storage::Sharded);
            let whole = match bucket.replicas {
                1 => PendingTensor::done(shard),
                _ => begin_gather(bucket, &shard, &self.groups),
            };
            (bucket.clone(), whole)
        };
        let buckets = self.zero_shards.buckets_of(Some(layer));
        PendingLayer(buckets.iter().map(begin).collect())
    }

    /// Whether the layers' weights are sharded among replicas (ZeRO-3).
    pub fn is_sharded(&self) -> bool {
        self.zero_shards.weights() == Storage::Sharded && self.compact_layers.is_none()
    }

    /// A copy with all ZeRO-3 shards all-gathered, for generation, which reads every layer once per token.
    pub fn gathered(&self) -> Model {
        let flat = Tensor::empty([self.layout.len()], (self.flat.kind(), self.flat.device()));
        for layer in 0..self.layout.layers.len() {
            for (bucket, whole) in self.begin_all_gather(layer).wait().0 {
                bucket.view(&flat, Storage::Replicated).copy_(&whole);
            }
        }
        for end in self.zero_shards.buckets_of(None) {
            end.view(&flat, Storage::Replicated).copy_(&end.view(&self.flat, Storage::Sharded));
        }

        let mut shards = self.zero_shards.clone();
        shards.zero = 0;
        Model { decoding: self.decoding.clone(), adapted: self.adapted.clone(), ..self.with(shards, flat, self.dtype) }
            .with_views()
    }

    /// The ZeRO-3 weight buffer of one of `count` replicas of this unsharded model.
    pub fn share_of(&self, replica: usize, count: usize) -> Tensor {
        let shards = ZeroShards::new(&self.layout, replica, count, 3);
        let spans = shards.spans().into_iter();
        let parts = spans.map(|(span, _)| self.flat.narrow(0, span.start, length(&span)));
        Tensor::cat(&parts.collect::<Vec<_>>(), 0)
    }

    /// Sets this rank's shard of a parameter from the whole tensor.
    pub(crate) fn put(&self, parameter: &Parameter, whole: &Tensor) {
        let slot = &parameter.slot;
        let value = || parameter.shard_of(whole);
        match (&self.compact_layers, self.zero_shards.layer_of(slot)) {
            (Some(layers), Some(_)) => layers.put(parameter, whole),
            (None, Some(_)) if self.is_sharded() => {
                if let Some((range, start)) = self.zero_shards.piece(slot) {
                    let part = value().reshape([-1]).narrow(0, range.start, length(&range));
                    self.flat.narrow(0, start, length(&range)).copy_(&part);
                }
            }
            _ => self.end_view(slot).copy_(&value()),
        }
    }

    /// All-gathers the replicas' master weights into the layout of [`Model::flat`].
    pub fn all_gather_master(&self, master: &Tensor) -> Tensor {
        let shards = &self.zero_shards;
        if shards.zero == 0 {
            return master.shallow_clone();
        }

        let flat = Tensor::empty(self.flat.size(), (master.kind(), master.device()));
        let mut start = 0;
        for bucket in &shards.buckets {
            let mut shard = bucket.shard_view(&flat, shards.weights());
            shard.copy_(&master.narrow(0, start, shard.size()[0]));
            start += shard.size()[0];
        }
        shards.all_gather(&flat, &self.groups);
        flat
    }

    /// All-gathers the updated weights after an optimizer step under ZeRO.
    pub(crate) fn all_gather_weights(&self) {
        self.zero_shards.all_gather(&self.flat, &self.groups);
    }
}
