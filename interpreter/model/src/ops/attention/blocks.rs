//! Attention in plain libtorch ops, for f64, soft caps, sparse attention, windows without FlashAttention, and as the fallback.
//!
//! Queries are gathered into blocks of equal length, each with the keys that it may see. Query heads that share a KV head
//! become further queries of it, so keys are never repeated. Responses of unequal length in one block are padded.
//!
//! A *branch* is a range of packed tokens, such as a response, that attends causally to itself and to a prefix of
//! earlier tokens, such as its prompt. Under context parallelism, the argument `gathered` holds the keys and values of
//! all ranks; otherwise they are read from `qkv`.

use std::ops::Range;

use rlhf_checkpoint::layers::AttentionConfig;
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Kind, Tensor};

use super::indexer::{hidden_keys, pooled_keys};
use super::{KeyIndex, first_query, keys_and_values};
use crate::ops::wide;

/// The maximum number of consecutive queries in a block.
const MAX_QUERIES: i64 = 256;
/// The maximum number of attention scores of a block, over all heads.
const MAX_SCORES: i64 = 1 << 23;
/// A long response is split into blocks of at least this many queries, even if they exceed [`MAX_SCORES`]. Each block
/// copies all its keys, so smaller ones would be slow.
const MIN_QUERIES: i64 = 32;
/// A block with at most this many keys saves its probabilities for the backward pass. With more keys they would outgrow
/// the other activations, and are recomputed.
const MAX_SAVED_KEYS: i64 = 512;

/// The blocks of one packed batch.
#[derive(Debug)]
pub(super) struct BlockAttention {
    shape: AttentionConfig,
    blocks: Vec<QueryBlock>,
    /// Additive causal mask of a square, -∞ above the diagonal. All blocks use corners of it.
    triangle: Tensor,
}

/// `count` ranges of `queries` tokens, each of which sees `keys` tokens.
#[derive(Debug)]
struct QueryBlock {
    count: i64,
    queries: i64,
    keys: i64,
    kv_heads: i64,
    /// Query heads per KV head.
    group: i64,
    /// Rows of the queries in `qkv`, `[count · queries]`; padding reads row 0.
    query_rows: Tensor,
    /// Packed rows of the keys, `[count · keys]`.
    key_rows: Tensor,
    padding: Option<BlockPadding>,
}

/// The padding of a block whose spans differ in length.
#[derive(Debug)]
struct BlockPadding {
    /// Indices into `query_rows` of the padding.
    padded: Tensor,
    /// Indices into `query_rows` of the real queries.
    real: Tensor,
    /// Packed rows of the real queries.
    real_rows: Tensor,
}

impl BlockAttention {
    pub fn new(shape: &AttentionConfig, branches: &[Branch], device: Device) -> BlockAttention {
        let mut blocks = vec![];
        let first = first_query(branches);
        for siblings in branches.chunk_by(|a, b| a.before == b.before) {
            let before = siblings[0].before.iter().cloned().flatten();
            let prefix: Vec<i64> = before.map(|row| row as i64).collect();
            let mut add_block = |spans: &[Range<i64>], queries, key_rows: Option<&Tensor>| {
                blocks.push(QueryBlock::new(shape, &prefix, (spans, first), queries, key_rows, device))
            };

            // A long branch is split into several blocks.
            let mut short_spans = vec![];
            for branch in siblings {
                let span = branch.tokens.start as i64..branch.tokens.end as i64;
                let len = branch.tokens.len() as i64;
                let block_queries = (MAX_SCORES / (shape.heads as i64 * (prefix.len() as i64 + len)).max(1))
                    .clamp(MIN_QUERIES, MAX_QUERIES);
                if len <= block_queries {
                    short_spans.push(span);
                    continue;
                }
                let key_rows = Vec::from_iter(prefix.iter().copied().chain(span.clone()));
                let key_rows = Tensor::from_slice(&key_rows).to_device(device);
                for start in (0..len).step_by(block_queries as usize) {
                    add_block(std::slice::from_ref(&span), start..len.min(start + block_queries), Some(&key_rows));
                }
            }

            // Short branches are batched, longest first.
            short_spans.sort_by_key(|span| std::cmp::Reverse(span.end - span.start));
            while let Some(longest) = short_spans.first().map(|span| span.end - span.start) {
                let scores = shape.heads as i64 * longest * (prefix.len() as i64 + longest);
                // Unequal lengths share a block while at most a quarter of it is padding.
                let similar = short_spans.iter().take_while(|span| 4 * (span.end - span.start) >= 3 * longest);
                let rest = short_spans.split_off(similar.count().min((MAX_SCORES / scores).max(1) as usize));
                add_block(&short_spans, 0..longest, None);
                short_spans = rest;
            }
        }

        let side = blocks.iter().map(|block| block.queries).max().unwrap_or(0);
        let triangle = Tensor::full([side, side], f64::NEG_INFINITY, (Kind::Float, device)).triu(1);
        BlockAttention { shape: *shape, blocks, triangle }
    }

