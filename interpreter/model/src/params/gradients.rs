//! A rank's flat gradient buffer: accumulation, the reductions over tensor-parallel ranks and replicas, and the gradient norm.
//!
//! The *ends* are the parameters outside the layers: the embeddings, the final norm and the head. A gradient is
//! *partial* if several tensor-parallel ranks hold the same parameter and each computes only a summand of its gradient.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use rlhf_checkpoint::layers::{Param, Replication, Role};
use rlhf_checkpoint::targets::Table;
use rlhf_comm::Combine;
use tch::Tensor;

use crate::counts::{self, Payload};
use crate::lora::adapted::LocalAdapters;
use crate::ops::linear::{GradBuffer, LoraTerm};
use crate::ops::{expect_kernel, variant, wide};
use crate::parallel::bucket::{Bucket, ReplicaGroup, WholeLayer};
use crate::parallel::grad_reduce::{GradDestination, GradReducer};
use crate::parallel::process_groups::{ProcessGroups, unwind_if_lost};
use crate::parallel::zero::{Storage, ZeroShards, length};
use crate::params::map::ParameterMap;
use crate::params::weights::{NormWeights, Parameter, Slot, Weights};
use crate::sizes::SIZES;
use crate::{HeadKind, Model};

/// The state of the layers' gradient reduction, where replicas do not shard gradients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Reduction {
    /// More micro-batches may accumulate.
    #[default]
    Open,
    /// The next backward pass is the last, and overlaps the reduction.
    Last,
    /// The gradients are summed over the ranks.
    Done,
}

/// The gradient buffers of one backward pass.
#[derive(Debug)]
pub(crate) struct Gradients {
    /// Gradients of the parameters outside the layers. Under LoRA nothing reads them, and the embeddings have no rows.
    ends: Weights<Tensor>,
    adapted: Option<Rc<LocalAdapters>>,
    buffer: Tensor,
    storage: Storage,
    zero_shards: ZeroShards,
    groups: ProcessGroups,
    layout: Arc<ParameterMap>,
    /// The current layer's unsharded gradients, from ZeRO-2 on.
    open: Option<WholeLayer>,
    /// Whether this is the last backward pass of an update, which reduces each layer's gradient as soon as it is
    /// complete. From ZeRO-2 on every pass does so, regardless of this flag.
    is_last: bool,
    /// One reducer for each [`ReplicaGroup`], so that all buckets of a layer overlap with the next layer.
    reducers: [GradReducer; 2],
}

impl Gradients {
    /// Gradients of the token and position embeddings, unless they are frozen.
    pub(crate) fn tables(&mut self) -> Option<(&mut Tensor, Option<&mut Tensor>)> {
        let tables = (&mut self.ends.embed, self.ends.positions.as_mut());
        self.adapted.is_none().then_some(tables)
    }

    /// Gradient of [`Model::table_term`].
    pub(crate) fn table_term(&self, table: Table) -> Option<LoraTerm> {
        self.adapted.as_ref()?.term(&self.layout.table(table)?.slot, &self.buffer)
    }

    /// Gradient of the LM head, or of its LoRA term.
    pub(crate) fn lm_head(&self) -> GradBuffer {
        self.head().map_or_else(|| GradBuffer::Lora(self.table_term(Table::Head)), GradBuffer::Dense)
    }

    /// Gradients of the final norm.
    pub(crate) fn norm(&mut self) -> Option<&mut NormWeights<Tensor>> {
        self.ends.norm.as_mut()
    }

    /// Gradient of the head, unless it is frozen.
    pub(crate) fn head(&self) -> Option<Tensor> {
        match &self.adapted {
            Some(adapted) => Some(adapted.head.as_ref()?.view(&self.buffer)),
            None => Some(self.ends.head.shallow_clone()),
        }
    }

    /// The gradient buffers of a layer's parameters, valid until [`Gradients::finish`].
    pub(crate) fn layer(&mut self, index: usize) -> Vec<GradBuffer> {
        let params = self.layout.params(index);
        let options = (self.buffer.kind(), self.buffer.device());
        if let Some(adapted) = &self.adapted {
            let buffer = |(param, slot): (&Param, &Slot)| match param.role {
                Role::Linear | Role::BareLinear => GradBuffer::Lora(adapted.term(slot, &self.buffer)),
                // Kernels accumulate these gradients, and nothing reads them.
                Role::Scale(_) | Role::Other => GradBuffer::Dense(Tensor::zeros(&slot.shape[..], options)),
            };
            return params.map(buffer).collect();
        }

        let whole = self.whole_layer(index);
        let views = params.map(|(param, slot)| {
            // The gradient of a frozen parameter is discarded.
            GradBuffer::Dense(if param.is_frozen { Tensor::zeros(&slot.shape[..], options) } else { whole.view(slot) })
        });
        let views = views.collect();
        self.open = (self.storage == Storage::Sharded).then_some(whole);
        views
    }

