//! Causal attention over packed lines whose sequences share their beginnings, on the processor, with its gradient.
//!
//! A piece of work is one branch at one key head. It takes a few queries at a time, so scores never leave the cache, and the
//! backward pass computes them again.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::OnceLock;

use tch::Tensor;

use crate::attention::{Scores, Shape};
use crate::math::{exp, largest, sum_of};
use crate::parallel::{Shared, for_each};
use crate::product::blocked::{Factor, Onto, Threads, cut, multiply};
use crate::simd::dispatch;
use crate::slices::{Widened, written};

/// Lines whose queries are taken together.
const QUERIES: usize = 32;

/// Neighbouring lines of one sequence. Each sees what comes before the branch, and the branch up to itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The lines of the sequence's earlier tokens, in their order.
    pub before: Vec<Range<usize>>,
    /// Its own, at least one.
    pub lines: Range<usize>,
}

impl Branch {
    /// The lines that its last one sees.
    pub fn seen(&self) -> impl Iterator<Item = usize> {
        self.before
            .iter()
            .cloned()
            .flatten()
            .chain(self.lines.clone())
    }

    /// The position of its first line in the sequence.
    pub fn position(&self) -> usize {
        self.before.iter().map(Range::len).sum()
    }
}

/// The attention of one packed batch.
#[derive(Debug)]
pub struct TreeAttention {
    shape: Shape,
    rule: Scores,
    branches: Vec<Branch>,
    lines: usize,
}

impl TreeAttention {
    /// `branches` follow each other from line 0 on.
    pub fn new(shape: Shape, rule: Scores, branches: &[Branch]) -> TreeAttention {
        let lines = branches.iter().fold(0, |end, branch| {
            assert_eq!(branch.lines.start, end, "every line is in one branch");
            branch.lines.end
        });
        TreeAttention {
            shape,
            rule,
            branches: branches.to_vec(),
            lines,
        }
    }

    /// `[lines, heads · dim]` from `qkv`, `[lines, (heads + 2 · kv_heads) · dim]` with positions applied.
    pub fn forward(&self, qkv: &Tensor) -> Tensor {
        let numbers: &[f32] = &Widened::of(qkv);
        written(
            &[self.lines as i64, self.out_width() as i64],
            qkv.kind(),
            |out| {
                let out = Shared::new(out);
                for_each(self.pieces(), |i| Piece::new(self, i, numbers).forward(out));
            },
        )
    }

    /// The gradient of `qkv`, given that of the output.
    pub fn backward(&self, qkv: &Tensor, d_out: &Tensor) -> Tensor {
        let (numbers, d_out): (&[f32], &[f32]) = (&Widened::of(qkv), &Widened::of(d_out));
        let Shape { kv_heads, dim, .. } = self.shape;
        written(&qkv.size(), qkv.kind(), |d_qkv| {
            let d_qkv = Shared::new(d_qkv);
            let owed = vec![OnceLock::new(); self.pieces()];
            for_each(self.pieces(), |i| {
                owed[i].get_or_init(|| Piece::new(self, i, numbers).backward(d_out, d_qkv));
            });
            // In the order of the branches, whichever thread had them.
            for_each(2 * kv_heads, |i| {
                let owed = owed
                    .iter()
                    .skip(i % kv_heads)
                    .step_by(kv_heads)
                    .filter_map(OnceLock::get);
                for (branch, owed) in self.branches.iter().zip(owed) {
                    for (line, more) in branch.seen().zip(owed[i / kv_heads].chunks_exact(dim)) {
                        // SAFETY: the columns of one head's keys, or of its values, are one item's alone.
                        let sums = unsafe {
                            d_qkv.slice(line * self.qkv_width() + self.out_width() + i * dim, dim)
                        };
                        sums.iter_mut()
                            .zip(more)
                            .for_each(|(sum, more)| *sum += more);
                    }
                }
            });
        })
    }

    fn pieces(&self) -> usize {
        self.branches.len() * self.shape.kv_heads
    }

    fn out_width(&self) -> usize {
        self.shape.heads * self.shape.dim
    }

    fn qkv_width(&self) -> usize {
        self.out_width() + 2 * self.shape.kv_heads * self.shape.dim
    }
}

/// Some columns of a row-major matrix.
#[derive(Clone, Copy)]
struct Columns {
    first: usize,
    count: usize,
    pitch: usize,
}

impl Columns {
    fn gather(self, matrix: &[f32], lines: impl Iterator<Item = usize>) -> Vec<f32> {
        let lines: Vec<&[f32]> = lines
            .map(|line| &matrix[line * self.pitch + self.first..][..self.count])
            .collect();
        lines.concat()
    }

    /// A piece writes its own lines at its own heads only.
    fn scatter(self, numbers: &[f32], matrix: Shared<f32>, lines: Range<usize>) {
        for (line, numbers) in lines.zip(numbers.chunks_exact(self.count)) {
            // SAFETY: no two pieces have the same lines and heads.
            unsafe { matrix.slice(line * self.pitch + self.first, self.count) }
                .copy_from_slice(numbers);
        }
    }
}

/// A branch at one key head. The query heads that share it are further rows of its products.
struct Piece<'a> {
    of: &'a TreeAttention,
    branch: &'a Branch,
    qkv: &'a [f32],
    queries: Columns,
    out: Columns,
    /// Where its keys and its values are.
    pair: [Columns; 2],
    /// Of all lines that it sees, `[positions, dim]`.
    keys: Vec<f32>,
    values: Vec<f32>,
}

