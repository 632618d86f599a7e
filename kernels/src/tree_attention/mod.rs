//! Tree attention on the CPU, forward and backward: causal attention over packed sequences that share prefixes.
//!
//! A work item is one branch at one KV head. It takes a few queries at a time, so scores never leave the cache, and the
//! backward pass recomputes them, as in FlashAttention.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::OnceLock;

use tch::Tensor;

use crate::attention::{AttentionShape, ScoreConfig};
use crate::math::{exp, largest, sum_of};
use crate::parallel::{SharedSlice, for_each};
use crate::product::blocked::{Threads, multiply, ranges};
use crate::product::pack::Operand;
use crate::simd::dispatch;
use crate::slices::{AsF32, Reals, slice_mut, written};

/// Tokens per query block.
const QUERIES: usize = 32;

/// Consecutive packed tokens of one sequence. Each attends to the branch's prefix, and to the branch up to itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branch {
    /// The prefix: packed rows of the sequence's earlier tokens, in order.
    pub before: Vec<Range<usize>>,
    /// Packed rows of the branch's own tokens, at least one.
    pub tokens: Range<usize>,
}

impl Branch {
    /// The packed rows that the branch's last token attends to.
    pub fn seen(&self) -> impl Iterator<Item = usize> {
        self.before.iter().cloned().flatten().chain(self.tokens.clone())
    }

    /// Position of the branch's first token in the sequence.
    pub fn position(&self) -> usize {
        self.before.iter().map(Range::len).sum()
    }
}

/// The attention of one packed batch.
#[derive(Debug)]
pub struct TreeAttention {
    shape: AttentionShape,
    rule: ScoreConfig,
    branches: Vec<Branch>,
    /// The row of the first token among the keys.
    first: usize,
    tokens: usize,
}

/// The elements of `qkv` and of the gathered keys and values.
type Inputs<'a> = (&'a [f32], Option<&'a [f32]>);

impl TreeAttention {
    /// `branches` are contiguous: from row 0 on, or from any row of keys and values that are passed as `gathered`.
    pub fn new(shape: AttentionShape, rule: ScoreConfig, branches: &[Branch]) -> TreeAttention {
        let first = branches.first().map_or(0, |branch| branch.tokens.start);
        let end = branches.iter().fold(first, |end, branch| {
            assert_eq!(branch.tokens.start, end, "every token is in one branch");
            branch.tokens.end
        });
        TreeAttention { shape, rule, branches: branches.to_vec(), first, tokens: end - first }
    }

    /// Forward pass: `[tokens, heads · dim]` from `qkv`, `[tokens, (heads + 2 · kv_heads) · dim]` after RoPE.
    ///
    /// Under context parallelism `gathered`, `[rows, 2 · kv_heads · dim]`, replaces the keys and values of `qkv`.
    ///
    /// The second result is the log-sum-exp of each head's scores, f32 `[tokens, heads]`.
    pub fn forward(&self, qkv: &Tensor, gathered: Option<&Tensor>) -> (Tensor, Tensor) {
        let wide = (AsF32::of(qkv), gathered.map(AsF32::of));
        let numbers: Inputs = (&wide.0, wide.1.as_deref());
        let [out_shape, lse_shape] =
            [self.out_width(), self.shape.heads].map(|width| [self.tokens as i64, width as i64]);
        let mut lse = Tensor::empty(lse_shape, tch::kind::FLOAT_CPU);
        let out = written(&out_shape, qkv.kind(), |out| {
            let (out, lse) = (SharedSlice::new(out), SharedSlice::new(slice_mut(&mut lse)));
            for_each(self.items(), |i| WorkItem::new(self, i, numbers).forward(out, lse));
        });
        (out, lse)
    }

