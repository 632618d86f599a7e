//! Paged attention for decoding: causal attention of new tokens over the KV cache.
//!
//! A token attends to up to two spans: the prompt, a prefix that all samples of a group share, and its own. Prefill is the same
//! op with the prompt as the token's own span.
//!
//! A *span* is the first positions of one slot of the cache. This file has the CPU kernels, whose activations are in
//! *panels* of sixteen tokens, one per SIMD lane.

pub mod gpu;
mod kv_cache;
mod page_table;
pub mod plain;
mod weighted_sums;
mod work_item;

use crate::panel::{LANES, Lanes, Panels};
use crate::parallel::{SharedSlice, for_each, threads};
use crate::rotary::Rotary;
use work_item::WorkItem;

pub use kv_cache::{AttentionShape, KvCache, PAGE};
pub use page_table::PageTable;

/// Tokens of a work item at most: their scores stay in the L2 cache.
const MAX_ITEM_TOKENS: usize = 8;
const MIN_ITEMS_PER_THREAD: usize = 3;

/// The first positions of a KV cache slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix {
    /// Slot of the KV cache.
    pub slot: usize,
    /// Positions, at least 1.
    pub len: usize,
}

/// A new token's position, and the spans of the KV cache that it attends to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenSlot {
    /// Position in the sequence, for RoPE.
    pub position: usize,
    /// The shared prefix before the token's own span.
    pub context: Option<Prefix>,
    /// The token's own span, which ends with the token.
    pub own: Prefix,
}

impl TokenSlot {
    /// The tokens of its sequence, itself included.
    pub fn sequence_len(&self) -> usize {
        self.context.map_or(0, |prompt| prompt.len) + self.own.len
    }
}

/// The queries of new tokens.
#[derive(Clone, Copy, Debug)]
pub struct Queries<'q> {
    /// The elements, as [`store`] wrote them.
    pub values: &'q [f32],
    /// For each token, whether each key of its sequence is hidden from it. Both lists may end early, and a sliding window
    /// allows neither.
    pub hidden_keys: &'q [Vec<bool>],
}

impl<'q> Queries<'q> {
    /// Queries that see all their keys.
    pub fn dense(values: &'q [f32]) -> Self {
        Queries { values, hidden_keys: &[] }
    }
}

/// Scaling, soft-capping and masking of attention scores before the softmax.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ScoreConfig {
    /// Softmax scale: the factor of q · k.
    pub scale: f32,
    /// Soft cap c: scaled scores x become c · tanh(x / c).
    pub cap: Option<f32>,
    /// Sliding window: the most positions a token attends to, itself included; `None` for full attention.
    pub window: Option<usize>,
}

impl ScoreConfig {
    /// Standard attention: scale 1 / √dim, no cap, no window.
    pub fn plain(dim: usize) -> Self {
        ScoreConfig { scale: 1.0 / (dim as f32).sqrt(), cap: None, window: None }
    }
}