/// What some queries attend to.
struct Weights {
    /// `[rows, dim]`.
    queries: Vec<f32>,
    /// The part of the keys and of the values that any of them sees.
    seen: Range<usize>,
    /// `[rows, seen positions]`.
    probabilities: Vec<f32>,
    /// The slope of the bound at each score; empty without a bound.
    bends: Vec<f32>,
}

impl<'a> Piece<'a> {
    fn new(of: &'a TreeAttention, i: usize, qkv: &'a [f32]) -> Piece<'a> {
        let Shape { kv_heads, dim, .. } = of.shape;
        let (branch, head) = (&of.branches[i / kv_heads], i % kv_heads);
        let (count, pitch) = (of.shape.shared() * dim, of.qkv_width());
        let queries = Columns {
            first: head * count,
            count,
            pitch,
        };
        let pair = [head, kv_heads + head].map(|i| Columns {
            first: of.out_width() + i * dim,
            count: dim,
            pitch,
        });
        let [keys, values] = pair.map(|columns| columns.gather(qkv, branch.seen()));
        Piece {
            of,
            branch,
            qkv,
            queries,
            out: Columns {
                pitch: of.out_width(),
                ..queries
            },
            pair,
            keys,
            values,
        }
    }

    fn forward(&self, out: Shared<f32>) {
        let dim = self.of.shape.dim;
        for lines in cut(self.branch.lines.clone(), QUERIES) {
            let Weights {
                seen,
                probabilities,
                ..
            } = self.weights(&lines);
            let mixed = Factor::rows(&probabilities, seen.len() / dim)
                .times(Factor::columns(&self.values[seen], dim));
            self.out.scatter(&mixed, out, lines);
        }
    }

    /// Writes the gradients of its own lines, and gives what it adds to those of the keys and values before them.
    fn backward(&self, d_out: &[f32], d_qkv: Shared<f32>) -> [Vec<f32>; 2] {
        let dim = self.of.shape.dim;
        let mut d_pair = [(); 2].map(|()| vec![0.0; self.keys.len()]);
        for lines in cut(self.branch.lines.clone(), QUERIES) {
            let Weights {
                queries,
                seen,
                probabilities,
                bends,
            } = self.weights(&lines);
            let (width, d_out) = (seen.len() / dim, self.out.gather(d_out, lines.clone()));
            let mut d_scores =
                Factor::rows(&d_out, dim).times(Factor::rows(&self.values[seen.clone()], dim));
            for (d, p) in d_scores
                .chunks_exact_mut(width)
                .zip(probabilities.chunks_exact(width))
            {
                let mean = sum_of(d, p, |d, p| d * p);
                d.iter_mut()
                    .zip(p)
                    .for_each(|(d, p)| *d = (*d - mean) * p * self.of.rule.scale);
            }
            d_scores
                .iter_mut()
                .zip(bends)
                .for_each(|(d, bend)| *d *= bend);
            for (sum, (a, b)) in d_pair
                .iter_mut()
                .zip([(&d_scores, &queries), (&probabilities, &d_out)])
            {
                multiply(
                    Factor::columns(a, width),
                    Factor::columns(b, dim),
                    Onto::Itself,
                    &mut sum[seen.clone()],
                    Threads::Caller,
                );
            }
            let d_queries =
                Factor::rows(&d_scores, width).times(Factor::columns(&self.keys[seen], dim));
            self.queries.scatter(&d_queries, d_qkv, lines);
        }
        [0, 1].map(|i| {
            let (before, own) = d_pair[i].split_at(self.branch.position() * dim);
            self.pair[i].scatter(own, d_qkv, self.branch.lines.clone());
            before.to_vec()
        })
    }

    fn weights(&self, lines: &Range<usize>) -> Weights {
        let (
            dim,
            Scores {
                mut scale,
                cap,
                window,
            },
        ) = (self.of.shape.dim, self.of.rule);
        let oldest = |position: usize| (position + 1).saturating_sub(window.unwrap_or(usize::MAX));
        let position = self.branch.position() + lines.start - self.branch.lines.start;
        let (first, end) = (oldest(position), position + lines.len());
        let (queries, seen) = (
            self.queries.gather(self.qkv, lines.clone()),
            first * dim..end * dim,
        );
        let mut scores =
            Factor::rows(&queries, dim).times(Factor::rows(&self.keys[seen.clone()], dim));
        let mut bends = vec![];
        if let Some(cap) = cap {
            scores
                .iter_mut()
                .for_each(|x| *x = (*x * scale / cap).tanh());
            bends = scores.iter().map(|x| 1.0 - x * x).collect();
            scale = cap;
        }
        for (r, row) in scores.chunks_exact_mut(end - first).enumerate() {
            let own = position + r / self.of.shape.shared();
            let (from, to) = (oldest(own) - first, own + 1 - first);
            row[..from].fill(0.0);
            softmax(&mut row[from..to], scale);
            row[to..].fill(0.0);
        }
        Weights {
            queries,
            seen,
            probabilities: scores,
            bends,
        }
    }
}

dispatch! { fn softmax(x: &mut [f32], scale: f32) = softmax_body }

#[inline(always)]
fn softmax_body<const FMA: bool>(x: &mut [f32], scale: f32) {
    let top = largest(x);
    for x in x.iter_mut() {
        *x = exp::<FMA>((*x - top) * scale);
    }
    let share = 1.0 / sum_of(x, x, |x, _| x);
    x.iter_mut().for_each(|x| *x *= share);
}