    /// Starts reducing a layer's gradients, unless later micro-batches still accumulate into them. Layers come in reverse order.
    pub(crate) fn finish(&mut self, index: usize) {
        let whole = match self.open.take() {
            Some(whole) => whole,
            None if self.is_last => self.whole_layer(index),
            None => return,
        };

        let layer = &self.layout.layers[index];
        let parameters = self.layout.parameters.iter();
        // No gradient of an expert is partial.
        let non_experts = parameters.filter(|p| p.stack.is_none() && layer.contains(&p.slot.offset));
        reduce_partial(non_experts.map(|p| (p, whole.view(&p.slot))), &self.groups);

        for (bucket, elements) in &whole.0 {
            self.reduce(bucket, elements);
        }
    }

    /// Waits for the reductions in flight.
    pub(crate) fn wait(&mut self) {
        self.reducers.iter_mut().for_each(GradReducer::finish);
    }

    /// A layer's buckets in the buffer; zeros for those of which it has only a shard.
    fn whole_layer(&self, index: usize) -> WholeLayer {
        let options = (self.buffer.kind(), self.buffer.device());
        let whole = |bucket: &Bucket| {
            let elements = if bucket.is_sharded(self.storage) {
                Tensor::zeros([length(&bucket.range)], options)
            } else {
                bucket.view(&self.buffer, self.storage)
            };
            (bucket.clone(), elements)
        };
        let buckets = self.zero_shards.buckets_of(Some(index));
        WholeLayer(buckets.iter().map(whole).collect())
    }

    /// All-reduces a bucket over the replicas that hold it; under ZeRO, reduce-scatters it.
    fn reduce(&mut self, bucket: &Bucket, elements: &Tensor) {
        if bucket.replicas == 1 {
            return;
        }

        let reducer = &mut self.reducers[bucket.group as usize];
        let shard = bucket.shard_view(&self.buffer, self.storage);
        if bucket.is_sharded(self.storage) {
            reducer.send(elements, GradDestination::AddToShard(shard));
        } else if self.zero_shards.zero > 0 {
            reducer.send(elements, GradDestination::Shard(shard));
        } else {
            // Only the last piece needs padding to equal shards.
            let len = (SIZES.bucket / bucket.replicas).max(1) * bucket.replicas;
            for piece in elements.split(len, 0) {
                reducer.send(&piece, GradDestination::Bucket(piece.shallow_clone()));
            }
        }
    }
}

impl Model {
    /// The gradient buffers, allocated as zeros on first use.
    pub(crate) fn gradients(&mut self) -> Gradients {
        let storage = self.zero_shards.gradients();
        let options = (wide(self.flat.kind()), self.flat.device());
        let len = match &self.adapted {
            Some(adapted) => adapted.working.size()[0],
            None => self.zero_shards.len(storage),
        };
        let buffer = self.gradient.get_or_insert_with(|| Tensor::zeros([len], options));

        let view_slot = |slot: &Slot| match (&self.adapted, &slot.shape[..]) {
            (None, _) => self.zero_shards.end_slot(slot, storage).view(buffer),
            (Some(_), [width]) => Tensor::zeros([*width], options),
            (Some(_), _) => Tensor::zeros([0], options),
        };
        Gradients {
            ends: self.layout.weights.ends(view_slot),
            adapted: self.adapted.clone(),
            buffer: buffer.shallow_clone(),
            storage,
            zero_shards: self.zero_shards.clone(),
            groups: self.groups.clone(),
            layout: self.layout.clone(),
            open: None,
            is_last: false,
            reducers: ReplicaGroup::ALL.map(|group| GradReducer::new(group.of(&self.groups).clone(), self.flat.kind())),
        }
    }

    /// The gradient buffers for a backward pass through all layers.
    pub(crate) fn pass_gradients(&mut self) -> Gradients {
        let is_last = self.reduction == Reduction::Last;
        if is_last {
            self.reduction = Reduction::Done;
        }
        Gradients { is_last, ..self.gradients() }
    }

