//! Gradients of a part of a model: where a backward pass adds them, and what ranks owe each other before they
//! are of use.

use std::rc::Rc;
use std::sync::Arc;

use rlhf_comm::Combine;
use tch::Tensor;

use crate::model::lora::adapted::LocalAdapters;
use crate::model::ops::linear::GradBuffer;
use crate::model::ops::{expect_kernel, variant, wide};
use crate::model::parallel::grad_reduce::{GradDestination, GradReducer};
use crate::model::parallel::process_groups::{ProcessGroups, unwind_if_lost};
use crate::model::parallel::zero::{Storage, ZeroShards, length};
use crate::model::params::extent::Replication;
use crate::model::params::map::ParameterMap;
use crate::model::params::weights::{Layer, NormWeights, Parameter, Slot, Weights};
use crate::model::{HeadKind, Model};
use crate::sizes::SIZES;

/// How far the gradients of layers are that every replica has whole.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Progress {
    /// More passes may add to them.
    #[default]
    Open,
    /// The next pass is the last.
    Last,
    /// They are summed over the ranks.
    Settled,
}

/// Where a backward pass adds gradients.
#[derive(Debug)]
pub(crate) struct Gradients {
    /// Those of the ends. Of a model with adapters they are for nobody, and tables have no rows.
    ends: Weights<Tensor>,
    adapted: Option<Rc<LocalAdapters>>,
    buffer: Tensor,
    storage: Storage,
    zero_shards: ZeroShards,
    groups: ProcessGroups,
    layout: Arc<ParameterMap>,
    /// The gradients of the layer that is being computed, where layers are shared.
    open: Option<Tensor>,
    /// Whether whole layers are settled as they are finished.
    is_last: bool,
    sums: GradReducer,
}

impl Gradients {
    /// Those of the embedding and of learned positions, where they are trained.
    pub(crate) fn tables(&mut self) -> Option<(&mut Tensor, Option<&mut Tensor>)> {
        let tables = (&mut self.ends.embed, self.ends.positions.as_mut());
        self.adapted.is_none().then_some(tables)
    }

    /// Those of the last norm.
    pub(crate) fn norm(&mut self) -> &mut NormWeights<Tensor> {
        &mut self.ends.norm
    }

    /// That of the head, where it is trained.
    pub(crate) fn head(&self) -> Option<Tensor> {
        match &self.adapted {
            Some(adapted) => Some(adapted.head.as_ref()?.view(&self.buffer)),
            None => Some(self.ends.head.shallow_clone()),
        }
    }

    /// Those of a layer, until it is finished.
    pub(crate) fn layer(&mut self, index: usize) -> Layer<Tensor, GradBuffer> {
        let (slots, like) = (
            &self.layout.weights.layers[index],
            (self.buffer.kind(), self.buffer.device()),
        );
        if let Some(adapted) = &self.adapted {
            let unread = |slot: &Slot| Tensor::zeros(&slot.shape[..], like);
            return slots.map(&unread, &|slot, _| {
                GradBuffer::Term(adapted.term(slot, &self.buffer))
            });
        }
        let layer = self.zero_shards.layer(index);
        let (buffer, start) = match self.storage {
            Storage::Replicated => (&self.buffer, 0),
            Storage::Sharded => (
                &*self.open.insert(Tensor::zeros([length(layer)], like)),
                layer.start,
            ),
        };
        let view = |slot: &Slot| slot.back(start).view(buffer);
        slots.map(&view, &|slot, _| GradBuffer::Matrix(view(slot)))
    }

    /// Begins to sum a layer's gradients over the ranks, unless later passes add to them here. Layers come last first.
    pub(crate) fn finish(&mut self, index: usize) {
        let layer = self.zero_shards.layer(index).clone();
        let whole = match self.open.take() {
            Some(whole) => whole,
            None if self.is_last => self.buffer.narrow(0, layer.start, length(&layer)),
            None => return,
        };
        let inside = self
            .layout
            .parameters
            .iter()
            .filter(|p| layer.contains(&p.slot.offset));
        settle(
            inside.map(|p| (p, p.slot.back(layer.start).view(&whole))),
            &self.groups,
        );
        match self.storage {
            Storage::Replicated => self.sum_in_place(whole),
            Storage::Sharded => {
                let own = self.buffer.narrow(
                    0,
                    self.zero_shards.at(index),
                    length(&self.zero_shards.own(length(&layer))),
                );
                self.sums.send(&whole, GradDestination::AddToShard(own));
            }
        }
    }

    /// Waits for what is still on its way.
    pub(crate) fn wait(&mut self) {
        self.sums.finish();
    }