    /// Backward pass: the gradients of `qkv` and of `gathered`, the latter in f32, given those of the output and of the log-sum-exp.
    pub fn backward(
        &self,
        qkv: &Tensor,
        gathered: Option<&Tensor>,
        d_out: &Tensor,
        d_lse: Option<&Tensor>,
    ) -> (Tensor, Option<Tensor>) {
        let d_lse = d_lse.map(AsF32::of);
        let d_lse = d_lse.as_deref();
        let wide = (AsF32::of(qkv), gathered.map(AsF32::of));
        let numbers: Inputs = (&wide.0, wide.1.as_deref());
        let d_out: &[f32] = &AsF32::of(d_out);
        let AttentionShape { kv_heads, dim, .. } = self.shape;
        let mut d_gathered = gathered.map(|kv| Tensor::zeros(kv.size(), tch::kind::FLOAT_CPU));
        let d_qkv = written(&qkv.size(), qkv.kind(), |d_qkv| {
            if gathered.is_some() {
                d_qkv.fill(0.0);
            }
            let d_qkv = SharedSlice::new(d_qkv);
            let d_kv = d_gathered.as_mut();
            let d_kv = d_kv.map_or(d_qkv, |d_kv| SharedSlice::new(slice_mut(d_kv)));
            let d_prefix = vec![OnceLock::new(); self.items()];
            for_each(self.items(), |i| {
                let item = WorkItem::new(self, i, numbers);
                d_prefix[i].get_or_init(|| item.backward(d_out, d_lse, [d_qkv, d_kv]));
            });
            // Prefix gradients are summed in branch order, whichever thread computed them.
            for_each(2 * kv_heads, |i| {
                let d_prefix = d_prefix.iter().skip(i % kv_heads).step_by(kv_heads).filter_map(OnceLock::get);
                let columns = self.kv_columns(i, numbers);
                for (branch, d_prefix) in self.branches.iter().zip(d_prefix) {
                    for (token, more) in branch.seen().zip(d_prefix[i / kv_heads].chunks_exact(dim)) {
                        // SAFETY: the columns of one head's keys, or of its values, are one item's alone.
                        let sums = unsafe { d_kv.slice(columns.at(token), dim) };
                        sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += more);
                    }
                }
            });
        });
        (d_qkv, d_gathered)
    }

    /// The columns of a head among those of the keys and then of the values.
    fn kv_columns(&self, head: usize, (_, gathered): Inputs) -> Columns {
        let queries = gathered.map_or(self.out_width(), |_| 0);
        Columns {
            first_row: 0,
            first: queries + head * self.shape.dim,
            count: self.shape.dim,
            pitch: queries + 2 * self.shape.kv_heads * self.shape.dim,
        }
    }

    fn items(&self) -> usize {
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
    /// The token of the matrix's first row.
    first_row: usize,
    first: usize,
    count: usize,
    pitch: usize,
}

impl Columns {
    /// The index of a token's first element.
    fn at(self, token: usize) -> usize {
        (token - self.first_row) * self.pitch + self.first
    }

    fn gather(self, matrix: &[f32], tokens: impl Iterator<Item = usize>) -> Vec<f32> {
        let tokens: Vec<&[f32]> = tokens.map(|token| &matrix[self.at(token)..][..self.count]).collect();
        tokens.concat()
    }

    /// Writes rows; a work item writes only its own tokens at its own heads.
    fn scatter(self, numbers: &[f32], matrix: SharedSlice<f32>, tokens: Range<usize>) {
        for (token, numbers) in tokens.zip(numbers.chunks_exact(self.count)) {
            // SAFETY: no two work items have the same tokens and heads.
            unsafe { matrix.slice(self.at(token), self.count) }.copy_from_slice(numbers);
        }
    }
}

/// A branch at one KV head. The query heads that share it (GQA) are further rows of its GEMMs.
struct WorkItem<'a> {
    of: &'a TreeAttention,
    branch: &'a Branch,
    qkv: &'a [f32],
    queries: Columns,
    out: Columns,
    lse: Columns,
    /// Columns of its keys and of its values.
    pair: [Columns; 2],
    /// Keys and values of all tokens that it attends to, `[positions, dim]`.
    keys: Vec<f32>,
    values: Vec<f32>,
}

/// Attention probabilities of a block of queries.
struct QueryBlock {
    /// `[rows, dim]`.
    queries: Vec<f32>,
    /// The range of keys and values that any of the queries attends to.
    seen: Range<usize>,
    /// `[rows, seen positions]`.
    probabilities: Vec<f32>,
    /// Log-sum-exp of each row.
    lse: Vec<f32>,
    /// Derivative of the soft cap at each score; empty without a cap.
    d_caps: Vec<f32>,
}

