//! Top-k, top-p and min-p in scoring: the logits of the tokens that sampling cannot draw are masked.
//!
//! The filters amount to a threshold per row. It is found among the largest logits of each vocabulary chunk, so whole rows are
//! sorted or all-gathered only where top-p keeps most of them.

use rlhf_kernels::sample::Rule;
use tch::{Kind, Tensor};

use super::LmHead;
use crate::ops::wide;
use crate::parallel::process_groups::unwind_if_lost;
use crate::sizes::SIZES;

/// The logit of a removed token. Its probability is 0, and unlike −∞ it gives no NaN in an entropy.
const REMOVED: f64 = -1e9;

/// A margin for rounding errors that is subtracted from the threshold of min-p. At a `min_p` of 1 the threshold equals
/// the largest logit, which must still be kept.
const ROUNDING: f64 = 1e-5;

/// The factor by which the candidates grow for rows in which they fall short of top-p.
const GROWTH: i64 = 16;

/// The tokens that stay in the distributions of some rows.
#[derive(Debug)]
pub(super) struct Truncation {
    /// The lowest soft-capped logit that is kept, `[rows, 1]`. For top-k and top-p it lies midway between two tokens, since a
    /// recomputed logit may round differently.
    thresholds: Tensor,
    /// The token that is kept in any case, `[rows, 1]`.
    targets: Tensor,
}

impl Truncation {
    /// The truncation of the selected rows.
    pub fn select(&self, rows: &Tensor) -> Truncation {
        Truncation { thresholds: self.thresholds.index_select(0, rows), targets: self.targets.index_select(0, rows) }
    }

    /// Masks soft-capped logits, `[rows, tokens]`, that start at token id `first`.
    pub fn mask(&self, logits: &mut Tensor, first: i64) {
        let ids = Tensor::arange_start(first, first + logits.size()[1], (Kind::Int64, logits.device()));
        let is_removed = logits.lt_tensor(&self.thresholds).logical_and_(&ids.ne_tensor(&self.targets));
        let _ = logits.masked_fill_(&is_removed, REMOVED);
    }
}

impl LmHead<'_> {
    /// The truncation of the distributions that `hidden` predicts, if the head has filters. Collective.
    pub(super) fn truncate(&self, hidden: &Tensor, targets: &Tensor) -> Option<Truncation> {
        let filters = self.truncation?;
        let candidates = match filters {
            Rule { top_k: Some(k), .. } => k as i64,
            Rule { top_p: Some(_), .. } => SIZES.top_p_candidates,
            _ => 1,
        };
        Some(Truncation { thresholds: self.thresholds(hidden, filters, candidates), targets: targets.unsqueeze(1) })
    }

    /// The threshold of each row, `[rows, 1]`, computed for a bounded number of rows at a time.
    fn thresholds(&self, hidden: &Tensor, filters: Rule, candidates: i64) -> Tensor {
        let count = candidates.min(self.vocabulary);
        // A chunk of logits is then much wider than the candidates that are merged with it.
        let rows = (SIZES.head_logits / (GROWTH * count).min(self.vocabulary)).max(1);
        let parts = hidden.split(rows, 0).into_iter().map(|rows| self.thresholds_among(&rows, filters, count));
        Tensor::cat(&Vec::from_iter(parts), 0)
    }

    /// Finds each row's threshold among its `count` largest logits, the candidates. Each filter gives a threshold, and
    /// the highest applies.
    fn thresholds_among(&self, hidden: &Tensor, filters: Rule, count: i64) -> Tensor {
        // One more logit is needed for the midpoint below the last candidate.
        let (sorted, lse) = self.largest(hidden, count + 1);
        let likeliest = sorted.narrow(1, 0, count);
        let midpoints = (&likeliest + sorted.narrow(1, 1, count)) / 2.0;
        // Min-p keeps p ≥ min_p · p_max, that is, logit ≥ largest logit + temperature · ln(min_p).
        let mut floor = sorted.narrow(1, 0, 1) + self.temperature * filters.min_p.unwrap_or(0.0).ln() - ROUNDING;
        if filters.top_k.is_some() {
            floor = floor.maximum(&midpoints.narrow(1, -1, 1));
        }

        let Some(p) = filters.top_p else {
            return floor;
        };
        // Top-p keeps candidates until their cumulative probability reaches p. After top-k it is renormalized first.
        let mut mass = (likeliest / self.temperature - lse).exp().cumsum(1, None);
        if filters.top_k.is_some() {
            mass = &mass / mass.narrow(1, -1, 1);
        }
        let last_kept = mass.lt(p).sum_dim_intlist(1, true, Kind::Int64);
        let thresholds = floor.maximum(&midpoints.gather(1, &last_kept.clamp(0, count - 1), false));
        if filters.top_k.is_some() || count == self.vocabulary {
            return thresholds;
        }

        // Rows whose candidates do not reach top-p are searched again, with more candidates.
        let unresolved_rows = last_kept.view(-1).eq(count).nonzero().view(-1);
        if unresolved_rows.numel() == 0 {
            return thresholds;
        }
        thresholds.index_copy(
            0,
            &unresolved_rows,
            &self.thresholds(&hidden.index_select(0, &unresolved_rows), filters, GROWTH * count),
        )
    }

    /// The `count` largest soft-capped logits of each row over all shards, descending and padded with −∞, and the log-sum-exp of
    /// all logits over the temperature, `[rows, 1]`.
    fn largest(&self, hidden: &Tensor, count: i64) -> (Tensor, Tensor) {
        let rows = hidden.size()[0];
        let kind = wide(hidden.kind());
        let mut largest = Tensor::full([rows, count], f64::NEG_INFINITY, (kind, hidden.device()));
        let mut lse = largest.narrow(1, 0, 1).copy();

        for (start, width) in self.vocabulary_chunks(rows) {
            let mut logits = self.project(hidden, start, width).to_kind(kind);
            if let Some(cap) = self.cap {
                let _ = logits.g_div_scalar_(cap).tanh_().g_mul_scalar_(cap);
            }
            largest = Tensor::cat(&[&largest, &logits], 1).topk(count, 1, true, false).0;
            lse = lse.logaddexp(&logits.g_div_scalar_(self.temperature).logsumexp(1, true));
        }
        (self.all_gather_columns(largest).topk(count, 1, true, true).0, self.all_gather_columns(lse).logsumexp(1, true))
    }

    /// The columns of all vocabulary shards, side by side.
    fn all_gather_columns(&self, local: Tensor) -> Tensor {
        if self.is_alone() {
            return local;
        }
        let gathered = Tensor::empty(
            [self.group.members().len() as i64, local.size()[0], local.size()[1]],
            (local.kind(), local.device()),
        );
        unwind_if_lost(self.group.all_gather(&local, &gathered));
        gathered.transpose(0, 1).flatten(1, 2)
    }
}