    /// Makes what this replica updates of a bucket the sum over all.
    fn sum_in_place(&mut self, bucket: Tensor) {
        if self.zero_shards.zero() > 0 {
            let own = self.zero_shards.own(bucket.size()[0]);
            self.sums.send(
                &bucket,
                GradDestination::Shard(bucket.narrow(0, own.start, length(&own))),
            );
        } else if self.zero_shards.count() > 1 && bucket.numel() > 0 {
            for piece in bucket.split(SIZES.bucket, 0) {
                self.sums
                    .send(&piece, GradDestination::Bucket(piece.shallow_clone()));
            }
        }
    }
}

impl Model {
    /// Where a backward pass adds gradients; they are zeros when there are none.
    pub(crate) fn gradients(&mut self) -> Gradients {
        let storage = self.zero_shards.gradients();
        let like = (wide(self.flat.kind()), self.flat.device());
        let len = self
            .adapted
            .as_ref()
            .map_or(self.zero_shards.len(storage), |adapted| {
                adapted.working.size()[0]
            });
        let buffer = self
            .gradient
            .get_or_insert_with(|| Tensor::zeros([len], like));
        let end = |slot: &Slot| match (&self.adapted, &slot.shape[..]) {
            (None, _) => self.zero_shards.end_slot(slot, storage).view(buffer),
            (Some(_), [width]) => Tensor::zeros([*width], like),
            (Some(_), _) => Tensor::zeros([0], like),
        };
        Gradients {
            ends: self.layout.weights.ends(end),
            adapted: self.adapted.clone(),
            buffer: buffer.shallow_clone(),
            storage,
            zero_shards: self.zero_shards.clone(),
            groups: self.groups.clone(),
            layout: self.layout.clone(),
            open: None,
            is_last: false,
            sums: GradReducer::new(self.groups.data.clone(), self.flat.kind()),
        }
    }

    /// The same for a pass that goes back through all layers.
    pub(crate) fn pass_gradients(&mut self) -> Gradients {
        let is_last = self.progress == Progress::Last;
        if is_last {
            self.progress = Progress::Settled;
        }
        Gradients {
            is_last,
            ..self.gradients()
        }
    }

    /// Runs the last backward pass of an update, during which ranks sum the gradients of each layer that is done. Every rank
    /// of the mesh calls this once, also one that has no pass.
    pub fn last_backward(&mut self, pass: impl FnOnce(&mut Model)) {
        let has_whole_layers =
            self.adapted.is_none() && self.zero_shards.gradients() == Storage::Replicated;
        if has_whole_layers && !self.groups.is_alone() && self.progress == Progress::Open {
            self.progress = Progress::Last;
        }
        pass(self);
        if self.progress == Progress::Last {
            let mut gradients = self.pass_gradients();
            (0..self.config.layers)
                .rev()
                .for_each(|layer| gradients.finish(layer));
            gradients.wait();
        }
    }

    /// The gradient of [`Model::trained`], of which what this rank updates is that of all rows and all parts of the model:
    /// after the last backward pass, on every rank of the mesh.
    pub(crate) fn settled_gradient(&mut self) -> Tensor {
        self.last_backward(|_| ());
        self.progress = Progress::Open;
        // Without a pass the gradient is zeros, so that an update is the same under every layout.
        let gradients = self.gradients();
        let gradient = gradients.buffer.shallow_clone();
        if self.adapted.is_none() && !self.groups.is_alone() {
            self.settle_ends(gradients);
        }
        match &self.adapted {
            Some(adapted) => self.adapters_gradient(adapted, &gradient),
            None => gradient,
        }
    }

    /// Frees the gradient, which is zeros between updates.
    pub fn free_gradient(&mut self) {
        self.gradient = None;
    }

    fn settle_ends(&self, mut gradients: Gradients) {
        let (shares, storage, buffer) = (
            &self.zero_shards,
            gradients.storage,
            gradients.buffer.shallow_clone(),
        );
        let ends = self
            .layout
            .parameters
            .iter()
            .filter(|p| shares.layer_of(&p.slot).is_none());
        settle(
            ends.map(|p| (p, shares.end_slot(&p.slot, storage).view(&buffer))),
            &self.groups,
        );
        self.join_tied(&buffer, storage);
        for (start, len) in shares.end_buckets(storage) {
            gradients.sum_in_place(buffer.narrow(0, start, len));
        }
        gradients.wait();
    }

    /// Adds the gradients of an embedding and of a head that are one matrix on two stages.
    fn join_tied(&self, gradient: &Tensor, storage: Storage) {
        let stages = &self.groups.stages;
        let last = stages.members().len() - 1;
        let tied = self.config.tied && self.config.head == HeadKind::Language;
        let (slot, other) = match stages.place() {
            _ if last == 0 || !tied => return,
            0 => (&self.layout.weights.embed, last),
            place if place == last => (&self.layout.weights.head, 0),
            _ => return,
        };
        let mut own = self.zero_shards.end_slot(slot, storage).view(gradient);
        let theirs = own.zeros_like();
        unwind_if_lost(stages.send(&own.copy(), other));
        unwind_if_lost(stages.receive(&theirs, other));
        // Both stages add the same two numbers, so they keep the same matrix.
        own += theirs;
    }

