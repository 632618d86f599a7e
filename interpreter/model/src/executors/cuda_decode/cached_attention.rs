//! Attention of prefill chunks that continue cached sequences.
//!
//! The keys and values of each sequence, its chunk's included, are gathered from the KV cache. They outnumber the queries, so the
//! causal mask is aligned to the bottom right.

use rlhf_checkpoint::layers::{AttentionConfig, AttentionOp, Indexer};
use rlhf_kernels::flash::{self, Sequences, efficient};
use tch::{Kind, Tensor};

use super::latent::LatentAttention;
use super::{CudaExecutor, Launched};
use crate::executors::PrefillChunk;
use crate::executors::cache_layout::CacheView;
use crate::executors::index_cache::{IndexCache, SequencePages};
use crate::ops::attention::has_efficient;
use crate::ops::attention::indexer::hidden_keys;
use crate::sizes::SIZES;

/// The attention of one prefill pass, for one view of the KV cache.
pub(super) struct CachedAttention {
    shape: AttentionConfig,
    /// The number of queries and of keys of each sequence.
    lengths: Vec<(i64, i64)>,
    /// The keys of all sequences: see [`CudaExecutor::cache_rows`].
    rows: Tensor,
    /// None where FlashAttention does not apply.
    flash: Option<Sequences>,
    /// None where memory-efficient attention does not replace it.
    efficient: Option<efficient::Sequences>,
    /// The pages of the sequences, if an indexer hides keys in any of them.
    sparse: Option<SequencePages>,
}

/// A layer's indexer, with the index values of the pass. Their keys are in the cache already.
pub(super) struct CachedIndex<'i> {
    pub indexer: Indexer,
    pub cache: &'i IndexCache,
    pub layer: usize,
    pub values: &'i Tensor,
}

impl CachedAttention {
    pub fn new(executor: &CudaExecutor, view: CacheView, chunks: &[PrefillChunk]) -> Self {
        let shape = executor.layout.attention[view.group];
        let mut lengths = vec![];
        let mut keys = vec![];
        for chunk in chunks {
            let context = chunk.context.iter().map(|prompt| (prompt.slot, prompt.len));
            let spans = context.chain([(chunk.slot, chunk.end())]);
            let sequence_keys = spans.flat_map(|(slot, len)| (0..len).map(move |index| (slot, index)));

            // The window hides these keys even from the first query.
            let position = chunk.positions().start;
            let masked = shape.window.map_or(0, |w| (position + 1).saturating_sub(w));
            keys.extend(sequence_keys.skip(masked));
            let visible = chunk.positions().end - masked;
            lengths.push((chunk.tokens.len() as i64, visible as i64));
        }

        let kind = executor.model.flat.kind();
        let device = executor.model.device();
        let longest = lengths.iter().map(|(_, keys)| *keys as usize).max().unwrap_or(0);
        let is_sparse = executor.model.config.indexer.is_some_and(|indexer| indexer.is_sparse(longest));
        let has_flash = !is_sparse && shape.cap.is_none() && flash::serves(device, kind, shape.dim);
        let is_efficient = !is_sparse && !has_flash && has_efficient(&shape, longest, kind, device);
        let last_tokens = || Vec::from_iter(chunks.iter().filter_map(|chunk| chunk.places().last()));

        CachedAttention {
            sparse: is_sparse.then(|| SequencePages::new(&executor.slots.pages, &last_tokens(), device)),
            efficient: is_efficient.then(|| efficient::Sequences::new(&lengths, shape.scale, device)),
            shape,
            rows: executor.cache_rows(view, keys),
            flash: has_flash.then(|| Sequences::new(&lengths, shape.scale, shape.window, device)),
            lengths,
        }
    }

