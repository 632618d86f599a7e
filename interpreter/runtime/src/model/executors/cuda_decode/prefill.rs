//! Prefill on a GPU: the training executor computes the prompts, and a hook fills the KV cache and the recurrent states.

use rlhf_checkpoint::layers::{AttentionConfig, DeltaOp, Op};
use rlhf_kernels::delta::StateTable;
use rlhf_plan::micro_batch::{self, Budget};
use tch::Tensor;

use super::{CudaExecutor, Launched, kernel_fault};
use crate::batch::TokenBatch;
use crate::fault::Result;
use crate::model::executors::train::{Observers, TrainExecutor};
use crate::model::executors::{SlotPrompts, StateLayers, delta_weights};
use crate::model::ops::linear::Weight;
use crate::model::{Packed, PrefixSharing};
use crate::sizes::SIZES;

impl CudaExecutor<'_> {
    /// Prefills prompts. The last stage gets the residual at each one's last token, `[prompts, hidden]`.
    pub fn prefill(&self, prompts: SlotPrompts) -> Result<Option<Tensor>> {
        let (model, mut last) = (self.model, vec![]);
        let rows =
            TokenBatch::unanswered(prompts.iter().map(|(_, tokens)| tokens.clone()).collect());
        for range in micro_batch::split(&rows, Budget::tokens(SIZES.gpu_prefill_tokens), 1) {
            let packed = Packed::whole(&rows.select_prompts(range.clone()), PrefixSharing::Prompts)
                .on(model.device());
            let (prompts, mut numbering, mut launched) =
                (&prompts[range], StateLayers::default(), vec![]);
            let mapping = Tensor::from_slice(&self.slot_mapping(prompts)).to_device(model.device());
            let state = &mut |op: &Op, params: &[Weight], x: &Tensor| {
                let layer = numbering.next(op);
                match op {
                    Op::Attention(op) => self.write_kv(&op.shape, layer, x, &mapping),
                    Op::GatedDelta(op) => {
                        launched.push(self.advance_states(op, params, layer, x, prompts))
                    }
                    Op::Linear(_) | Op::Function(..) => {}
                }
            };
            let observers = Observers {
                router_stats: None,
                state: Some(state),
            };
            let residual = TrainExecutor::new(model, &packed).forward(model, observers);
            kernel_fault(launched.into_iter().collect::<Launched>())?;
            if model.shard.is_last() {
                last.push(residual.index_select(0, &packed.last));
            }
        }
        Ok(model.shard.is_last().then(|| Tensor::cat(&last, 0)))
    }

    /// Runs the recurrence of a gated DeltaNet over the prompts, for its final states.
    fn advance_states(
        &self,
        op: &DeltaOp,
        params: &[Weight],
        layer: usize,
        projected: &Tensor,
        prompts: SlotPrompts,
    ) -> Launched {
        let states = self.states.expect("gated DeltaNet layers have states");
        let slots: Vec<usize> = prompts
            .iter()
            .flat_map(|(slot, prompt)| vec![*slot; prompt.len()])
            .collect();
        let mut rows = StateTable::idle(slots.len(), projected.device());
        states.fill(&mut rows, &slots);
        let shape = [slots.len() as i64, op.shape.values() as i64];
        let mut unread = Tensor::empty(shape, (projected.kind(), projected.device()));
        let weights = delta_weights(op, |id| params[id].matrix.dense());
        states.advance_on_gpu(&self.gpu, layer, &weights, &rows, projected, &mut unread)
    }

    /// For each KV head of each token, its row in a layer's cache viewed as `[…, dim]`.
    fn slot_mapping(&self, prompts: SlotPrompts) -> Vec<i64> {
        let (shape, mut rows) = (self.model.kv_cache_shape(), vec![]);
        for (slot, prompt) in prompts {
            for position in 0..prompt.len() {
                let row = |head| (self.slots.element(*slot, head, position) / shape.dim) as i64;
                rows.extend((0..shape.kv_heads).map(row));
            }
        }
        rows
    }

    /// Writes the keys and values of `qkv` into a layer of the KV cache.
    fn write_kv(&self, shape: &AttentionConfig, layer: usize, qkv: &Tensor, mapping: &Tensor) {
        let [dim, queries, keys] = [shape.dim, shape.queries(), shape.keys()].map(|n| n as i64);
        let caches = self.kv_cache.tensors(layer);
        for (cache, first) in caches.iter().zip([queries, queries + keys]) {
            let rows = qkv.narrow(1, first, keys).reshape([-1, dim]);
            let _ = cache.view([-1, dim]).index_copy_(0, mapping, &rows);
        }
    }
}
