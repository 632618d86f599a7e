//! What replicas share of the weights, gradients and optimizer state that all of them would hold alike
//! (Rajbhandari et al., 2020, arXiv:1910.02054).
//!
//! Every layer is cut into as many neighbouring parts as there are replicas. The ends (embedding, last norm and
//! head) are cut for the optimizer alone: their weights and gradients stay whole.

use std::ops::{Deref, Range};

use rlhf_comm::Group;
use tch::Tensor;

use crate::model::Model;
use crate::model::ops::linear::Projection;
use crate::model::parallel::process_groups::{
    PendingTensor, all_gather_rows, begin_all_gather_rows, own_rows,
};
use crate::model::params::map::ParameterMap;
use crate::model::params::weights::{Layer, Parameter, Slot};
use crate::watchdog;

/// How a buffer of a model's numbers lies on one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    /// All numbers, in the order of the layout.
    Replicated,
    /// The ends, then this replica's part of each layer.
    Sharded,
}

/// The parts of a model's buffer that replicas share.
#[derive(Clone, Debug)]
pub(crate) struct ZeroShards {
    layers: Vec<Range<i64>>,
    total: i64,
    place: i64,
    count: i64,
    zero: u8,
}

/// Weights of a layer, lent for its computation.
#[derive(Debug)]
pub(crate) enum LayerRef<'m> {
    /// They lie in the model's buffer.
    Local(&'m Layer<Tensor, Projection>),
    /// Gathered from all replicas.
    Gathered(Box<Layer<Tensor, Projection>>),
}

impl Deref for LayerRef<'_> {
    type Target = Layer<Tensor, Projection>;

    fn deref(&self) -> &Layer<Tensor, Projection> {
        match self {
            LayerRef::Local(layer) => layer,
            LayerRef::Gathered(layer) => layer,
        }
    }
}

impl ZeroShards {
    /// For one of `count` replicas.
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

    /// These shares under ZeRO-1 at least.
    pub(crate) fn divided(&self) -> ZeroShards {
        ZeroShards {
            zero: self.zero.max(u8::from(self.count > 1)),
            ..self.clone()
        }
    }

    /// Gives every replica the numbers that the others update of a buffer that lies as the weights do.
    pub(crate) fn all_gather(&self, buffer: &Tensor, data: &dyn Group) {
        if self.zero == 0 {
            return;
        }
        let begun = self
            .buckets(self.weights())
            .into_iter()
            .map(|(start, len)| {
                let (whole, own) = (buffer.narrow(0, start, len), self.own(len));
                (
                    begin_all_gather_rows(data, &whole.narrow(0, own.start, length(&own)), len),
                    whole,
                )
            });
        for (coming, mut whole) in one_ahead(begun) {
            whole.copy_(&coming.wait());
        }
    }

    /// Neighbouring numbers of the layout that are in the weights' buffer, and where they begin there.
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

    /// How weights lie.
    pub(crate) fn weights(&self) -> Storage {
        match self.zero {
            3.. => Storage::Sharded,
            _ => Storage::Replicated,
        }
    }

    /// How gradients lie.
    pub(crate) fn gradients(&self) -> Storage {
        match self.zero {
            2.. => Storage::Sharded,
            _ => Storage::Replicated,
        }
    }

    /// Numbers of a buffer.
    pub(crate) fn len(&self, storage: Storage) -> i64 {
        match storage {
            Storage::Replicated => self.total,
            Storage::Sharded => self.at(self.layers.len()),
        }
    }

    /// The ends: what lies before the layers and after them.
    pub(crate) fn ends(&self) -> [Range<i64>; 2] {
        let first = self.layers.first().map_or(self.total, |l| l.start);
        let last = self.layers.last().map_or(self.total, |l| l.end);
        [0..first, last..self.total]
    }

    /// This replica's part of something so long.
    pub(crate) fn own(&self, len: i64) -> Range<i64> {
        own_rows(len, self.place, self.count)
    }

    /// Where the own part of a layer lies in a shared buffer.
    pub(crate) fn at(&self, layer: usize) -> i64 {
        let ends = self.ends().map(|e| e.end - e.start);
        let before = self.layers[..layer]
            .iter()
            .map(|l| length(&self.own(l.end - l.start)));
        ends[0] + ends[1] + before.sum::<i64>()
    }

    /// Where a number of the ends lies in a buffer.
    fn end_at(&self, offset: i64, storage: Storage) -> i64 {
        let [first, last] = self.ends();
        match storage {
            Storage::Sharded if offset >= last.start => offset - last.start + first.end,
            _ => offset,
        }
    }

    /// The place of a slot of the ends.
    pub(crate) fn end_slot(&self, slot: &Slot, storage: Storage) -> Slot {
        Slot {
            offset: self.end_at(slot.offset, storage),
            shape: slot.shape.clone(),
        }
    }

    /// What this replica updates: starts and lengths in a buffer.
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

    /// Where a layer lies in the layout.
    pub(crate) fn layer(&self, index: usize) -> &Range<i64> {
        &self.layers[index]
    }

    /// How many replicas there are.
    pub(crate) fn count(&self) -> i64 {
        self.count
    }

