//! KV cache writes and paged attention in libtorch's operators: the fallback of a GPU's decoding kernels, over the same pages.
//!
//! A *cell* is one head's key or value at one position: a row of a layer's cache viewed as `[…, dim]`. The cells of
//! each sequence are listed in an index tensor, so a write is an `index_copy_` and a read an `index_select`.

use rlhf_checkpoint::config::Norm;
use tch::{Device, Kind, Tensor};

use super::gpu::PagedLayout;
use super::{AttentionShape, ScoreConfig, TokenSlot};
use crate::{KernelError, Variant};

/// Elements of the keys that are gathered at a time, unless one row has more.
const MAX_GATHERED_ELEMENTS: i64 = 1 << 25;

/// The cells of each row's sequence in the KV cache, for several decoding steps. Later rows of a batch are idle.
///
/// In the methods `step`, `[1]`, counts the completed steps, and `cache` is a layer's keys and values.
#[derive(Debug)]
pub struct PagedRows {
    shape: AttentionShape,
    /// `[rows, longest]`: the first KV head's index in a layer's keys, viewed as `[…, dim]`.
    cells: Tensor,
    /// `[1, kv_heads, 1]`: each KV head's distance from the first.
    heads: Tensor,
    /// `[rows, 1]`: the new token's column in `cells`, and its position for RoPE, at the first step.
    newest: Tensor,
    positions: Tensor,
}

impl PagedRows {
    /// `tokens` are those of the first of `steps` steps; every step advances each row by one position.
    pub fn new(slots: &PagedLayout, tokens: &[TokenSlot], steps: usize, device: Device) -> PagedRows {
        let shape = slots.shape();
        let longest = tokens.iter().map(TokenSlot::sequence_len).max().unwrap_or(1) + steps - 1;

        let mut cells = Vec::with_capacity(tokens.len() * longest);
        for (row, token) in tokens.iter().enumerate() {
            let context = token.context.map(|c| (c.slot, c.len));
            for (slot, len) in context.into_iter().chain([(token.own.slot, token.own.len + steps - 1)]) {
                // Pages before the sliding window may have been released. Their positions are masked anyway, so they
                // point to the first position that is still there.
                let first = slots.pages.first_kept(slot);
                cells.extend((0..len).map(|at| (slots.element(slot, 0, at.max(first)) / shape.dim) as i64));
            }
            cells.resize((row + 1) * longest, 0);
        }

        let column = |value_of: &dyn Fn(&TokenSlot) -> usize| {
            let values: Vec<i64> = tokens.iter().map(|token| value_of(token) as i64).collect();
            Tensor::from_slice(&values).to_device(device).unsqueeze(1)
        };
        let heads = Tensor::arange(shape.kv_heads as i64, (Kind::Int64, device));
        PagedRows {
            shape,
            cells: Tensor::from_slice(&cells).to_device(device).view([-1, longest as i64]),
            heads: heads.view([1, -1, 1]) * slots.pages.size() as i64,
            newest: column(&|token| token.sequence_len() - 1),
            positions: column(&|token| token.position),
        }
    }

