//! Top-k, top-p and min-p in scoring: the log-softmax over the tokens that sampling keeps.
//!
//! The filters amount to a threshold per row. It is found among the likeliest tokens of each vocabulary shard, so whole rows are
//! sorted or all-gathered only where top-p keeps most of them.

use rlhf_kernels::sample::Rule;
use tch::{Kind, Tensor};

use super::LmHead;
use crate::parallel::process_groups::unwind_if_lost;
use crate::sizes::SIZES;

/// The log-probability of a removed token. Its exponential is 0, and unlike −∞ it gives no NaN in an entropy.
const REMOVED: f64 = -1e4;
/// The factor by which the candidates grow for rows in which they fall short of top-p.
const GROWTH: i64 = 16;

impl LmHead<'_> {
    /// Truncates and renormalizes `logp` `[tokens, shard]` in place. The `targets` `[tokens]` are always kept.
    pub(super) fn truncate(&self, logp: &mut Tensor, targets: &Tensor, filters: Rule) {
        let candidates = match filters {
            Rule { top_k: Some(k), .. } => k as i64,
            Rule { top_p: Some(_), .. } => SIZES.top_p_candidates,
            _ => 1,
        };
        let mut is_removed = logp.lt_tensor(&self.thresholds(logp, filters, candidates));
        let ids = Tensor::arange_start(self.first, self.first + logp.size()[1], (Kind::Int64, logp.device()));
        let _ = is_removed.logical_and_(&ids.ne_tensor(&targets.unsqueeze(1)));
        let mass = logp.masked_fill_(&is_removed, REMOVED).exp().sum_dim_intlist(1, true, None);
        *logp -= self.sum(mass).log();
    }

    /// The lowest log-probability that is kept in each row, `[tokens, 1]`.
    fn thresholds(&self, logp: &Tensor, filters: Rule, candidates: i64) -> Tensor {
        let sorted = self.likeliest(logp, candidates);
        let mut floor = sorted.narrow(1, 0, 1) + filters.min_p.map_or(REMOVED, f64::ln);
        if filters.top_k.is_some() {
            floor = floor.maximum(&sorted.narrow(1, -1, 1));
        }
        let Some(p) = filters.top_p else {
            return floor;
        };
        let mut mass = sorted.exp().cumsum(1, None);
        if filters.top_k.is_some() {
            mass = &mass / mass.narrow(1, -1, 1);
        }
        let (last, count) = (mass.lt(p).sum_dim_intlist(1, true, Kind::Int64), sorted.size()[1]);
        let found = floor.maximum(&sorted.gather(1, &last.clamp(0, count - 1), false));
        if filters.top_k.is_some() || count == self.vocabulary {
            return found;
        }
        let short = last.view(-1).eq(count).nonzero().view(-1);
        if short.numel() == 0 {
            return found;
        }
        found.index_copy(0, &short, &self.thresholds(&logp.index_select(0, &short), filters, GROWTH * count))
    }

    /// The `count` largest log-probabilities of each row over all shards, descending; all if there are fewer.
    fn likeliest(&self, logp: &Tensor, count: i64) -> Tensor {
        let largest = |rows: &Tensor| rows.topk(count.min(self.vocabulary).min(rows.size()[1]), 1, true, true).0;
        let own = largest(logp);
        if self.is_alone() {
            return own;
        }
        // An all-gather needs equal sizes.
        let width = count.min(self.widest_shard());
        let own = own.pad([0, width - own.size()[1]], "constant", REMOVED);
        let shape = [self.group.members().len() as i64, own.size()[0], width];
        let all = Tensor::empty(shape, (own.kind(), own.device()));
        unwind_if_lost(self.group.all_gather(&own, &all));
        largest(&all.transpose(0, 1).flatten(1, 2))
    }
}