    /// The output, `[tokens, heads · dim]`. Fills `saved` with the probabilities of small blocks.
    pub fn forward(
        &self,
        qkv: &Tensor,
        gathered: Option<&Tensor>,
        index: Option<&KeyIndex>,
        mut saved: Option<&mut Vec<Option<Tensor>>>,
    ) -> Tensor {
        let shape = [qkv.size()[0], self.shape.queries() as i64];
        let mut out = Tensor::empty(shape, (qkv.kind(), qkv.device()));
        for block in &self.blocks {
            let [q, k, v] = block.gather(&self.shape, qkv, gathered);
            let probabilities = self.scores(block, &q, &k, index).softmax(-1, q.kind());
            block.scatter(&mut out, &probabilities.bmm(&v));
            if let Some(saved) = &mut saved {
                saved.push((block.keys <= MAX_SAVED_KEYS).then_some(probabilities));
            }
        }
        out
    }

    /// The log-sum-exp of the scores, `[tokens, heads]`.
    pub fn lse(&self, qkv: &Tensor, gathered: Option<&Tensor>, index: Option<&KeyIndex>) -> Tensor {
        let shape = [qkv.size()[0], self.shape.heads as i64];
        let mut lse = Tensor::empty(shape, (wide(qkv.kind()), qkv.device()));
        for block in &self.blocks {
            let [q, k, _] = block.gather(&self.shape, qkv, gathered);
            block.scatter(&mut lse, &self.scores(block, &q, &k, index).logsumexp(-1, true));
        }
        lse
    }

    /// The gradients of `qkv` and of the gathered keys and values, given those of the output and of the log-sum-exp.
    pub fn backward(
        &self,
        qkv: &Tensor,
        gathered: Option<&Tensor>,
        index: Option<&KeyIndex>,
        saved: &[Option<Tensor>],
        d_out: &Tensor,
        d_lse: Option<&Tensor>,
    ) -> (Tensor, Option<Tensor>) {
        let shape = &self.shape;
        let queries = self.shape.queries() as i64;
        let d_qkv = Tensor::zeros(qkv.size(), (qkv.kind(), qkv.device()));
        let mut d_q = d_qkv.narrow(1, 0, queries);
        let d_gathered = gathered.map(Tensor::zeros_like);
        let mut d_kv = keys_and_values(shape, &d_qkv, d_gathered.as_ref());

        for (block, saved) in self.blocks.iter().zip(saved) {
            let [q, k, v] = block.gather(shape, qkv, gathered);
            let probabilities = match saved {
                Some(saved) => saved.shallow_clone(),
                None => self.scores(block, &q, &k, index).softmax(-1, q.kind()),
            };

            let d_out = block.gather_gradient(d_out);
            let d_v = probabilities.transpose(-2, -1).bmm(&d_out);
            let d_p = d_out.bmm(&v.transpose(-2, -1));
            let mut d_scores = Tensor::internal_softmax_backward_data(&d_p, &probabilities, -1, q.kind());
            if let Some(d_lse) = d_lse {
                d_scores += probabilities * block.gather_gradient(d_lse);
            }
            if let Some(cap) = shape.cap {
                d_scores *= 1.0 - self.softcapped(cap, &q, &k).square();
            }
            let d_scores = d_scores * shape.scale;

            block.scatter(&mut d_q, &d_scores.bmm(&k));
            let by_token = |by_head: Tensor| {
                let heads = by_head.view([block.count, block.kv_heads, block.keys, -1]);
                heads.transpose(1, 2).reshape([block.count * block.keys, -1])
            };
            let d_block_kv = Tensor::cat(&[d_scores.transpose(-2, -1).bmm(&q), d_v].map(by_token), 1);
            let _ = d_kv.index_add_(0, &block.key_rows, &d_block_kv.to_kind(qkv.kind()));
        }
        (d_qkv, d_gathered)
    }

