//! The selection of keys in sparse attention. Training, prefill and both decoders select with these functions.
//!
//! Of keys with equal scores, the earlier ones are chosen; transformers does not specify this. Rounding can change the
//! choice between nearly equal scores. There is no kernel for sparse attention: a forward pass computes the scores of
//! all keys in f32, and masks those that were not chosen. Decoding on a GPU gathers the chosen keys, and never uses a
//! CUDA graph.

use rlhf_checkpoint::layers::Indexer;
use tch::{Kind, Tensor};

use crate::ops::wide;

/// The pooled keys among index values, `[…, dim]`.
pub(crate) fn pooled_keys(indexer: &Indexer, index_values: &Tensor) -> Tensor {
    index_values.narrow(-1, (indexer.heads * indexer.dim) as i64, indexer.dim as i64)
}

/// The best blocks of each query, i64 `[sequences, queries, top_k]`. Where a query has fewer, later blocks fill the list.
///
/// `index_values` is `[sequences, queries, width]`, and `pooled` has the keys of more than `top_k` blocks,
/// `[sequences, blocks, dim]`. `complete` counts each query's complete blocks, and broadcasts to `[sequences, queries, 1]`.
pub(crate) fn best_blocks(indexer: &Indexer, index_values: &Tensor, pooled: &Tensor, complete: &Tensor) -> Tensor {
    let [heads, dim] = [indexer.heads, indexer.dim].map(|n| n as i64);
    let kind = wide(pooled.kind());
    let queries = index_values.narrow(2, 0, heads * dim).to_kind(kind).unflatten(2, [heads, dim]).flatten(1, 2);
    let by_head = queries.bmm(&pooled.to_kind(kind).transpose(1, 2)).relu_();
    let mut scores = by_head.unflatten(1, [-1, heads]).sum_dim_intlist(2, false, None);

    let blocks = Tensor::arange(pooled.size()[1], (Kind::Int64, pooled.device()));
    let _ = scores.masked_fill_(&blocks.ge_tensor(complete), f64::NEG_INFINITY);

    // ReLU makes many scores exactly 0. A stable sort prefers the earliest of them, whatever the batch and the device.
    let (_, ranked) = scores.sort_stable(true, 2, true);
    ranked.narrow(2, 0, indexer.top_k as i64)
}

/// The keys that the indexer hides, bool `[sequences, queries, keys]`, from queries that belong to the last of `keys` tokens.
/// The causal mask is not included. See [`best_blocks`] for the other arguments.
pub(crate) fn hidden_keys(indexer: &Indexer, index_values: &Tensor, pooled: &Tensor, keys: i64) -> Tensor {
    let (sequences, queries, _) = index_values.size3().expect("index values by sequence and query");
    let block = indexer.block as i64;
    let indices = (Kind::Int64, pooled.device());
    let complete = Tensor::arange_start(keys - queries + 1, keys + 1, indices).floor_divide_scalar(block).unsqueeze(1);

    let is_complete = Tensor::arange(keys / block + 1, indices).lt_tensor(&complete).expand([sequences, -1, -1], false);
    let is_hidden = is_complete.scatter_value(2, &best_blocks(indexer, index_values, pooled, &complete), 0);
    is_hidden.repeat_interleave_self_int(block, 2, None).narrow(2, 0, keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_keys_spare_the_best_block_the_earliest_of_equal_ones_and_the_tail() -> Result<(), tch::TchError> {
        let indexer = Indexer { heads: 1, dim: 1, block: 2, top_k: 2 };
        let pooled = Tensor::from_slice(&[-3f32, -1.0, 2.0, -2.0]).view([1, 4, 1]);
        let index_values = Tensor::from_slice(&[-1f32, 0.0, 1.0, 0.0]).view([1, 2, 2]);

        let hidden = Vec::<Vec<i64>>::try_from(hidden_keys(&indexer, &index_values, &pooled, 9).get(0))?;
        assert_eq!(hidden, [[0, 0, 1, 1, 1, 1, 0, 0, 0], [0, 0, 1, 1, 0, 0, 1, 1, 0]]);
        Ok(())
    }
}
