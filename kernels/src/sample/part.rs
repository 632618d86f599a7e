//! Drawing from rows of logits of which several ranks hold parts, in vocabulary order.
//!
//! It takes three rounds of a few numbers a draw: [`Part::tops`], of which the largest counts; with that
//! [`Part::weights`]; and with those of all parts [`Part::draws`], each of which one part makes. The result is that of
//! [`sample`](super::sample) on the whole row, faults too.

use std::ops::Range;

use rayon::prelude::*;

use super::{Draw, Request, Rule, SampleError, Scratch, diagnose, first_largest, largest};

/// What one rank has of the rows.
#[derive(Clone, Debug)]
pub struct Part<'a> {
    /// Logits, `[rows, tokens]`.
    pub logits: &'a [f32],
    /// The tokens they belong to.
    pub tokens: Range<usize>,
    /// How tokens are chosen. `top_k`, `top_p` and `min_p` need whole rows and are not looked at.
    pub rule: &'a Rule,
    /// What is drawn.
    pub requests: &'a [Request<'a>],
}

impl Part<'_> {
    /// The largest logit of each request's row; +∞ in place of NaN, which not every engine compares alike.
    pub fn tops(&self) -> Vec<f32> {
        let top = |request: &Request| match largest(self.row(request)) {
            top if top.is_nan() => f32::INFINITY,
            top => top,
        };
        self.requests.par_iter().map(top).collect()
    }

    /// Two numbers a request, given the largest logits of whole rows: the sum of the weights of all tokens here, and
    /// what decides which part has the token. For a draw that is the sum of the weights that are not banned, for
    /// greedy decoding the largest logit that is not, and for a row without a distribution 1 where the reason is here.
    pub fn weights(&self, tops: &[f32]) -> Vec<f64> {
        let requests = self.requests.par_iter().zip(tops);
        let weights = requests.map_init(Scratch::default, |scratch, (request, &top)| {
            let row = self.row(request);
            if !top.is_finite() {
                let reason = matches!(diagnose(row), SampleError::NotFinite { .. });
                return [0.0, f64::from(u8::from(reason))];
            }
            scratch.fill(row, top, self.rule.scale());
            let all = scratch.total();
            if self.rule.is_greedy() {
                let best = first_largest(row, self.tokens.start, request.banned);
                let best = best.map_or(f32::NEG_INFINITY, |token| row[token]);
                return [all, f64::from(best)];
            }
            scratch.exclude(self.tokens.start, request.banned);
            [all, scratch.total()]
        });
        weights.collect::<Vec<_>>().concat()
    }

    /// The draws whose tokens, or faults, are in this part, the one at `place` of all. `weights` are those of all
    /// parts, part after part. Of every request exactly one part has the draw.
    pub fn draws(
        &self,
        place: usize,
        tops: &[f32],
        weights: &[f64],
    ) -> Vec<Option<Result<Draw, SampleError>>> {
        let count = self.requests.len();
        let requests = self.requests.par_iter().zip(tops).enumerate();
        let draws = requests.map_init(Scratch::default, |scratch, (i, (request, &top))| {
            let parts = weights.chunks_exact(2 * count);
            let parts = parts.map(|part| [part[2 * i], part[2 * i + 1]]);
            let total: f64 = parts.clone().map(|[_, open]| open).sum();
            let largest = self.rule.is_greedy() || !top.is_finite();
            let (owner, before) = if largest {
                (first_of_largest(parts.clone()), 0.0)
            } else {
                crossing(parts.clone(), request.u * total)
            };
            (owner == place).then(|| {
                let row = self.row(request);
                let first = self.tokens.start;
                if !top.is_finite() {
                    return Err(moved(diagnose(row), first));
                }
                let token = if self.rule.is_greedy() {
                    first_largest(row, first, request.banned)
                } else {
                    scratch.fill(row, top, self.rule.scale());
                    scratch.exclude(first, request.banned);
                    scratch.invert(before, request.u * total)
                };
                let token = token.ok_or(SampleError::NothingLeft)?;
                let all = parts.map(|[all, _]| all).sum();
                Ok(Draw {
                    token: (first + token) as u32,
                    logp: self.rule.logp(row[token], top, all),
                })
            })
        });
        draws.collect()
    }

    fn row(&self, request: &Request) -> &[f32] {
        let len = self.tokens.len();
        &self.logits[request.row * len..(request.row + 1) * len]
    }
}

/// The fault of a part as that of the whole row.
fn moved(fault: SampleError, first: usize) -> SampleError {
    match fault {
        SampleError::NotFinite { token } => SampleError::NotFinite {
            token: token + first as u32,
        },
        SampleError::NothingLeft => SampleError::NothingLeft,
    }
}

/// The first part with the largest second number.
fn first_of_largest(parts: impl Iterator<Item = [f64; 2]>) -> usize {
    let mut best = (0, f64::NEG_INFINITY);
    for (place, [_, open]) in parts.enumerate() {
        if open > best.1 {
            best = (place, open);
        }
    }
    best.0
}

/// The part in which the cumulative weight passes `target`, and the weight before it.
fn crossing(parts: impl Iterator<Item = [f64; 2]>, target: f64) -> (usize, f64) {
    let (mut found, mut sum) = ((0, 0.0), 0.0);
    for (place, [_, open]) in parts.enumerate().filter(|(_, [_, open])| *open > 0.0) {
        // Rounding may leave the whole sum below the target: then it is the last part with a weight.
        found = (place, sum);
        sum += open;
        if sum > target {
            break;
        }
    }
    found
}