    /// Scaled, soft-capped and masked scores.
    fn scores(&self, block: &QueryBlock, q: &Tensor, k: &Tensor, index: Option<&KeyIndex>) -> Tensor {
        let scores = match self.shape.cap {
            // With beta = 0 the first operand is not read.
            None => Tensor::empty([1], (q.kind(), q.device())).baddbmm(q, &k.transpose(-2, -1), 0.0, self.shape.scale),
            Some(cap) => self.softcapped(cap, q, k) * cap,
        };

        let QueryBlock { queries, keys, group, .. } = *block;
        let by_head = scores.unflatten(1, [group, queries]);
        let triangle = |side| self.triangle.narrow(0, 0, side).narrow(1, 0, side);
        let _ = by_head.narrow(3, keys - queries, queries).g_add_(&triangle(queries));

        // A sliding window hides the first keys from the last queries.
        if let Some(side) = self.shape.window.map(|window| keys + 1 - window as i64).filter(|side| *side > 1) {
            let _ = by_head.narrow(2, queries - side, side).narrow(3, 0, side).g_add_(&triangle(side).tr());
        }

        if let Some(index) = index.filter(|index| index.indexer.is_sparse(keys as usize)) {
            let mut by_span = scores.view([block.count, -1, queries, keys]);
            let _ = by_span.masked_fill_(&block.hidden_keys(index).unsqueeze(1), f64::NEG_INFINITY);
        }
        scores
    }

    /// tanh(x / cap) of the scaled scores x.
    fn softcapped(&self, cap: f64, q: &Tensor, k: &Tensor) -> Tensor {
        q.bmm(&k.transpose(-2, -1)).g_mul_scalar_(self.shape.scale / cap).tanh_()
    }
}

impl QueryBlock {
    /// A block whose queries are the positions `within` each span. A query attends to `prefix`, and causally to its span.
    ///
    /// `first` is the row of the batch's first query among the keys. The blocks of one long span pass the same `shared_keys`:
    /// the rows of `prefix` and of that span.
    fn new(
        shape: &AttentionConfig,
        prefix: &[i64],
        (spans, first): (&[Range<i64>], i64),
        within: Range<i64>,
        shared_keys: Option<&Tensor>,
        device: Device,
    ) -> QueryBlock {
        let queries = within.end - within.start;
        let window = shape.window.map_or(i64::MAX, |w| w as i64);
        // Keys that the window hides even from the first query.
        let masked_keys = (prefix.len() as i64 + within.start + 1 - window).max(0);

        let mut query_rows = vec![];
        let mut key_rows = vec![];
        let mut padded = vec![];
        let mut real = vec![];
        let mut real_rows = vec![];
        for span in spans {
            let row = |i: i64| Some(span.start + i).filter(|row| *row < span.end);
            for i in within.clone() {
                let query = row(i).map(|row| row - first);
                let index = query_rows.len() as i64;
                if query.is_some() {
                    real.push(index);
                } else {
                    padded.push(index);
                }
                real_rows.extend(query);
                query_rows.push(query.unwrap_or(0));
            }

            // Padding among the keys comes after every real query, where the mask hides it.
            let span_keys = (0..within.end).map(|i| row(i).unwrap_or(0));
            if shared_keys.is_none() {
                key_rows.extend(prefix.iter().copied().chain(span_keys).skip(masked_keys as usize));
            }
        }

        let keys = prefix.len() as i64 + within.end - masked_keys;
        let indices = |rows: Vec<i64>| Tensor::from_slice(&rows).to_device(device);
        let group = (shape.heads / shape.kv_heads) as i64;
        QueryBlock {
            count: spans.len() as i64,
            queries,
            keys,
            kv_heads: shape.kv_heads as i64,
            group,
            query_rows: indices(query_rows),
            key_rows: shared_keys.map_or_else(|| indices(key_rows), |rows| rows.narrow(0, masked_keys, keys)),
            padding: (!padded.is_empty()).then(|| BlockPadding {
                padded: indices(padded),
                real: indices(real),
                real_rows: indices(real_rows),
            }),
        }
    }