    /// Runs the last backward pass of an update, during which ranks sum the gradients of each layer that is done. Every rank
    /// of the mesh calls this once, also one that has no pass.
    pub fn last_backward(&mut self, pass: impl FnOnce(&mut Model)) {
        let has_whole_layers = self.adapted.is_none() && self.zero_shards.gradients() == Storage::Replicated;
        if has_whole_layers && !self.groups.is_alone() && self.reduction == Reduction::Open {
            self.reduction = Reduction::Last;
        }

        pass(self);

        // A rank that ran no backward pass must still take part in the reductions.
        if self.reduction == Reduction::Last {
            let mut gradients = self.pass_gradients();
            (0..self.layout.layers.len()).rev().for_each(|layer| gradients.finish(layer));
            gradients.wait();
        }
    }

    /// The gradient of [`Model::trained`], fully reduced in the ranges that this rank updates. Every rank of the mesh calls this
    /// after the last backward pass.
    pub(crate) fn settled_gradient(&mut self) -> Tensor {
        self.last_backward(|_| ());
        self.reduction = Reduction::Open;

        // Without a pass the gradient is zeros, so that an update is the same under every layout.
        let gradients = self.gradients();
        let gradient = gradients.buffer.shallow_clone();
        if self.adapted.is_none() && !self.groups.is_alone() {
            self.reduce_ends(gradients);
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

    fn reduce_ends(&self, mut gradients: Gradients) {
        let shards = &self.zero_shards;
        let storage = gradients.storage;
        let buffer = gradients.buffer.shallow_clone();

        let parameters = self.layout.parameters.iter();
        let ends = parameters.filter(|p| shards.layer_of(&p.slot).is_none());
        let views = ends.map(|p| (p, shards.end_slot(&p.slot, storage).view(&buffer)));
        reduce_partial(views, &self.groups);
        self.sum_tied_gradients(&buffer, storage);

        for end in shards.buckets_of(None) {
            gradients.reduce(end, &end.view(&buffer, storage));
        }
        gradients.wait();
    }

    /// Sums the gradients of a tied embedding and head between the first and the last pipeline stage.
    fn sum_tied_gradients(&self, gradient: &Tensor, storage: Storage) {
        let stages = &self.groups.stages;
        let last = stages.members().len() - 1;
        let tied = self.config.tied && self.config.head == HeadKind::Language;
        let is_pipelined = last > 0;
        if !is_pipelined || !tied {
            return;
        }

        let (slot, peer) = match stages.group_rank() {
            0 => (&self.layout.weights.embed, last),
            stage if stage == last => (&self.layout.weights.head, 0),
            _ => return,
        };

        let mut local = self.zero_shards.end_slot(slot, storage).view(gradient);
        let received = local.zeros_like();
        let _payload = counts::sending(Payload::Weights);
        let sending = unwind_if_lost(stages.exchange(&[(&local, peer)], &[(&received, peer)]));
        unwind_if_lost(sending.wait());
        // Both stages add the same two tensors, so they keep the same matrix.
        local += received;
    }

    /// The ranges of [`Model::trained`] that this rank updates.
    pub(crate) fn updated(&self) -> Vec<UpdateRange> {
        if self.adapted.is_some() {
            return vec![UpdateRange { weights: 0, gradient: 0, len: self.trained().size()[0] }];
        }
        let shards = &self.zero_shards;
        let gradients = shards.updated(shards.gradients()).into_iter();
        let weights = shards.updated(shards.weights()).into_iter();
        weights.zip(gradients).map(|((weights, len), (gradient, _))| UpdateRange { weights, gradient, len }).collect()
    }

    /// The ranges of [`Model::trained`] that this rank would update, but whose parameters are frozen.
    pub(crate) fn frozen_ranges(&self) -> Vec<Range<i64>> {
        if self.adapted.is_some() {
            return vec![];
        }
        let params = (0..self.layout.layers.len()).flat_map(|layer| self.layout.params(layer));
        let slots = Vec::from_iter(params.filter(|(param, _)| param.is_frozen).map(|(_, slot)| slot));

        let mut ranges = vec![];
        // Slots refer to the parameter map, in which an updated range begins at `origin`.
        for (updated, (origin, _)) in self.updated().into_iter().zip(self.zero_shards.updated(Storage::Replicated)) {
            let in_weights = |offset: i64| updated.weights + (offset - origin).clamp(0, updated.len);
            ranges.extend(slots.iter().map(|slot| in_weights(slot.offset)..in_weights(slot.offset + slot.len())));
        }
        ranges.retain(|range| !range.is_empty());
        ranges
    }

    /// The L2 norm of the reduced gradient of [`Model::trained`] over all shards of the model.
    pub(crate) fn norm(&self, gradient: &Tensor) -> f64 {
        match self.adapters() {
            Some(adapters) => self.adapters_squared_norm(&adapters.map.shard, gradient).sqrt(),
            None => self.squared_norm(gradient).sqrt(),
        }
    }

    /// The squared norm of a reduced gradient over all shards, each element counted once.
    fn squared_norm(&self, gradient: &Tensor) -> f64 {
        let shards = &self.zero_shards;
        let mut secondary = self.layout.secondary();
        if shards.zero == 0 {
            // Replicas that update everything have equal gradients: only the first counts.
            let copies = shards.buckets.iter().filter(|bucket| bucket.group_rank > 0);
            secondary.extend(copies.map(|bucket| bucket.range.clone()));
            secondary.sort_by_key(|gap| gap.start);
        }

        let mut sum = 0.0;
        // Each updated range begins at `start` in the gradient buffer, and at `origin` in the parameter map, to which
        // the ranges in `secondary` refer.
        let spans = shards.updated(shards.gradients()).into_iter();
        for ((start, len), (origin, _)) in spans.zip(shards.updated(Storage::Replicated)) {
            // Elements whose primary replica is on another rank are skipped.
            let mut cursor = origin;
            let end = origin + len;
            for gap in secondary.iter().filter(|gap| gap.end > origin && gap.start < end) {
                if gap.start > cursor {
                    sum += sum_of_squares(&gradient.narrow(0, start + cursor - origin, gap.start - cursor));
                }
                cursor = gap.end.clamp(cursor, end);
            }
            sum += sum_of_squares(&gradient.narrow(0, start + cursor - origin, end - cursor));
        }

        if self.groups.is_alone() {
            return sum;
        }
        let total = Tensor::from_slice(&[sum]);
        unwind_if_lost(self.groups.all.all_reduce(&total, Combine::Sum));
        total.double_value(&[0])
    }
}

/// Contiguous elements that one rank updates.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UpdateRange {
    /// Offset in the weights.
    pub(crate) weights: i64,
    /// Offset in the gradient.
    pub(crate) gradient: i64,
    pub(crate) len: i64,
}

/// The sum of squares, accumulated in f64 over chunks.
pub(crate) fn sum_of_squares(numbers: &Tensor) -> f64 {
    expect_kernel(variant(numbers).squares(numbers))
}

/// Sums the partial gradients of replicated parameters over the tensor-parallel ranks, in one all-reduce.
fn reduce_partial<'p>(gradients: impl Iterator<Item = (&'p Parameter, Tensor)>, groups: &ProcessGroups) {
    let ranks = groups.tensor.members().len();
    let group_rank = groups.tensor.group_rank();
    if ranks == 1 {
        return;
    }

    let mut parts = vec![];
    for (parameter, gradient) in gradients {
        let mut first = 0;
        for rows in &parameter.extent.rows {
            let count = rows.range.end - rows.range.start;
            let local = gradient.narrow(0, first, count);
            first += count;
            let (shard_count, shard) = match rows.replication {
                Replication::Partial => (1, 0),
                Replication::OnResidual if groups.layout.sp => (1, 0),
                Replication::KvReplicas(replicas) => (ranks / replicas, group_rank / replicas),
                Replication::Sharded | Replication::Replicated | Replication::OnResidual => {
                    continue;
                }
            };

            // Only ranks with the same KV heads may be summed. So each distinct shard gets its own rows in the message,
            // and a rank sends zeros in the rows of the other shards.
            let mut shape = local.size();
            shape[0] *= shard_count as i64;
            let padded = Tensor::zeros(shape.as_slice(), (local.kind(), local.device()));
            let first_row = shard as i64 * count;
            padded.narrow(0, first_row, count).copy_(&local);
            parts.push((local, first_row, padded));
        }
    }
    if parts.is_empty() {
        return;
    }

    let flat: Vec<Tensor> = parts.iter().map(|(.., padded)| padded.view(-1)).collect();
    let sums = Tensor::cat(&flat, 0);
    // These few elements count as bookkeeping, also within a backward pass.
    let _payload = counts::sending(Payload::Values);
    unwind_if_lost(groups.tensor.all_reduce(&sums, Combine::Sum));

    let mut offset = 0;
    for (mut local, first_row, padded) in parts {
        let len = padded.numel() as i64;
        let summed = sums.narrow(0, offset, len).view(padded.size().as_slice());
        offset += len;
        local.copy_(&summed.narrow(0, first_row, local.size()[0]));
    }
}