/// Applies RoPE to queries and keys, writes keys and values to the KV cache, and the queries row-major to `queries`.
///
/// `qkv` holds one row per token: one layer's queries, keys and values. No two tokens may be written to the same position
/// of one slot.
pub fn store(
    cache: &mut KvCache,
    layer: usize,
    qkv: &Panels,
    tokens: &[TokenSlot],
    rotary: Option<&Rotary>,
    queries: &mut Vec<f32>,
) {
    let AttentionShape { heads, kv_heads, dim, .. } = cache.shape;
    let width = heads * dim;
    assert_eq!(qkv.rows(), tokens.len(), "the numbers of rows and of tokens differ");
    assert_eq!(qkv.features(), width + 2 * kv_heads * dim, "the QKV projection has the wrong width");
    assert!(rotary.is_none_or(|rotary| rotary.dim() <= dim), "the rotary dimension exceeds the head size");

    queries.resize(tokens.len() * width, 0.0);
    let queries = SharedSlice::new(queries);
    let shape = cache.shape;
    let table = &cache.table;
    let pages: Vec<_> = cache.pages.iter_mut().map(|page| SharedSlice::new(Lanes::floats_mut(page))).collect();

    for_each(qkv.panels(), |p| {
        let mut row = vec![0f32; qkv.features()];
        for (r, token) in tokens.iter().enumerate().skip(p * LANES).take(LANES) {
            row.iter_mut().zip(qkv.row(r)).for_each(|(to, x)| *to = x);
            let (q, kv) = row.split_at_mut(width);
            let (k, v) = kv.split_at_mut(kv_heads * dim);
            if let Some(rotary) = rotary {
                rotary.rotate(token.position, dim, q);
                rotary.rotate(token.position, dim, k);
            }
            // SAFETY: a row's queries are its own.
            unsafe { queries.slice(r * width, width) }.copy_from_slice(q);

            // The new token is the last of its span. In a page, keys have sixteen positions side by side in the lanes,
            // and values have sixteen elements of one position.
            let page = pages[table.page(token.own.slot, token.own.len - 1)];
            let in_page = (token.own.len - 1) % PAGE;
            for h in 0..kv_heads {
                let (key, value) = shape.within_page(layer, h);
                for i in 0..dim {
                    let key = (key + in_page / LANES * dim + i) * LANES + in_page % LANES;
                    let value = (value + i / LANES * PAGE + in_page) * LANES + i % LANES;
                    // SAFETY: no other token is written at this position, so these elements are this row's alone.
                    unsafe {
                        page.write(key, k[h * dim + i]);
                        page.write(value, v[h * dim + i]);
                    }
                }
            }
        }
    });
}

/// `softmax(q kᵀ · scale) v` for every token, into `out`, `[tokens, heads · dim]`.
///
/// `lse`, `[tokens, heads]`, gets the log-sum-exp of each head's scores.
pub fn attend(
    cache: &KvCache,
    layer: usize,
    queries: Queries,
    tokens: &[TokenSlot],
    rule: &ScoreConfig,
    out: &mut Panels,
    lse: Option<&mut Panels>,
) {
    let AttentionShape { heads, kv_heads, dim, .. } = cache.shape;
    let width = heads * dim;
    let group_size = cache.shape.group_size();
    assert_eq!(queries.values.len(), tokens.len() * width, "the queries have the wrong length");
    assert_eq!(out.features(), width, "the output has the wrong width");

    out.resize(tokens.len());
    let floats = SharedSlice::new(out.floats_mut());
    let lse = lse.map(|lse| {
        lse.widen(heads);
        lse.resize(tokens.len());
        SharedSlice::new(lse.floats_mut())
    });

    // Items stay small enough that threads can balance a few rows of uneven lengths. Neighbouring items, which usually run on
    // one thread, read the same prompt and write the same cache lines.
    let per_item =
        1 << (kv_heads * tokens.len() / (MIN_ITEMS_PER_THREAD * threads())).clamp(1, MAX_ITEM_TOKENS).ilog2();
    let items_per_head = tokens.len().div_ceil(per_item);
    for_each(kv_heads * items_per_head, |item| {
        let head = item / items_per_head;
        let first = item % items_per_head * per_item;
        let rows = first..tokens.len().min(first + per_item);
        let features = head * group_size * dim..(head + 1) * group_size * dim;
        let q = Vec::from_iter(rows.clone().map(|r| &queries.values[r * width..][features.clone()])).concat();

        let (keys, values) = cache.shape.within_page(layer, head);
        let mut item = WorkItem::new(cache, &tokens[rows.clone()], rule);
        item.score(keys, values, &q);
        item.exponentiate(queries.hidden_keys.get(first..).unwrap_or_default());
        let averages = item.average_values(values);

        for (r, average) in rows.clone().zip(averages.chunks(features.len())) {
            for (feature, &value) in features.clone().zip(average) {
                // SAFETY: a row's features of a head are this item's alone.
                unsafe { floats.write(Panels::index(width, r, feature), value) };
            }
        }
        if let Some(lse) = lse {
            for (query, value) in item.log_sums().enumerate() {
                let at = Panels::index(heads, first + query / group_size, head * group_size + query % group_size);
                // SAFETY: as above.
                unsafe { lse.write(at, value) };
            }
        }
    });
}

#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod tests;