    /// Queries `[count · kv_heads, group · queries, dim]`, then keys and values `[count · kv_heads, keys, dim]`, in f32 at least.
    fn gather(&self, shape: &AttentionConfig, qkv: &Tensor, gathered: Option<&Tensor>) -> [Tensor; 3] {
        let queries = shape.queries() as i64;
        let keys = shape.keys() as i64;
        let q = self.by_head(&qkv.narrow(1, 0, queries).index_select(0, &self.query_rows));

        let kv = keys_and_values(shape, qkv, gathered).index_select(0, &self.key_rows);
        let by_head = |part: i64| {
            let rows = kv.narrow(1, part * keys, keys).to_kind(wide(kv.kind()));
            let heads = rows.view([self.count, self.keys, self.kv_heads, -1]).transpose(1, 2);
            heads.reshape([self.count * self.kv_heads, self.keys, -1])
        };
        [q, by_head(0), by_head(1)]
    }

    /// The keys that an indexer hides, bool `[count, queries, keys]`.
    fn hidden_keys(&self, KeyIndex { indexer, values }: &KeyIndex) -> Tensor {
        let step = indexer.block as i64;
        let pooled_rows = self.key_rows.view([self.count, -1]).slice(1, step - 1, None, step).flatten(0, 1);
        let pooled = pooled_keys(indexer, values).index_select(0, &pooled_rows).unflatten(0, [self.count, -1]);
        let queries = values.index_select(0, &self.query_rows).unflatten(0, [self.count, -1]);
        hidden_keys(indexer, &queries, &pooled, self.keys)
    }

    /// The rows of a gradient in the layout of the queries, 0 at padding.
    fn gather_gradient(&self, gradient: &Tensor) -> Tensor {
        let mut rows = gradient.index_select(0, &self.query_rows);
        if let Some(BlockPadding { padded, .. }) = &self.padding {
            let _ = rows.index_fill_(0, padded, 0.0);
        }
        self.by_head(&rows)
    }

    /// `[count · queries, heads · width]` to `[count · kv_heads, group · queries, width]`, in f32 at least.
    fn by_head(&self, rows: &Tensor) -> Tensor {
        rows.to_kind(wide(rows.kind()))
            .view([self.count, self.queries, self.kv_heads, self.group, -1])
            .permute([0, 2, 3, 1, 4])
            .reshape([self.count * self.kv_heads, self.group * self.queries, -1])
    }

    /// Writes the real queries of a tensor in the layout of [`QueryBlock::by_head`] to their packed rows.
    fn scatter(&self, out: &mut Tensor, by_head: &Tensor) {
        let rows = by_head
            .view([self.count, self.kv_heads, self.group, self.queries, -1])
            .permute([0, 3, 1, 2, 4])
            .reshape([self.count * self.queries, -1])
            .to_kind(out.kind());
        let _ = match &self.padding {
            None => out.index_copy_(0, &self.query_rows, &rows),
            Some(BlockPadding { real, real_rows, .. }) => out.index_copy_(0, real_rows, &rows.index_select(0, real)),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_attention_matches_sdpa_with_bounded_scores() {
        const TOKENS: i64 = 600;
        tch::manual_seed(0);
        for (heads, window) in [(64, None), (2, Some(1)), (2, Some(100)), (2, Some(300)), (2, Some(599))] {
            let shape = AttentionConfig { heads, kv_heads: 1, dim: 4, scale: 0.5, cap: None, window };
            let branch = Branch { before: vec![], tokens: 0..TOKENS as usize };
            let attention = BlockAttention::new(&shape, &[branch], Device::Cpu);
            assert!(attention.blocks.iter().all(|block| block.group * block.queries * block.keys <= MAX_SCORES));

            let qkv = Tensor::randn([TOKENS, shape.qkv() as i64], (Kind::Float, Device::Cpu));
            let parts = qkv.view([1, TOKENS, -1, 4]).transpose(1, 2).split_with_sizes([heads as i64, 1, 1], 1);
            let reach = window.map_or(TOKENS, |window| window as i64);
            let mask = Tensor::ones([TOKENS, TOKENS], (Kind::Bool, Device::Cpu)).tril(0).triu(1 - reach);
            let expected = Tensor::scaled_dot_product_attention(
                &parts[0],
                &parts[1],
                &parts[2],
                Some(mask),
                0.0,
                false,
                0.5,
                true,
            );
            let expected = expected.transpose(1, 2).reshape([TOKENS, -1]);
            assert!(attention.forward(&qkv, None, None, None).allclose(&expected, 1e-4, 1e-5, false), "{window:?}");
        }
    }
}
