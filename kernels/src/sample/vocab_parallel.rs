//! Vocabulary-parallel sampling: each tensor-parallel rank holds a shard of the logits, in vocabulary order.
//!
//! It takes three rounds of a few numbers per draw: [`VocabShard::tops`], reduced by maximum; then [`VocabShard::weights`],
//! all-gathered; then [`VocabShard::draws`], each made by one shard. The result, errors included, equals that of
//! [`sample`](super::sample) on the whole row.

use std::ops::Range;

use rayon::prelude::*;

use super::{Draw, Request, Rule, SampleError, Scratch, diagnose, first_largest, largest};

/// One rank's shard of the logits.
#[derive(Clone, Debug)]
pub struct VocabShard<'a> {
    /// Logits, `[rows, tokens]`.
    pub logits: &'a [f32],
    /// The shard's token ids.
    pub tokens: Range<usize>,
    /// Sampling parameters. `top_k`, `top_p` and `min_p` need whole rows and are ignored.
    pub rule: &'a Rule,
    /// The draws to make.
    pub requests: &'a [Request<'a>],
}

impl VocabShard<'_> {
    /// The largest logit of each request's row; +∞ in place of NaN, which backends compare differently.
    pub fn tops(&self) -> Vec<f32> {
        let top = |request: &Request| match largest(self.row(request)) {
            top if top.is_nan() => f32::INFINITY,
            top => top,
        };
        self.requests.par_iter().map(top).collect()
    }

    /// Returns two numbers per request, given `tops`, the largest logits over all shards.
    ///
    /// The first is this shard's total *weight*: the sum of `exp((logit − top) / temperature)`.
    ///
    /// The second decides which shard makes the draw. In sampling, it is the weight of the tokens that are not banned.
    /// In greedy decoding, it is their largest logit. If the row's top is not finite, it is 1 on a shard with a logit
    /// of NaN or +∞, and 0 on the others.
    pub fn weights(&self, tops: &[f32]) -> Vec<f64> {
        let requests = self.requests.par_iter().zip(tops);
        let weights = requests.map_init(Scratch::default, |scratch, (request, &top)| {
            let row = self.row(request);
            if !top.is_finite() {
                let has_bad_logit = matches!(diagnose(row), SampleError::NotFinite { .. });
                return [0.0, f64::from(u8::from(has_bad_logit))];
            }

            scratch.fill(row, top, self.rule.scale());
            let unfiltered_total = scratch.total();
            if self.rule.is_greedy() {
                let best = first_largest(row, self.tokens.start, request.banned);
                let best = best.map_or(f32::NEG_INFINITY, |token| row[token]);
                return [unfiltered_total, f64::from(best)];
            }

            scratch.exclude(self.tokens.start, request.banned);
            [unfiltered_total, scratch.total()]
        });
        weights.collect::<Vec<_>>().concat()
    }

    /// The draws whose tokens, or errors, fall in this shard, which has index `shard_index`. `weights` are those of all shards,
    /// concatenated. Exactly one shard makes each request's draw.
    pub fn draws(&self, shard_index: usize, tops: &[f32], weights: &[f64]) -> Vec<Option<Result<Draw, SampleError>>> {
        let count = self.requests.len();
        let requests = self.requests.par_iter().zip(tops).enumerate();
        let draws = requests.map_init(Scratch::default, |scratch, (i, (request, &top))| {
            let shards = weights.chunks_exact(2 * count);
            let shards = shards.map(|shard| [shard[2 * i], shard[2 * i + 1]]);
            let allowed_total: f64 = shards.clone().map(|[_, allowed]| allowed).sum();
            let selects_by_maximum = self.rule.is_greedy() || !top.is_finite();
            let (owner, before) = if selects_by_maximum {
                (argmax_shard(shards.clone()), 0.0)
            } else {
                shard_at_weight(shards.clone(), request.u * allowed_total)
            };

            (owner == shard_index).then(|| {
                let row = self.row(request);
                let first = self.tokens.start;
                if !top.is_finite() {
                    return Err(to_global(diagnose(row), first));
                }

                let token = if self.rule.is_greedy() {
                    first_largest(row, first, request.banned)
                } else {
                    scratch.fill(row, top, self.rule.scale());
                    scratch.exclude(first, request.banned);
                    scratch.invert(before, request.u * allowed_total)
                };
                let token = token.ok_or(SampleError::NothingLeft)?;
                let unfiltered_total = shards.map(|[unfiltered_total, _]| unfiltered_total).sum();
                Ok(Draw { token: (first + token) as u32, logp: self.rule.logp(row[token], top, unfiltered_total) })
            })
        });
        draws.collect()
    }

    fn row(&self, request: &Request) -> &[f32] {
        let len = self.tokens.len();
        &self.logits[request.row * len..(request.row + 1) * len]
    }
}

/// Converts the token id in a shard's error to a global one.
fn to_global(error: SampleError, first: usize) -> SampleError {
    match error {
        SampleError::NotFinite { token } => SampleError::NotFinite { token: token + first as u32 },
        SampleError::NothingLeft => SampleError::NothingLeft,
    }
}

/// The first shard with the largest selecting value; see [`VocabShard::weights`].
fn argmax_shard(shards: impl Iterator<Item = [f64; 2]>) -> usize {
    let mut best = (0, f64::NEG_INFINITY);
    for (shard_index, [_, allowed]) in shards.enumerate() {
        if allowed > best.1 {
            best = (shard_index, allowed);
        }
    }
    best.0
}

/// The shard in which the cumulative weight exceeds `target`, and the weight before it.
fn shard_at_weight(shards: impl Iterator<Item = [f64; 2]>, target: f64) -> (usize, f64) {
    let mut selected = (0, 0.0);
    let mut sum = 0.0;
    for (shard_index, [_, allowed]) in shards.enumerate().filter(|(_, [_, allowed])| *allowed > 0.0) {
        // Rounding may leave the whole sum below the target: then it is the last shard with a weight.
        selected = (shard_index, sum);
        sum += allowed;
        if sum > target {
            break;
        }
    }
    selected
}
