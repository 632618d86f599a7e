//! Prefill on a GPU: the training executor computes chunks of sequences, and a hook joins them to the KV cache and the recurrent
//! states.

use rlhf_checkpoint::layers::{AttentionOp, Op};
use tch::{Kind, Tensor};

use super::cached_attention::CachedAttention;
use super::latent::LatentAttention;
use super::{CudaExecutor, Launched};
use crate::batch::TokenBatch;
use crate::executors::cache_layout::CacheLayer;
use crate::executors::train::{Observers, TrainExecutor};
use crate::executors::{PrefillChunk, StateLayers, delta_weights, image_rows};
use crate::fault::Result;
use crate::ops::linear::Weight;
use crate::{Packed, PrefixSharing};

/// The rows of the KV cache that a group of layers reads and writes in a pass: see [`CudaExecutor::cache_rows`].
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
    /// the residual at each chunk's last token, `[chunks, hidden]`.
    pub fn prefill(&self, chunks: &[PrefillChunk]) -> Result<Option<Tensor>> {
        let model = self.model;
        let rows = TokenBatch::unanswered(chunks.iter().map(|chunk| chunk.tokens.into()).collect());

        let packed = Packed {
            positions: chunks.iter().flat_map(PrefillChunk::places).map(|place| place.position as i64).collect(),
            images: image_rows(chunks),
            ..Packed::whole(&rows, PrefixSharing::Prompts).on(model.device())
        };
        let executor = TrainExecutor::new(model, &packed);
        let access = Vec::from_iter((0..self.layout.attention.len()).map(|group| self.cache_access(chunks, group)));
        let slots = chunks.iter().map(|chunk| chunk.slot);
        let states = self.states.map(|states| states.of_slots(slots)).transpose()?;

        let mut numbering = StateLayers::default();
        // The hook cannot return an error, so it records one for the end of the pass.
        let mut launch_result = Ok(());
        let mut latents = Tensor::new();
        let state = &mut |op: &Op, params: &[Weight], x: &Tensor| {
            let layer = numbering.next(op);
            let output = match op {
                Op::Attention(op) => self.attend(op, params, layer, x, &latents, &access),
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
                Op::Function(..) => Ok(None),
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
    pub(super) fn cache_rows(&self, group: usize, tokens: impl IntoIterator<Item = (usize, usize)>) -> Tensor {
        let shape = self.layout.shape;
        let device = self.model.device();
        let row =
            |(slot, index)| (self.slots.element(self.layout.slots(slot).start + group, 0, index) / shape.dim) as i64;
        let first_head_rows: Vec<i64> = tokens.into_iter().map(row).collect();
        let heads = Tensor::arange(shape.kv_heads as i64, (Kind::Int64, device));
        let first_head_rows = Tensor::from_slice(&first_head_rows).to_device(device).unsqueeze(1);
        (first_head_rows + heads * self.slots.pages.size() as i64).view(-1)
    }

    fn cache_access(&self, chunks: &[PrefillChunk], group: usize) -> CacheAccess {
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
            copied: (!from.is_empty()).then(|| [from, to].map(|tokens| self.cache_rows(group, tokens))),
            written: self.cache_rows(group, written),
            attention: has_cached_keys.then(|| CachedAttention::new(self, group, chunks)),
        }
    }

    /// Writes the keys and values of `qkv`, or the `latents` of MLA, into the KV cache, after copying any shared
    /// prefixes. Then attends over the cache. Returns `None` if no chunk continues a cached sequence, in which case the
    /// training executor computes the attention itself.
    fn attend(
        &self,
        op: &AttentionOp,
        params: &[Weight],
        layer: usize,
        qkv: &Tensor,
        latents: &Tensor,
        access: &[CacheAccess],
    ) -> Launched<Option<(Tensor, Option<Tensor>)>> {
        let CacheLayer { group, index } = self.layout.layers[layer];
        let access = &access[group];
        let caches = self.kv_cache.tensors(index);
        let shape = &op.shape;
        let [dim, queries, keys] = [self.layout.shape.dim, shape.queries(), shape.keys()].map(|n| n as i64);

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

        access.attention.as_ref().map(|plan| plan.forward(op, latent, qkv, caches)).transpose()
    }
}
