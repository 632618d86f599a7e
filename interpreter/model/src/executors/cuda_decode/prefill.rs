//! Prefill on a GPU: the training executor computes chunks of sequences, and a hook joins them to the KV cache and the recurrent
//! states.

use rlhf_checkpoint::layers::{AttentionOp, Op};
use tch::{Kind, Tensor};

use super::cached_attention::{CachedAttention, CachedIndex};
use super::latent::LatentAttention;
use super::{CudaExecutor, Launched};
use crate::batch::TokenBatch;
use crate::executors::cache_layout::{CacheLayer, CacheView};
use crate::executors::train::{Observers, TrainExecutor};
use crate::executors::{PrefillChunk, StateLayers, delta_weights, image_rows};
use crate::fault::Result;
use crate::ops::linear::Weight;
use crate::{Packed, PrefixSharing};

/// The rows of the KV cache that the layers of a view read and write in a pass: see [`CudaExecutor::cache_rows`].
struct CacheAccess {
    /// The source and destination rows of shared prefixes.
    copied: Option<[Tensor; 2]>,
    /// The rows of the chunks' tokens.
    written: Tensor,
    /// None if all chunks begin their sequences, which then attend as in training.
    attention: Option<CachedAttention>,
}

impl CudaExecutor<'_> {
    /// Prefills chunks of distinct slots in one pass. The slots have their pages and their recurrent states. The last stage gets
    /// the residual at each chunk's last token, `[chunks, hidden]`. `recent` comes from the history, if the model has one.
    pub fn prefill(&self, chunks: &[PrefillChunk], recent: Option<&[Vec<u32>]>) -> Result<Option<Tensor>> {
        let model = self.model;
        let rows = TokenBatch::unanswered(chunks.iter().map(|chunk| chunk.tokens.into()).collect());

        let packed = Packed {
            positions: chunks.iter().flat_map(PrefillChunk::places).map(|place| place.position as i64).collect(),
            images: image_rows(chunks),
            ..Packed::whole(&rows, PrefixSharing::Prompts).on(model.device())
        };
        let executor = match recent {
            Some(recent) => TrainExecutor::continuing(model, &packed, recent),
            None => TrainExecutor::new(model, &packed),
        };
        let access = Vec::from_iter(self.layout.views.iter().map(|view| self.cache_access(chunks, *view)));
        let slots = chunks.iter().map(|chunk| chunk.slot);
        let states = self.states.map(|states| states.of_slots(slots)).transpose()?;

        let mut numbering = StateLayers::default();
        // The hook cannot return an error, so it records one for the end of the pass.
        let mut launch_result = Ok(());
        let mut latents = Tensor::new();
        let state = &mut |op: &Op, params: &[Weight], inputs: &[&Tensor]| {
            let x = inputs[0];
            let layer = numbering.next(op);
            let output = match op {
                Op::Attention(op) => self.attend(op, params, layer, inputs, &latents, &access),
                // The only linear op that calls the hook is MLA's up projection. Its input is the latents, which the
                // following attention op writes to the cache.
                Op::Linear(_) => {
                    latents = x.shallow_clone();
                    Ok(None)
                }
                Op::GatedDelta(op) => {
                    let states = states.as_ref().expect("gated DeltaNet layers have states");
                    let weights = delta_weights(op, |id| params[id].matrix.dense());
                    let out = executor.delta().advance(x, &weights, states, layer);
                    out.map(|out| Some((out, None)))
                }
                Op::Unfold(_) => Ok(Some((self.history().unfold(layer, x), None))),
                Op::Function(..) | Op::Input(_) | Op::Share(_) | Op::ReadShared { .. } => Ok(None),
            };
            output.unwrap_or_else(|error| {
                launch_result = Err(error);
                None
            })
        };

        let observers = Observers { state: Some(state), ..Observers::default() };
        let residual = executor.forward(model, observers);
        launch_result?;

        let is_last = model.shard.is_last();
        Ok(is_last.then(|| residual.index_select(0, &packed.last)))
    }

    /// The rows that hold some tokens in a layer's cache, when the cache is viewed as `[…, dim]`. A token is given as
    /// its slot and its index in that slot, and has one row per KV head.
    pub(super) fn cache_rows(&self, view: CacheView, tokens: impl IntoIterator<Item = (usize, usize)>) -> Tensor {
        let addresses = self.layout.addresses(self.slots, view);
        let shape = addresses.shape();
        let device = self.model.device();
        let row = |(slot, index)| {
            (addresses.element(self.layout.slots(slot).start + view.group, 0, index) / shape.dim) as i64
        };
        let first_head_rows: Vec<i64> = tokens.into_iter().map(row).collect();
        let heads = Tensor::arange(shape.kv_heads as i64, (Kind::Int64, device));
        let first_head_rows = Tensor::from_slice(&first_head_rows).to_device(device).unsqueeze(1);
        (first_head_rows + heads * self.slots.pages.size() as i64).view(-1)
    }

    fn cache_access(&self, chunks: &[PrefillChunk], view: CacheView) -> CacheAccess {
        let mut from = vec![];
        let mut to = vec![];
        let mut written = vec![];
        for chunk in chunks {
            if let Some(source) = chunk.source {
                from.extend((0..chunk.start).map(|index| (source, index)));
                to.extend((0..chunk.start).map(|index| (chunk.slot, index)));
            }
            written.extend((chunk.start..chunk.end()).map(|index| (chunk.slot, index)));
        }

        let has_cached_keys = chunks.iter().any(|chunk| chunk.positions().start > 0);
        CacheAccess {
            copied: (!from.is_empty()).then(|| [from, to].map(|tokens| self.cache_rows(view, tokens))),
            written: self.cache_rows(view, written),
            attention: has_cached_keys.then(|| CachedAttention::new(self, view, chunks)),
        }
    }

    /// Writes the keys and values of `inputs`, or the `latents` of MLA, into the KV cache, after copying any shared
    /// prefixes. Then attends over the cache. Returns `None` if no chunk continues a cached sequence, in which case the
    /// training executor computes the attention itself.
    fn attend(
        &self,
        op: &AttentionOp,
        params: &[Weight],
        layer: usize,
        inputs: &[&Tensor],
        latents: &Tensor,
        access: &[CacheAccess],
    ) -> Launched<Option<(Tensor, Option<Tensor>)>> {
        let qkv = inputs[0];
        let CacheLayer { view, tensor, .. } = self.layout.layers[layer];
        let access = &access[view];
        let caches = self.kv_cache.tensors(tensor);
        let shape = &op.shape;
        let [dim, queries, keys] = [op.cached().shape.dim, shape.queries(), shape.keys()].map(|n| n as i64);

        let latent = op.latent.as_ref().map(|latent| LatentAttention::new(op, latent, params));
        let written = match latent {
            Some(latent) => vec![latent.cache_rows(qkv, latents)],
            None => qkv.narrow(1, queries, 2 * keys).chunk(2, 1),
        };
        for (cache, rows) in caches.iter().zip(written) {
            let mut cache = cache.view([-1, dim]);
            if let Some([from, to]) = &access.copied {
                let prefixes = cache.index_select(0, from);
                let _ = cache.index_copy_(0, to, &prefixes);
            }

            let _ = cache.index_copy_(0, &access.written, &rows.reshape([-1, dim]));
        }

        let index =
            op.indexer.map(|indexer| CachedIndex { indexer, cache: self.index_cache(), layer, values: inputs[1] });
        if let Some(index) = &index {
            index.cache.store(layer, index.values);
        }

        access.attention.as_ref().map(|plan| plan.forward(op, latent, index, qkv, caches)).transpose()
    }
}
