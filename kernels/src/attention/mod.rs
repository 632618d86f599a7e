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

use crate::math::{exp, largest};
use crate::panel::{LANES, Lanes, Panels};
use crate::parallel::{SharedSlice, for_each};
use crate::rotary::Rotary;
use crate::simd::dispatch;
use weighted_sums::{CachePanels, PANELS, add_weighted};

pub use kv_cache::{AttentionShape, KvCache, PAGE};
pub use page_table::PageTable;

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

/// The part of a span inside the sliding window.
#[derive(Clone, Copy, Debug)]
struct VisibleSpan {
    slot: usize,
    /// First computed position: a multiple of sixteen.
    start: usize,
    /// Leading computed positions that the window masks.
    masked: usize,
    /// Number of computed positions.
    len: usize,
}

impl VisibleSpan {
    /// The span without its first `outside` positions.
    fn of(span: Prefix, outside: usize) -> Option<VisibleSpan> {
        let start = outside / LANES * LANES;
        (outside < span.len).then(|| VisibleSpan {
            slot: span.slot,
            start,
            masked: outside - start,
            len: span.len - start,
        })
    }

    /// The visible parts of a token's shared prefix and of its own span.
    fn of_token(token: &TokenSlot, window: Option<usize>) -> impl Iterator<Item = VisibleSpan> + Clone {
        let before = token.context.map_or(0, |c| c.len);
        let total = before + token.own.len;
        let outside = window.map_or(0, |w| total.saturating_sub(w));
        let context = token.context.and_then(|c| VisibleSpan::of(c, outside));
        let own = VisibleSpan::of(token.own, outside.saturating_sub(before));
        context.into_iter().chain(own)
    }

    /// The keys from this span's position `first` on, for the head at `head_offset` in a page. Past the span's end, the last
    /// panel repeats.
    fn key_panels<'c>(&self, cache: &'c KvCache, head_offset: usize, first: usize) -> CachePanels<'c> {
        let dim = cache.shape.dim;
        std::array::from_fn(|panel| {
            let position = self.start + (first + panel * LANES).min(self.len - 1);
            &cache.page(self.slot, position)[head_offset + position % PAGE / LANES * dim..][..dim]
        })
    }

    /// The values from this span's position `first` to the end of its page, from element `first_panel · 16` on. Past the
    /// head's size, the last panel repeats.
    fn value_panels<'c>(
        &self,
        cache: &'c KvCache,
        head_offset: usize,
        first: usize,
        first_panel: usize,
    ) -> CachePanels<'c> {
        let position = self.start + first;
        let count = (PAGE - position % PAGE).min(self.len - first);
        let values = &cache.page(self.slot, position)[head_offset + position % PAGE..];
        let last_panel = cache.shape.value_panel_count() - 1;
        std::array::from_fn(|panel| &values[(first_panel + panel).min(last_panel) * PAGE..][..count])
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

    // One work item per KV head and token, so that threads can balance a few rows of uneven lengths. Neighbouring items, which
    // usually run on one thread, read the same prompt and write the same cache lines.
    for_each(kv_heads * tokens.len(), |item| {
        let head = item / tokens.len();
        let r = item % tokens.len();
        let mut workspace = Workspace::new(group_size, dim);
        let first = r * width + head * group_size * dim;
        let spans = VisibleSpan::of_token(&tokens[r], rule.window);
        let q = &queries.values[first..first + group_size * dim];
        let (keys, values) = cache.shape.within_page(layer, head);
        workspace.score(cache, keys, q, rule, spans.clone());
        if let Some(hidden_keys) = queries.hidden_keys.get(r) {
            workspace.hide(hidden_keys, spans.clone());
        }
        workspace.exponentiate(rule, spans.clone());
        workspace.average_values(cache, values, spans);

        for (i, &value) in workspace.result.iter().enumerate() {
            let at = Panels::index(width, r, head * group_size * dim + i);
            // SAFETY: a row's features of a head are this item's alone.
            unsafe { floats.write(at, value) };
        }
        if let Some(lse) = lse {
            for (h, (max_score, sum)) in (head * group_size..).zip(&workspace.sums_of_exp) {
                // SAFETY: as above.
                unsafe { lse.write(Panels::index(heads, r, h), max_score + sum.ln()) };
            }
        }
    });
}

/// One work item's scratch buffers.
struct Workspace {
    group_size: usize,
    dim: usize,
    /// Scores of the spans, concatenated, each `[group_size, len]`.
    scores: Vec<f32>,
    /// The microkernel's sums for each query head.
    sums: Vec<[Lanes; PANELS]>,
    /// `[group_size, dim]`.
    result: Vec<f32>,
    /// Per query head: the largest scaled score m, and Σ exp(score − m).
    sums_of_exp: Vec<(f32, f32)>,
}

impl Workspace {
    fn new(group_size: usize, dim: usize) -> Self {
        Workspace {
            group_size,
            dim,
            scores: Vec::new(),
            sums: vec![[Lanes::ZERO; PANELS]; group_size],
            result: vec![0.0; group_size * dim],
            sums_of_exp: vec![(0.0, 0.0); group_size],
        }
    }