    /// What they share.
    pub(crate) fn zero(&self) -> u8 {
        self.zero
    }

    /// Where the ends begin in a buffer, and how long they are.
    pub(crate) fn end_buckets(&self, storage: Storage) -> Vec<(i64, i64)> {
        let ends = self.ends().into_iter().filter(|end| !end.is_empty());
        ends.map(|end| (self.end_at(end.start, storage), length(&end)))
            .collect()
    }

    /// The same, and in a whole buffer the layers too.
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

    /// Which elements of a slot are in the weights' buffer, and where they begin there.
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

    /// All numbers of a layer, from the parts in a shared buffer.
    fn gathering(&self, layer: usize, buffer: &Tensor, data: &dyn Group) -> PendingTensor {
        let len = length(&self.layers[layer]);
        let own = buffer.narrow(0, self.at(layer), length(&self.own(len)));
        begin_all_gather_rows(data, &own, len)
    }
}

/// The same items, each given when the next one has been made.
fn one_ahead<T>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    let mut items = items.fuse();
    let mut ahead = items.next();
    std::iter::from_fn(move || std::mem::replace(&mut ahead, items.next()))
}

pub(crate) fn length(range: &Range<i64>) -> i64 {
    range.end - range.start
}

impl Model {
    /// The weights of layers of this part, each with its number. Where replicas share them, the next is on its way while one is used.
    pub(crate) fn layers(
        &self,
        order: impl Iterator<Item = usize>,
    ) -> impl Iterator<Item = (usize, LayerRef<'_>)> {
        let begun = order.map(|i| {
            watchdog::step();
            (
                i,
                self.is_sharded().then(|| {
                    self.zero_shards
                        .gathering(i, &self.flat, &*self.groups.data)
                }),
            )
        });
        one_ahead(begun).map(|(i, coming)| match coming {
            None => (i, LayerRef::Local(&self.weights.layers[i])),
            Some(coming) => (
                i,
                LayerRef::Gathered(Box::new(self.layer_in(
                    i,
                    &coming.wait(),
                    self.zero_shards.layers[i].start,
                ))),
            ),
        })
    }

    /// Whether replicas have a part of each layer only.
    pub fn is_sharded(&self) -> bool {
        self.zero_shards.weights() == Storage::Sharded && self.four_bits.is_none()
    }

    /// The same part of the model with all of its layers, for a call that reads them again and again.
    pub fn gathered(&self) -> Model {
        let flat = Tensor::empty([self.layout.len()], (self.flat.kind(), self.flat.device()));
        for (i, layer) in self.layout.layers.iter().enumerate() {
            let whole = self
                .zero_shards
                .gathering(i, &self.flat, &*self.groups.data)
                .wait();
            flat.narrow(0, layer.start, length(layer)).copy_(&whole);
        }
        for end in self.zero_shards.ends() {
            let (at, len) = (
                self.zero_shards.end_at(end.start, Storage::Sharded),
                length(&end),
            );
            flat.narrow(0, end.start, len)
                .copy_(&self.flat.narrow(0, at, len));
        }
        let mut shares = self.zero_shards.clone();
        shares.zero = 0;
        Model {
            decoding: self.decoding.clone(),
            adapted: self.adapted.clone(),
            ..self.with(shares, flat, self.dtype)
        }
        .viewed()
    }

    /// What one of several replicas holds of this whole model when they share its layers.
    #[cfg(test)]
    pub(crate) fn share_of(&self, place: usize, count: usize) -> Tensor {
        let shares = ZeroShards::new(&self.layout, place, count, 3);
        let spans = shares.spans().into_iter();
        let parts = spans.map(|(span, _)| self.flat.narrow(0, span.start, length(&span)));
        Tensor::cat(&parts.collect::<Vec<_>>(), 0)
    }

    /// Fills what is here of a parameter, given the whole tensor.
    pub(crate) fn put(&self, parameter: &Parameter, whole: &Tensor) {
        let (slot, value) = (&parameter.slot, || parameter.extent.of(whole));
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

    /// Exact weights in the order of [`Model::flat`], given those of what this replica updates: the others have
    /// the rest.
    pub fn exact(&self, master: &Tensor) -> Tensor {
        let shares = &self.zero_shards;
        if shares.zero == 0 {
            return master.shallow_clone();
        }
        let flat = Tensor::empty(self.flat.size(), (master.kind(), master.device()));
        let mut at = 0;
        for (start, len) in shares.buckets(shares.weights()) {
            let own = length(&shares.own(len));
            let part = master.narrow(0, at, own);
            flat.narrow(0, start, len)
                .copy_(&all_gather_rows(&*self.groups.data, &part, len));
            at += own;
        }
        // Parts of layers in a shared buffer are this replica's own.
        let rest = master.size()[0] - at;
        let first = flat.size()[0] - rest;
        flat.narrow(0, first, rest)
            .copy_(&master.narrow(0, at, rest));
        flat
    }

    /// Gives every replica the weights that the others have updated.
    pub(crate) fn all_gather_weights(&self) {
        self.zero_shards.all_gather(&self.flat, &*self.groups.data);
    }
}