    /// The output `[tokens, heads · dim]` and, if the op asks for it, the log-sum-exp, f32 `[tokens, heads]`. `cache` is a layer's
    /// keys and values, which hold those of `qkv` already.
    pub fn forward(
        &self,
        op: &AttentionOp,
        latent: Option<LatentAttention>,
        index: Option<CachedIndex>,
        qkv: &Tensor,
        cache: &[Tensor; 2],
    ) -> Launched<(Tensor, Option<Tensor>)> {
        let shape = &self.shape;
        let [kv_heads, dim, queries] = [shape.kv_heads, shape.dim, shape.queries()].map(|n| n as i64);
        let q = qkv.narrow(1, 0, queries).unflatten(1, [-1, dim]);
        let gathered = |cache: &Tensor| cache.view([-1, op.cached().shape.dim as i64]).index_select(0, &self.rows);
        let [k, v] = match latent {
            Some(latent) => latent.expand(&gathered(&cache[0])),
            None => cache.each_ref().map(|cache| gathered(cache).view([-1, kv_heads, dim])),
        };

        if let Some(sequences) = &self.flash {
            let saved = sequences.forward(&q.contiguous(), &k, &v)?;
            return Ok((saved.out.flatten(1, 2), op.lse.map(|_| saved.lse())));
        }

        if let Some(sequences) = &self.efficient {
            let [k, v] = [k, v].map(|rows| rows.repeat_interleave_self_int(shape.heads as i64 / kv_heads, 1, None));
            let saved = sequences.forward(&[q, k, v])?;
            return Ok((saved.out().flatten(1, 2).to_kind(qkv.kind()), op.lse.map(|_| sequences.lse(&saved))));
        }

        // The fallback materialises the scores, for a block of queries at a time.
        let (query_counts, key_counts): (Vec<i64>, Vec<i64>) = self.lengths.iter().copied().unzip();
        let [k, v] = [k, v].map(|rows| rows.split_with_sizes(&key_counts, 0));
        let mut out = vec![];
        let mut lse = vec![];
        let mut first_query = 0;
        for (i, q) in q.split_with_sizes(&query_counts, 0).iter().enumerate() {
            let [k, v] = [&k[i], &v[i]].map(|rows| rows.to_kind(Kind::Float).transpose(0, 1));
            let block_queries = (SIZES.function_elements / (shape.heads as i64 * key_counts[i])).max(1);
            let sparse = index.as_ref().zip(self.sparse.as_ref());
            let pooled = sparse.map(|(index, pages)| index.cache.keys(index.layer, &pages.narrow(i as i64, 1)));

            let mut end = key_counts[i] - query_counts[i];
            for q in q.split(block_queries, 0) {
                let count = q.size()[0];
                end += count;
                let mut scores = self.scores(&q, &k.narrow(1, 0, end));
                if let Some((CachedIndex { indexer, values, .. }, pooled)) = index.as_ref().zip(pooled.as_ref())
                    && indexer.is_sparse(end as usize)
                {
                    let index_values = values.narrow(0, first_query, count).unsqueeze(0);
                    let pooled = pooled.narrow(1, 0, end / indexer.block as i64);
                    let _ = scores.masked_fill_(&hidden_keys(indexer, &index_values, &pooled, end), f64::NEG_INFINITY);
                }
                first_query += count;

                let weights = scores.softmax(-1, Kind::Float).view([kv_heads, -1, end]);
                let by_head = weights.bmm(&v.narrow(1, 0, end)).view([-1, count, dim]);
                out.push(by_head.transpose(0, 1).to_kind(qkv.kind()).flatten(1, 2));
                lse.extend(op.lse.map(|_| scores.logsumexp(-1, false).tr()));
            }
        }
        Ok((Tensor::cat(&out, 0), op.lse.map(|_| Tensor::cat(&lse, 0))))
    }

    /// Scaled, soft-capped and masked scores, f32 `[heads, queries, keys]`, of the queries `[queries, heads, dim]` that belong
    /// to the last of the keys `[kv_heads, keys, dim]`.
    fn scores(&self, q: &Tensor, k: &Tensor) -> Tensor {
        let shape = &self.shape;
        let queries = q.size()[0];
        let keys = k.size()[1];

        // Query heads that share a KV head become further queries of it.
        let grouped = [shape.kv_heads as i64, -1, shape.dim as i64];
        let q = q.to_kind(Kind::Float).transpose(0, 1).reshape(grouped);
        let mut scores = q.bmm(&k.transpose(1, 2)).view([-1, queries, keys]);
        scores *= shape.scale;
        if let Some(cap) = shape.cap {
            let _ = scores.g_div_scalar_(cap).tanh_().g_mul_scalar_(cap);
        }

        let ones = Tensor::ones([queries, keys], (Kind::Bool, q.device()));
        let mut mask = ones.triu(keys - queries + 1);
        if let Some(window) = shape.window {
            mask = mask.logical_or(&ones.tril(keys - queries - window as i64));
        }
        scores.masked_fill_(&mask, f64::NEG_INFINITY)
    }
}
