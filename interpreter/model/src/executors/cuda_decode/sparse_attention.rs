//! A decode step's attention over the keys that an indexer selects. It has no kernel: the keys are gathered from the KV cache.

use rlhf_checkpoint::layers::{AttentionConfig, Indexer};
use rlhf_plan::kv_cache::GATHERED_KEY_ELEMENTS;
use tch::{Kind, Tensor};

use super::CudaExecutor;
use crate::executors::index_cache::SequencePages;
use crate::ops::attention::indexer::best_blocks;

/// The attention of one layer in a step.
pub(super) struct SparseAttention<'e> {
    pub executor: &'e CudaExecutor<'e>,
    pub shape: &'e AttentionConfig,
    pub indexer: Indexer,
    /// The index among the local attention ops.
    pub layer: usize,
}

impl SparseAttention<'_> {
    /// Writes the output of each sequence's new token, which is in the caches already. Further rows are padding.
    pub fn forward(&self, sequences: &SequencePages, queries: &Tensor, index_values: &Tensor, out: &mut Tensor) {
        let _ = out.zero_();
        let rows = sequences.lengths.size()[0];
        let selected_elements = self.indexer.top_k * self.indexer.block * self.shape.keys();
        let rows_at_once = (GATHERED_KEY_ELEMENTS / selected_elements).max(1);

        for first in (0..rows).step_by(rows_at_once) {
            let count = (rows - first).min(rows_at_once as i64);
            let sequences = sequences.narrow(first, count);
            let selected = self.select(&sequences, &index_values.narrow(0, first, count));
            out.narrow(0, first, count).copy_(&self.attend(&sequences, &queries.narrow(0, first, count), &selected));
        }
    }

    /// The indices of the selected keys in their sequences, i64 `[sequences, keys]`. Those past the end stand for no key.
    fn select(&self, sequences: &SequencePages, index_values: &Tensor) -> Tensor {
        let block = self.indexer.block as i64;
        let complete = sequences.lengths.floor_divide_scalar(block);
        let pooled = self.executor.index_cache().keys(self.layer, sequences);
        let best =
            best_blocks(&self.indexer, &index_values.unsqueeze(1), &pooled, &complete.unsqueeze(1)).squeeze_dim(1);

        // The unfinished block is appended, so it must not also be among those that fill a short sequence's list.
        let blocks = Tensor::cat(&[&best + best.ge_tensor(&complete), complete], 1);
        (blocks.unsqueeze(2) * block + Tensor::arange(block, (Kind::Int64, blocks.device()))).flatten(1, 2)
    }

    fn attend(&self, sequences: &SequencePages, queries: &Tensor, selected: &Tensor) -> Tensor {
        let CudaExecutor { slots, kv_cache, layout, .. } = self.executor;
        let [kv_heads, dim, page_size] = [self.shape.kv_heads, self.shape.dim, slots.pages.size()].map(|n| n as i64);

        // The cache may hold NaN past the end of a sequence, so the first token is read there.
        let is_past_end = selected.ge_tensor(&sequences.lengths);
        let [pages, offsets] = sequences.locate(&selected.masked_fill(&is_past_end, 0));
        let heads = Tensor::arange(kv_heads, (Kind::Int64, pages.device())).unsqueeze(1);
        let cells = (pages.unsqueeze(1) * kv_heads + heads) * page_size + offsets.unsqueeze(1);
        let gather = |cache: &Tensor| {
            cache.view([-1, dim]).index_select(0, &cells.view(-1)).to_kind(Kind::Float).unflatten(0, cells.size())
        };
        let [keys, values] = kv_cache.tensors(layout.layers[self.layer].tensor);

        let queries = queries.to_kind(Kind::Float).unflatten(1, [kv_heads, -1, dim]);
        let scores = queries.matmul(&gather(keys).transpose(2, 3)) * self.shape.scale;
        let scores = scores.masked_fill(&is_past_end.unsqueeze(1).unsqueeze(1), f64::NEG_INFINITY);
        scores.softmax(3, Kind::Float).matmul(&gather(values)).flatten(1, 3)
    }
}
