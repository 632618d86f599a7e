//! ZeRO (Rajbhandari et al., 2020, arXiv:1910.02054): data-parallel replicas shard the optimizer state (ZeRO-1), the gradients
//! (ZeRO-2) and the weights (ZeRO-3, as in FSDP). [`Model::layers`] is the ZeRO-3 all-gather.
//!
//! Each layer's range of the flat buffer is split into one contiguous shard per replica. The "ends" (embedding, final norm and
//! head) are sharded for the optimizer only: their weights and gradients stay replicated.

use std::ops::{Deref, Range};

use rlhf_comm::Group;
use tch::Tensor;

use crate::counts::{self, Payload};
use crate::model::Model;
use crate::model::ops::linear::Weight;
use crate::model::parallel::process_groups::{
    PendingTensor, all_gather_rows, begin_all_gather_rows, own_rows,
};
use crate::model::params::map::ParameterMap;
use crate::model::params::weights::{Parameter, Slot};
use crate::watchdog;

/// The layout of a flat buffer on one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    /// All elements, in the order of the [`ParameterMap`].
    Replicated,
    /// The ends, then this replica's shard of each layer.
    Sharded,
}

/// The ZeRO sharding of a flat buffer, as one replica sees it.
#[derive(Clone, Debug)]
pub(crate) struct ZeroShards {
    /// Each layer's range in the parameter map.
    pub layers: Vec<Range<i64>>,
    total: i64,
    place: i64,
    /// The data-parallel size.
    pub count: i64,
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
    /// The sharding at ZeRO stage `zero` for replica `place` of `count`.
    pub(crate) fn new(layout: &ParameterMap, place: usize, count: usize, zero: u8) -> ZeroShards {
        ZeroShards {
            layers: layout.layers.clone(),
            total: layout.len(),
            place: place as i64,
            count: count as i64,
            zero: match count {
                1 => 0,
                _ => zero,
            },
        }
    }

    /// This sharding at ZeRO-1 or above.
    pub(crate) fn at_least_zero1(&self) -> ZeroShards {
        ZeroShards {
            zero: self.zero.max(u8::from(self.count > 1)),
            ..self.clone()
        }
    }

    /// All-gathers the shards that each replica updates, in a buffer laid out like the weights.
    pub(crate) fn all_gather(&self, buffer: &Tensor, data: &dyn Group) {
        if self.zero == 0 {
            return;
        }
        let _payload = counts::sending(Payload::Weights);
        let begun = self
            .buckets(self.weights())
            .into_iter()
            .map(|(start, len)| {
                let (whole, own) = (buffer.narrow(0, start, len), self.own(len));
                let own = whole.narrow(0, own.start, length(&own));
                (begin_all_gather_rows(data, &own, len), whole)
            });
        for (pending, mut whole) in prefetched(begun) {
            whole.copy_(&pending.wait());
        }
    }