    /// The fallback of [`SlotMapping::store`](crate::rotary::gpu::SlotMapping::store).
    ///
    /// `norms` are the per-head norms of queries and keys with
    /// their weights; `rope` is a [`table`](crate::rotary::Rotary::table) with its rotary dimension.
    pub fn store(
        &self,
        step: &Tensor,
        qkv: &Tensor,
        norms: Option<[(&Norm, &Tensor); 2]>,
        rope: Option<&(Tensor, usize)>,
        cache: &[Tensor; 2],
        queries: &Tensor,
    ) -> Result<(), KernelError> {
        let rows = self.cells.size()[0];
        let [heads, kv_heads, dim] = self.sizes();
        let mut qkv = qkv.narrow(0, 0, rows).to_kind(Kind::Float).copy();
        let parts = qkv.view([rows, -1, dim]).split_with_sizes([heads, kv_heads, kv_heads], 1);

        for ((rule, weight), part) in norms.into_iter().flatten().zip(&parts) {
            let normed = Variant::Reference.norm(rule, &part.reshape([-1, dim]), weight, None)?;
            part.shallow_clone().copy_(&normed.view_as(part));
        }
        if let Some((table, rotary_dim)) = rope {
            let positions = (&self.positions + step).view(-1);
            let angles = table.view([-1, 2, *rotary_dim as i64 / 2]).index_select(0, &positions);
            let cos = angles.select(1, 0);
            let sin = angles.select(1, 1);
            Variant::Reference.rotate(&mut qkv, [heads + kv_heads, dim], &cos, &sin)?;
        }

        queries.narrow(0, 0, rows).copy_(&parts[0].flatten(1, 2));
        let cells = self.cells.gather(1, &(&self.newest + step), false);
        let cells = (cells.unsqueeze(1) + &self.heads).view(-1);
        // Keys are written last: in a cache of latents, keys and values share their memory.
        for (cache, part) in cache.iter().zip(&parts[1..]).rev() {
            let part = part.reshape([-1, dim]).to_kind(cache.kind());
            let _ = cache.view([-1, dim]).index_copy_(0, &cells, &part);
        }
        Ok(())
    }

    /// The fallback of [`AttentionPlan::attend`](super::gpu::AttentionPlan::attend).
    pub fn attend(
        &self,
        step: &Tensor,
        rule: &ScoreConfig,
        cache: &[Tensor; 2],
        queries: &Tensor,
        (out, lse): (&Tensor, Option<&Tensor>),
    ) {
        let [_, kv_heads, dim] = self.sizes();
        let size = self.cells.size();
        let rows = size[0];
        let longest = size[1];
        for tensor in [out].into_iter().chain(lse) {
            let _ = tensor.shallow_clone().zero_();
        }

        let columns = Tensor::arange(longest, (Kind::Int64, out.device()));
        let window = rule.window.map_or(longest, |window| window as i64);
        let rows_per_gather = (MAX_GATHERED_ELEMENTS / (longest * kv_heads * dim)).max(1);
        for first in (0..rows).step_by(rows_per_gather as usize) {
            let count = rows_per_gather.min(rows - first);
            let slice_rows = |tensor: &Tensor| tensor.narrow(0, first, count);
            let cells = slice_rows(&self.cells);
            let newest = slice_rows(&self.newest) + step;
            let age = &newest - &columns;
            let is_masked = age.lt(0).logical_or(&age.ge(window));

            // Masked positions may hold NaN, so the newest token is read instead.
            let cells = cells.gather(1, &newest, false).where_self(&is_masked, &cells);
            let cells = (cells.unsqueeze(1) + &self.heads).view(-1);
            let [keys, values] = cache.each_ref().map(|tensor| {
                let gathered = tensor.view([-1, dim]).index_select(0, &cells);
                gathered.to_kind(Kind::Float).view([count, kv_heads, longest, dim])
            });

            let queries = slice_rows(queries).to_kind(Kind::Float).view([count, kv_heads, -1, dim]);
            let mut scores = queries.matmul(&keys.transpose(2, 3)) * f64::from(rule.scale);
            if let Some(cap) = rule.cap.map(f64::from) {
                scores = (scores / cap).tanh() * cap;
            }
            let is_masked = is_masked.view([count, 1, 1, longest]);
            let scores = scores.masked_fill(&is_masked, f64::NEG_INFINITY);

            let attended = scores.softmax(3, Kind::Float).matmul(&values);
            slice_rows(out).copy_(&attended.view([count, -1]));
            if let Some(lse) = lse {
                slice_rows(lse).copy_(&scores.logsumexp(3, false).view([count, -1]));
            }
        }
    }

    /// Query heads, KV heads and their dimension.
    fn sizes(&self) -> [i64; 3] {
        [self.shape.heads, self.shape.kv_heads, self.shape.dim].map(|n| n as i64)
    }
}