impl<'a> WorkItem<'a> {
    fn new(of: &'a TreeAttention, i: usize, inputs: Inputs<'a>) -> WorkItem<'a> {
        let (qkv, kv) = (inputs.0, inputs.1.unwrap_or(inputs.0));
        let AttentionShape { kv_heads, dim, .. } = of.shape;
        let (branch, head) = (&of.branches[i / kv_heads], i % kv_heads);
        let (count, pitch) = (of.shape.group_size() * dim, of.qkv_width());
        let queries = Columns { first_row: of.first, first: head * count, count, pitch };
        let pair = [head, kv_heads + head].map(|head| of.kv_columns(head, inputs));
        let [keys, values] = pair.map(|columns| columns.gather(kv, branch.seen()));
        WorkItem {
            of,
            branch,
            qkv,
            queries,
            out: Columns { pitch: of.out_width(), ..queries },
            lse: Columns {
                first_row: of.first,
                first: head * of.shape.group_size(),
                count: of.shape.group_size(),
                pitch: of.shape.heads,
            },
            pair,
            keys,
            values,
        }
    }

    fn forward(&self, out: SharedSlice<f32>, all_lse: SharedSlice<f32>) {
        let dim = self.of.shape.dim;
        for tokens in ranges(self.branch.tokens.clone(), QUERIES) {
            let block = self.weights(&tokens);
            let mixed = Operand::row_major(&block.probabilities, block.seen.len() / dim)
                .times(Operand::column_major(&self.values[block.seen], dim));
            self.lse.scatter(&block.lse, all_lse, tokens.clone());
            self.out.scatter(&mixed, out, tokens);
        }
    }

    /// Writes the gradients of the branch's own tokens, and returns its terms of the prefix's key and value gradients.
    fn backward(&self, d_out: &[f32], d_lse: Option<&[f32]>, [d_qkv, d_kv]: [SharedSlice<f32>; 2]) -> [Vec<f32>; 2] {
        let dim = self.of.shape.dim;
        let mut d_pair = [(); 2].map(|()| vec![0.0; self.keys.len()]);
        for tokens in ranges(self.branch.tokens.clone(), QUERIES) {
            let block = self.weights(&tokens);
            let (seen, probabilities) = (block.seen, block.probabilities);
            let (width, d_out) = (seen.len() / dim, self.out.gather(d_out, tokens.clone()));
            let mut d_scores =
                Operand::row_major(&d_out, dim).times(Operand::row_major(&self.values[seen.clone()], dim));
            let d_lse = d_lse.map(|d_lse| self.lse.gather(d_lse, tokens.clone()));
            let rows = d_scores.chunks_exact_mut(width).zip(probabilities.chunks_exact(width));
            for (row, (d, p)) in rows.enumerate() {
                let mean = sum_of(d, p, |d, p| d * p) - d_lse.as_ref().map_or(0.0, |d_lse| d_lse[row]);
                d.iter_mut().zip(p).for_each(|(d, p)| *d = (*d - mean) * p * self.of.rule.scale);
            }
            d_scores.iter_mut().zip(block.d_caps).for_each(|(d, d_cap)| *d *= d_cap);
            let factors = [(&d_scores, &block.queries), (&probabilities, &d_out)];
            for (sum, (a, b)) in d_pair.iter_mut().zip(factors) {
                let a = Operand::column_major(a, width);
                let b = Operand::column_major(b, dim);
                let sum = Reals::from(&mut sum[seen.clone()]);
                multiply(a, b, Some(sum), sum, Threads::Caller);
            }
            let d_queries = Operand::row_major(&d_scores, width).times(Operand::column_major(&self.keys[seen], dim));
            self.queries.scatter(&d_queries, d_qkv, tokens);
        }
        [0, 1].map(|i| {
            let (before, own) = d_pair[i].split_at(self.branch.position() * dim);
            self.pair[i].scatter(own, d_kv, self.branch.tokens.clone());
            before.to_vec()
        })
    }

    fn weights(&self, tokens: &Range<usize>) -> QueryBlock {
        let (dim, rule) = (self.of.shape.dim, self.of.rule);
        let (mut scale, window) = (rule.scale, rule.window.unwrap_or(usize::MAX));
        let oldest = |position: usize| (position + 1).saturating_sub(window);
        let position = self.branch.position() + tokens.start - self.branch.tokens.start;
        let (first, end) = (oldest(position), position + tokens.len());
        let queries = self.queries.gather(self.qkv, tokens.clone());
        let seen = first * dim..end * dim;
        let mut scores = Operand::row_major(&queries, dim).times(Operand::row_major(&self.keys[seen.clone()], dim));
        let mut d_caps = vec![];
        if let Some(cap) = rule.cap {
            scores.iter_mut().for_each(|x| *x = (*x * scale / cap).tanh());
            d_caps = scores.iter().map(|x| 1.0 - x * x).collect();
            scale = cap;
        }
        let mut lse = vec![];
        for (r, row) in scores.chunks_exact_mut(end - first).enumerate() {
            let own = position + r / self.of.shape.group_size();
            let (from, to) = (oldest(own) - first, own + 1 - first);
            row[..from].fill(0.0);
            lse.push(softmax(&mut row[from..to], scale));
            row[to..].fill(0.0);
        }
        QueryBlock { queries, seen, probabilities: scores, lse, d_caps }
    }
}

dispatch! {
    /// Softmax of `x · scale` in place; returns its log-sum-exp.
    fn softmax(x: &mut [f32], scale: f32) -> f32 = softmax_body
}

#[inline(always)]
fn softmax_body<const FMA: bool>(x: &mut [f32], scale: f32) -> f32 {
    let top = largest(x);
    for x in x.iter_mut() {
        *x = exp::<FMA>((*x - top) * scale);
    }
    let share = 1.0 / sum_of(x, x, |x, _| x);
    x.iter_mut().for_each(|x| *x *= share);
    top * scale - share.ln()
}