    /// The ranges of the parameter map that the weight buffer holds, each with its offset there.
    pub(crate) fn spans(&self) -> Vec<(Range<i64>, i64)> {
        if self.weights() == Storage::Replicated {
            return vec![(0..self.total, 0)];
        }
        let ends = self.ends().into_iter().map(|end| {
            let at = self.end_at(end.start, Storage::Sharded);
            (end, at)
        });
        let layers = self.layers.iter().enumerate().map(|(i, layer)| {
            let own = self.own(length(layer));
            (layer.start + own.start..layer.start + own.end, self.at(i))
        });
        ends.chain(layers).collect()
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
            Storage::Sharded => self.at(self.layers.len()),
        }
    }

    /// The ranges of the parameters before and after the layers.
    pub(crate) fn ends(&self) -> [Range<i64>; 2] {
        let first = self.layers.first().map_or(self.total, |l| l.start);
        let last = self.layers.last().map_or(self.total, |l| l.end);
        [0..first, last..self.total]
    }

    /// This replica's shard of `len` elements.
    pub(crate) fn own(&self, len: i64) -> Range<i64> {
        own_rows(len, self.place, self.count)
    }

    /// The offset of a layer's shard in a sharded buffer.
    pub(crate) fn at(&self, layer: usize) -> i64 {
        let ends = self.ends().map(|e| e.end - e.start);
        let before = self.layers[..layer]
            .iter()
            .map(|l| length(&self.own(l.end - l.start)));
        ends[0] + ends[1] + before.sum::<i64>()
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
        Slot {
            offset: self.end_at(slot.offset, storage),
            shape: slot.shape.clone(),
        }
    }

    /// The ranges that this replica's optimizer updates: starts and lengths in a buffer.
    pub(crate) fn updated(&self, storage: Storage) -> Vec<(i64, i64)> {
        if self.zero == 0 {
            return vec![(0, self.total)];
        }
        let ends = self.ends().into_iter().map(|end| {
            let own = self.own(length(&end));
            let start = self.end_at(end.start, storage);
            (start + own.start, length(&own))
        });
        let layers = self.layers.iter().enumerate().map(|(i, layer)| {
            let own = self.own(length(layer));
            match storage {
                Storage::Replicated => (layer.start + own.start, length(&own)),
                Storage::Sharded => (self.at(i), length(&own)),
            }
        });
        ends.chain(layers).collect()
    }

    /// The layer that a slot belongs to; none for the ends.
    pub(crate) fn layer_of(&self, slot: &Slot) -> Option<usize> {
        self.layers.iter().position(|l| l.contains(&slot.offset))
    }

    /// The start and length of each end in a buffer.
    pub(crate) fn end_buckets(&self, storage: Storage) -> Vec<(i64, i64)> {
        let ends = self.ends().into_iter().filter(|end| !end.is_empty());
        ends.map(|end| (self.end_at(end.start, storage), length(&end)))
            .collect()
    }

    /// The replicated ranges of a buffer, one per collective: the ends, and the layers unless they are sharded.
    fn buckets(&self, storage: Storage) -> Vec<(i64, i64)> {
        let layers = self
            .layers
            .iter()
            .filter(|_| storage == Storage::Replicated);
        self.end_buckets(storage)
            .into_iter()
            .chain(layers.map(|l| (l.start, length(l))))
            .collect()
    }

    /// The elements of a slot that the weight buffer holds, and their offset there.
    pub(crate) fn piece(&self, slot: &Slot) -> Option<(Range<i64>, i64)> {
        let storage = self.weights();
        let (Storage::Sharded, Some(i)) = (storage, self.layer_of(slot)) else {
            return Some((0..slot.len(), self.end_at(slot.offset, storage)));
        };
        let (layer, own) = (&self.layers[i], self.own(length(&self.layers[i])));
        let first = slot.offset - layer.start;
        let (from, to) = (first.max(own.start), (first + slot.len()).min(own.end));
        (from < to).then(|| (from - first..to - first, self.at(i) + from - own.start))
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
    pub(crate) fn layers(
        &self,
        order: impl Iterator<Item = usize>,
    ) -> impl Iterator<Item = (usize, LayerRef<'_>)> {
        let begun = order.map(|i| {
            watchdog::step();
            (i, self.is_sharded().then(|| self.begin_all_gather(i)))
        });
        prefetched(begun).map(|(i, pending)| match pending {
            None => (i, LayerRef::Local(&self.weights.layers[i])),
            Some(pending) => {
                let layer = self.layer_in(i, &pending.wait(), self.layout.layers[i].start);
                (i, LayerRef::Gathered(layer))
            }
        })
    }

    /// Begins the all-gather of a layer's ZeRO-3 shards.
    fn begin_all_gather(&self, layer: usize) -> PendingTensor {
        let (shards, len) = (&self.zero_shards, length(&self.layout.layers[layer]));
        let own = length(&shards.own(len));
        let own = self.flat.narrow(0, shards.at(layer), own);
        counts::add(|counts| counts.gathers += 1);
        let _payload = counts::sending(Payload::Weights);
        begin_all_gather_rows(&*self.groups.data, &own, len)
    }

    /// Whether the layers' weights are sharded among replicas (ZeRO-3).
    pub fn is_sharded(&self) -> bool {
        self.zero_shards.weights() == Storage::Sharded && self.four_bits.is_none()
    }

    /// A copy with all ZeRO-3 shards all-gathered, for generation, which reads every layer once per token.
    pub fn gathered(&self) -> Model {
        let flat = Tensor::empty([self.layout.len()], (self.flat.kind(), self.flat.device()));
        for (i, layer) in self.layout.layers.iter().enumerate() {
            let whole = self.begin_all_gather(i).wait();
            flat.narrow(0, layer.start, length(layer)).copy_(&whole);
        }
        for end in self.zero_shards.ends() {
            let at = self.zero_shards.end_at(end.start, Storage::Sharded);
            let len = length(&end);
            flat.narrow(0, end.start, len)
                .copy_(&self.flat.narrow(0, at, len));
        }
        let mut shards = self.zero_shards.clone();
        shards.zero = 0;
        Model {
            decoding: self.decoding.clone(),
            adapted: self.adapted.clone(),
            ..self.with(shards, flat, self.dtype)
        }
        .viewed()
    }

    /// The ZeRO-3 weight buffer of one of `count` replicas of this unsharded model.
    #[cfg(test)]
    pub(crate) fn share_of(&self, place: usize, count: usize) -> Tensor {
        let shards = ZeroShards::new(&self.layout, place, count, 3);
        let spans = shards.spans().into_iter();
        let parts = spans.map(|(span, _)| self.flat.narrow(0, span.start, length(&span)));
        Tensor::cat(&parts.collect::<Vec<_>>(), 0)
    }

    /// Sets this rank's shard of a parameter from the whole tensor.
    pub(crate) fn put(&self, parameter: &Parameter, whole: &Tensor) {
        let (slot, value) = (&parameter.slot, || parameter.shard_of(whole));
        match (&self.four_bits, self.zero_shards.layer_of(slot)) {
            (Some(layers), Some(_)) => layers.put(parameter, whole),
            (None, Some(_)) if self.is_sharded() => {
                if let Some((own, at)) = self.zero_shards.piece(slot) {
                    let part = value().reshape([-1]).narrow(0, own.start, length(&own));
                    self.flat.narrow(0, at, length(&own)).copy_(&part);
                }
            }
            _ => self
                .zero_shards
                .end_slot(slot, self.storage())
                .view(&self.flat)
                .copy_(&value()),
        }
    }

    /// All-gathers the replicas' master weights into the layout of [`Model::flat`].
    pub fn exact(&self, master: &Tensor) -> Tensor {
        let shards = &self.zero_shards;
        if shards.zero == 0 {
            return master.shallow_clone();
        }
        let flat = Tensor::empty(self.flat.size(), (master.kind(), master.device()));
        let _payload = counts::sending(Payload::Weights);
        let mut at = 0;
        for (start, len) in shards.buckets(shards.weights()) {
            let own = length(&shards.own(len));
            let part = master.narrow(0, at, own);
            flat.narrow(0, start, len)
                .copy_(&all_gather_rows(&*self.groups.data, &part, len));
            at += own;
        }
        // ZeRO-3 layer shards need no gathering.
        let rest = master.size()[0] - at;
        let first = flat.size()[0] - rest;
        flat.narrow(0, first, rest)
            .copy_(&master.narrow(0, at, rest));
        flat
    }

    /// All-gathers the updated weights after an optimizer step under ZeRO.
    pub(crate) fn all_gather_weights(&self) {
        self.zero_shards.all_gather(&self.flat, &*self.groups.data);
    }
}