    /// Computes q kᵀ for the keys at offset `keys` of each page, soft-capped and masked.
    fn score(
        &mut self,
        cache: &KvCache,
        keys: usize,
        q: &[f32],
        rule: &ScoreConfig,
        spans: impl Iterator<Item = VisibleSpan> + Clone,
    ) {
        let Workspace { group_size, dim, .. } = *self;
        let total: usize = spans.clone().map(|s| s.len).sum();
        self.scores.resize(group_size * total, 0.0);

        let mut offset = 0;
        for span in spans {
            let len = span.len;
            let scores = &mut self.scores[offset..offset + group_size * len];
            let mut panels = span.key_panels(cache, keys, 0);
            for first in (0..len).step_by(PANELS * LANES) {
                let next = span.key_panels(cache, keys, first + PANELS * LANES);
                self.sums.fill([Lanes::ZERO; PANELS]);
                add_weighted(panels, next, q, dim, &mut self.sums);
                panels = next;

                for (scores, sums) in scores.chunks_exact_mut(len).zip(&mut self.sums) {
                    let live = (PANELS * LANES).min(len - first);
                    scores[first..first + live].copy_from_slice(&Lanes::floats_mut(sums)[..live]);
                }
            }

            let softcap = |s: &mut f32, cap: f32| *s = cap * (*s * (rule.scale / cap)).tanh();
            for scores in scores.chunks_exact_mut(len) {
                if let Some(cap) = rule.cap {
                    scores.iter_mut().for_each(|s| softcap(s, cap));
                }
                scores[..span.masked].fill(f32::NEG_INFINITY);
            }
            offset += group_size * len;
        }
    }

    fn hide(&mut self, hidden_keys: &[bool], spans: impl Iterator<Item = VisibleSpan> + Clone) {
        for head in 0..self.group_size {
            let mut hidden_keys = hidden_keys.iter();
            for_each_span(&mut self.scores, self.group_size, spans.clone(), head, |scores| {
                for (score, _) in scores.iter_mut().zip(&mut hidden_keys).filter(|(_, is_hidden)| **is_hidden) {
                    *score = f32::NEG_INFINITY;
                }
            });
        }
    }

    /// Turns the scores into the unnormalised softmax over all spans.
    fn exponentiate(&mut self, rule: &ScoreConfig, spans: impl Iterator<Item = VisibleSpan> + Clone) {
        let group_size = self.group_size;
        // Soft-capped scores are already scaled.
        let scale = rule.cap.map_or(rule.scale, |_| 1.0);
        for (h, sum_of_exp) in self.sums_of_exp.iter_mut().enumerate() {
            let mut max_score = f32::NEG_INFINITY;
            let mut denominator = 0.0;
            for_each_span(&mut self.scores, group_size, spans.clone(), h, |scores| {
                max_score = max_score.max(largest(scores));
            });
            for_each_span(&mut self.scores, group_size, spans.clone(), h, |scores| {
                denominator += exponentials(scores, scale, max_score);
            });
            *sum_of_exp = (max_score * scale, denominator);
        }
    }

    /// Computes the result from the values at offset `values` of each page.
    fn average_values(&mut self, cache: &KvCache, values: usize, spans: impl Iterator<Item = VisibleSpan>) {
        let Workspace { group_size, dim, .. } = *self;
        self.result.fill(0.0);

        let mut offset = 0;
        for span in spans {
            let len = span.len;
            let weights = &self.scores[offset..offset + group_size * len];
            for first_panel in (0..cache.shape.value_panel_count()).step_by(PANELS) {
                let value_panels = |first: usize| span.value_panels(cache, values, first, first_panel);
                self.sums.fill([Lanes::ZERO; PANELS]);
                let mut first = 0;
                let mut panels = value_panels(0);
                while first < len {
                    let end = first + panels[0].len();
                    let next = value_panels(end.min(len - 1));
                    add_weighted(panels, next, &weights[first..], len, &mut self.sums);
                    panels = next;
                    first = end;
                }

                for (result, sums) in self.result.chunks_exact_mut(dim).zip(&mut self.sums) {
                    let result = result[first_panel * LANES..].iter_mut();
                    result.zip(Lanes::floats_mut(sums)).for_each(|(result, sum)| *result += *sum);
                }
            }
            offset += group_size * len;
        }

        for (result, (_, denominator)) in self.result.chunks_exact_mut(dim).zip(&self.sums_of_exp) {
            result.iter_mut().for_each(|r| *r /= denominator);
        }
    }
}

/// Runs `visit` on the scores of query head `h` in every span.
fn for_each_span(
    scores: &mut [f32],
    group_size: usize,
    spans: impl Iterator<Item = VisibleSpan>,
    h: usize,
    mut visit: impl FnMut(&mut [f32]),
) {
    let mut offset = 0;
    for VisibleSpan { len, .. } in spans {
        visit(&mut scores[offset + h * len..offset + (h + 1) * len]);
        offset += group_size * len;
    }
}

dispatch! {
    /// `scores = exp((scores − max_score) · scale)`; returns their sum.
    fn exponentials(scores: &mut [f32], scale: f32, max_score: f32) -> f32 = exponentials_body
}

#[inline(always)]
fn exponentials_body<const FMA: bool>(scores: &mut [f32], scale: f32, max_score: f32) -> f32 {
    let mut sums = [0f32; LANES];
    let mut chunks = scores.chunks_exact_mut(LANES);
    for chunk in &mut chunks {
        for (s, sum) in chunk.iter_mut().zip(&mut sums) {
            *s = exp::<FMA>((*s - max_score) * scale);
            *sum += *s;
        }
    }

    for (s, sum) in chunks.into_remainder().iter_mut().zip(&mut sums) {
        *s = exp::<FMA>((*s - max_score) * scale);
        *sum += *s;
    }
    sums.iter().sum()
}

#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod tests;