    /// What this rank updates of [`Model::trained`].
    pub(crate) fn updated(&self) -> Vec<UpdateRange> {
        if self.adapted.is_some() {
            return vec![UpdateRange {
                weights: 0,
                gradient: 0,
                len: self.trained().size()[0],
            }];
        }
        let shares = &self.zero_shards;
        let gradients = shares.updated(shares.gradients()).into_iter();
        let weights = shares.updated(shares.weights()).into_iter();
        weights
            .zip(gradients)
            .map(|((weights, len), (gradient, _))| UpdateRange {
                weights,
                gradient,
                len,
            })
            .collect()
    }

    /// The L2 norm of the settled gradient of [`Model::trained`] over all parts of the model.
    pub(crate) fn norm(&self, gradient: &Tensor) -> f64 {
        match self.adapted {
            // Every rank has all of them.
            Some(_) => square(gradient).sqrt(),
            None => self.squared_norm(gradient).sqrt(),
        }
    }

    /// The squared length of a settled gradient over all parts of the model, each number counted once.
    fn squared_norm(&self, gradient: &Tensor) -> f64 {
        let shares = &self.zero_shards;
        let silent = self.layout.silent();
        let mut sum = 0.0;
        let spans = shares.updated(shares.gradients()).into_iter();
        for ((start, len), (origin, _)) in spans.zip(shares.updated(Storage::Replicated)) {
            // In the order of the layout, in which another rank may speak for some of the numbers.
            let (mut at, end) = (origin, origin + len);
            for gap in silent.iter().filter(|g| g.end > origin && g.start < end) {
                sum += square(&gradient.narrow(0, start + at - origin, (gap.start - at).max(0)));
                at = gap.end.min(end);
            }
            sum += square(&gradient.narrow(0, start + at - origin, end - at));
        }
        if self.groups.is_alone() {
            return sum;
        }
        // Replicas that update everything have equal gradients: the first speaks for all.
        let counts = shares.zero() > 0 || self.groups.data.place() == 0;
        let total = Tensor::from_slice(&[if counts { sum } else { 0.0 }]);
        unwind_if_lost(self.groups.all.all_reduce(&total, Combine::Sum));
        total.double_value(&[0])
    }
}

/// Neighbouring numbers that one rank updates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UpdateRange {
    /// Where they begin among the weights.
    pub(crate) weights: i64,
    /// Where their gradients do.
    pub(crate) gradient: i64,
    /// How many they are.
    pub(crate) len: i64,
}

/// The sum of squares, its pieces added in f64.
fn square(numbers: &Tensor) -> f64 {
    expect_kernel(variant(numbers).squares(numbers))
}

/// Gradients of which each tensor-parallel rank has a part.
struct Parted {
    own: Tensor,
    /// Own rows among those of all ranks that hold others.
    at: i64,
    /// Room for all of them, zeros but for the own.
    room: Tensor,
}

/// Adds up gradients of which each tensor-parallel rank has a part, in one exchange.
fn settle<'p>(placed: impl Iterator<Item = (&'p Parameter, Tensor)>, groups: &ProcessGroups) {
    let (ranks, place) = (groups.tensor.members().len(), groups.tensor.place());
    if ranks == 1 {
        return;
    }
    let mut parts = vec![];
    for (parameter, gradient) in placed {
        let mut first = 0;
        for rows in &parameter.extent.rows {
            let count = rows.range.end - rows.range.start;
            let own = gradient.narrow(0, first, count);
            first += count;
            let (others, at) = match rows.held {
                Replication::Summed => (1, 0),
                Replication::Stream if groups.layout.sp => (1, 0),
                Replication::Twins(twins) => (ranks / twins, place / twins),
                Replication::Apart | Replication::Alike | Replication::Stream => continue,
            };
            let mut shape = own.size();
            shape[0] *= others as i64;
            let room = Tensor::zeros(shape.as_slice(), (own.kind(), own.device()));
            let at = at as i64 * count;
            room.narrow(0, at, count).copy_(&own);
            parts.push(Parted { own, at, room });
        }
    }
    if parts.is_empty() {
        return;
    }
    let flat: Vec<Tensor> = parts.iter().map(|p| p.room.view(-1)).collect();
    let all = Tensor::cat(&flat, 0);
    unwind_if_lost(groups.tensor.all_reduce(&all, Combine::Sum));
    let mut begin = 0;
    for Parted { mut own, at, room } in parts {
        let len = room.numel() as i64;
        let summed = all.narrow(0, begin, len).view(room.size().as_slice());
        begin += len;
        own.copy_(&summed.narrow(0, at, own.size()[0]));
    }
}
