//! Keys, values and states on a GPU, and how prompts get there.

use std::sync::Arc;

use rlhf_kernels::attention::AttentionShape;
use rlhf_kernels::delta::StateTable;
use rlhf_plan::micro_batch::{self, Budget};
use tch::Tensor;

use super::network::Network;
use super::{kernel_fault, room};
use crate::batch::TokenBatch;
use crate::fault::Result;
use crate::generate::mixer::shape;
use crate::model::{Packed, PrefixSharing};
use crate::sizes::SIZES;

impl Network<'_> {
    /// Computes prompts, each into its slot. Gives the stream after each one's last token, `[prompts, hidden]`, on the last
    /// stage.
    pub(super) fn fill(&self, prompts: &[(usize, Arc<[u32]>)]) -> Result<Option<Tensor>> {
        let (model, mut last) = (self.model, vec![]);
        let rows =
            TokenBatch::unanswered(prompts.iter().map(|(_, tokens)| tokens.clone()).collect());
        for range in micro_batch::split(&rows, Budget::tokens(SIZES.gpu_prefill_tokens), 1) {
            let part = rows.select_prompts(range.clone());
            let packed = Packed::whole(&part, PrefixSharing::Prompts).on(model.device());
            let places = self.places(&prompts[range.clone()]);
            let places = Tensor::from_slice(&places).to_device(model.device());
            let mut taken = vec![];
            let stream = model.shown(&packed, &mut |layer, projected| match model
                .config
                .delta(layer)
            {
                Some(_) => taken.push(self.take_in(layer, projected, &prompts[range.clone()])),
                None => self.put(model.config.among_its_kind(layer), projected, &places),
            });
            taken.into_iter().collect::<Result<()>>()?;
            if model.shard.is_last() {
                last.push(stream.index_select(0, &packed.last));
            }
        }
        Ok(model.shard.is_last().then(|| Tensor::cat(&last, 0)))
    }

    /// Takes prompts into the states of a gated delta layer, given its projection.
    fn take_in(
        &self,
        layer: usize,
        projected: &Tensor,
        prompts: &[(usize, Arc<[u32]>)],
    ) -> Result<()> {
        let config = &self.model.config;
        let (Some(states), Some(shape), Some(weights)) = (
            self.states,
            config.delta(layer),
            &self.model.weights.layers[layer].delta,
        ) else {
            return Ok(());
        };
        let slots: Vec<usize> = prompts
            .iter()
            .flat_map(|(slot, prompt)| vec![*slot; prompt.len()])
            .collect();
        let mut runs = StateTable::idle(slots.len(), projected.device());
        states.fill(&mut runs, &slots);
        let mut unread = room(
            &[slots.len() as i64, shape.values() as i64],
            projected.kind(),
            projected.device(),
        );
        kernel_fault(states.advance_on_gpu(
            &self.gpu,
            config.among_its_kind(layer),
            weights,
            &runs,
            projected,
            &mut unread,
        ))
    }

    /// Lines of `[…, dim]` for the key-value heads of each token.
    fn places(&self, prompts: &[(usize, Arc<[u32]>)]) -> Vec<i64> {
        let AttentionShape { kv_heads, dim, .. } = shape(&self.model.config);
        let mut places = vec![];
        for (slot, prompt) in prompts {
            for position in 0..prompt.len() {
                let line = |head| (self.slots.element(*slot, head, position) / dim) as i64;
                places.extend((0..kv_heads).map(line));
            }
        }
        places
    }

    /// Keeps the keys and values of a layer's projections, `[tokens, (heads + 2 · kv_heads) · dim]`.
    fn put(&self, layer: usize, qkv: &Tensor, places: &Tensor) {
        let AttentionShape {
            heads,
            kv_heads,
            dim,
            ..
        } = shape(&self.model.config);
        let dim = dim as i64;
        let (queries, own) = (heads as i64 * dim, kv_heads as i64 * dim);
        let [keys, values] = self.layers.tensors(layer);
        for (cache, from) in [(keys, queries), (values, queries + own)] {
            let lines = qkv.narrow(1, from, own).reshape([-1, dim]);
            let _ = cache.view([-1, dim]).index_copy_(0, places, &lines);
        }
    }
}
