//! Tree attention on the CPU, forward and backward: causal attention over packed sequences that share prefixes.
//!
//! A work item is one branch at one KV head. It takes a few queries at a time, so scores never leave the cache, and the
//! backward pass recomputes them, as in FlashAttention.
//!
//! A *branch* is a run of packed tokens of one sequence, such as a response, and its *prefix* is the earlier tokens
//! that it attends to, such as the prompt. Branches share prefixes, so the backward pass adds up the prefixes'
//! gradients in a second phase.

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

/// The elements of the inputs, in f32.
#[derive(Clone, Copy)]
struct AttentionInputs<'a> {
    qkv: &'a [f32],
    /// The gathered keys and values, under context parallelism.
    gathered: Option<&'a [f32]>,
}

impl TreeAttention {
    /// Each branch must start at the row where the previous one ends. The first starts at row 0, except under context
    /// parallelism: rows then count within the gathered keys and values, and this rank's may start anywhere.
    pub fn new(shape: AttentionShape, rule: ScoreConfig, branches: &[Branch]) -> TreeAttention {
        let first = branches.first().map_or(0, |branch| branch.tokens.start);
        let end = branches.iter().fold(first, |end, branch| {
            assert_eq!(branch.tokens.start, end, "a branch does not start where the previous one ends");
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
        let qkv_f32 = AsF32::of(qkv);
        let gathered_f32 = gathered.map(AsF32::of);
        let inputs = AttentionInputs { qkv: &qkv_f32, gathered: gathered_f32.as_deref() };

        let [out_shape, lse_shape] =
            [self.out_width(), self.shape.heads].map(|width| [self.tokens as i64, width as i64]);
        let mut lse = Tensor::empty(lse_shape, tch::kind::FLOAT_CPU);
        let out = written(&out_shape, qkv.kind(), |out| {
            let out = SharedSlice::new(out);
            let lse = SharedSlice::new(slice_mut(&mut lse));
            for_each(self.items(), |i| WorkItem::new(self, i, inputs).forward(out, lse));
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
        let qkv_f32 = AsF32::of(qkv);
        let gathered_f32 = gathered.map(AsF32::of);
        let inputs = AttentionInputs { qkv: &qkv_f32, gathered: gathered_f32.as_deref() };
        let d_out: &[f32] = &AsF32::of(d_out);
        let AttentionShape { kv_heads, dim, .. } = self.shape;

        let mut d_gathered = gathered.map(|kv| Tensor::zeros(kv.size(), tch::kind::FLOAT_CPU));
        let d_qkv = written(&qkv.size(), qkv.kind(), |d_qkv| {
            // The gradients of gathered keys and values go to `d_gathered`, so nothing else writes their columns here.
            if gathered.is_some() {
                d_qkv.fill(0.0);
            }
            let d_qkv = SharedSlice::new(d_qkv);
            let d_kv = d_gathered.as_mut();
            let d_kv = d_kv.map_or(d_qkv, |d_kv| SharedSlice::new(slice_mut(d_kv)));

            let d_prefix = vec![OnceLock::new(); self.items()];
            for_each(self.items(), |i| {
                let item = WorkItem::new(self, i, inputs);
                d_prefix[i].get_or_init(|| item.backward(d_out, d_lse, [d_qkv, d_kv]));
            });

            // Prefix gradients are summed in branch order, whichever thread computed them.
            for_each(2 * kv_heads, |i| {
                let d_prefix = d_prefix.iter().skip(i % kv_heads).step_by(kv_heads).filter_map(OnceLock::get);
                let columns = self.kv_columns(i, inputs);
                for (branch, d_prefix) in self.branches.iter().zip(d_prefix) {
                    for (token, term) in branch.seen().zip(d_prefix[i / kv_heads].chunks_exact(dim)) {
                        // SAFETY: the columns of one head's keys, or of its values, are one item's alone.
                        let sums = unsafe { d_kv.slice(columns.at(token), dim) };
                        sums.iter_mut().zip(term).for_each(|(sum, term)| *sum += term);
                    }
                }
            });
        });
        (d_qkv, d_gathered)
    }

    /// The columns of one head's keys or values. `head` counts the key heads first, so `kv_heads + h` selects the
    /// values of head `h`.
    fn kv_columns(&self, head: usize, inputs: AttentionInputs) -> Columns {
        let query_columns = if inputs.gathered.is_some() { 0 } else { self.out_width() };
        Columns {
            first_row: 0,
            first: query_columns + head * self.shape.dim,
            count: self.shape.dim,
            pitch: query_columns + 2 * self.shape.kv_heads * self.shape.dim,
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
    fn scatter(self, rows: &[f32], matrix: SharedSlice<f32>, tokens: Range<usize>) {
        for (token, rows) in tokens.zip(rows.chunks_exact(self.count)) {
            // SAFETY: no two work items have the same tokens and heads.
            unsafe { matrix.slice(self.at(token), self.count) }.copy_from_slice(rows);
        }
    }
}

/// A branch at one KV head. The query heads that share it (GQA) are further rows of its GEMMs.
struct WorkItem<'a> {
    attention: &'a TreeAttention,
    branch: &'a Branch,
    qkv: &'a [f32],
    queries: Columns,
    out: Columns,
    lse: Columns,
    /// Columns of its keys and of its values.
    kv_columns: [Columns; 2],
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
    fn new(attention: &'a TreeAttention, i: usize, inputs: AttentionInputs<'a>) -> WorkItem<'a> {
        let qkv = inputs.qkv;
        let kv = inputs.gathered.unwrap_or(qkv);
        let AttentionShape { kv_heads, dim, .. } = attention.shape;
        let branch = &attention.branches[i / kv_heads];
        let head = i % kv_heads;
        let count = attention.shape.group_size() * dim;
        let pitch = attention.qkv_width();

        let queries = Columns { first_row: attention.first, first: head * count, count, pitch };
        let kv_columns = [head, kv_heads + head].map(|head| attention.kv_columns(head, inputs));
        let [keys, values] = kv_columns.map(|columns| columns.gather(kv, branch.seen()));

        WorkItem {
            attention,
            branch,
            qkv,
            queries,
            out: Columns { pitch: attention.out_width(), ..queries },
            lse: Columns {
                first_row: attention.first,
                first: head * attention.shape.group_size(),
                count: attention.shape.group_size(),
                pitch: attention.shape.heads,
            },
            kv_columns,
            keys,
            values,
        }
    }

    fn forward(&self, out: SharedSlice<f32>, all_lse: SharedSlice<f32>) {
        let dim = self.attention.shape.dim;
        for tokens in ranges(self.branch.tokens.clone(), QUERIES) {
            let block = self.query_block(&tokens);
            let attended = Operand::row_major(&block.probabilities, block.seen.len() / dim)
                .times(Operand::column_major(&self.values[block.seen], dim));
            self.lse.scatter(&block.lse, all_lse, tokens.clone());
            self.out.scatter(&attended, out, tokens);
        }
    }

    /// Writes the gradients of the branch's own tokens, and returns its terms of the prefix's key and value gradients.
    fn backward(&self, d_out: &[f32], d_lse: Option<&[f32]>, [d_qkv, d_kv]: [SharedSlice<f32>; 2]) -> [Vec<f32>; 2] {
        let dim = self.attention.shape.dim;
        let mut d_keys_values = [(); 2].map(|()| vec![0.0; self.keys.len()]);
        for tokens in ranges(self.branch.tokens.clone(), QUERIES) {
            let block = self.query_block(&tokens);
            let seen = block.seen;
            let probabilities = block.probabilities;
            let width = seen.len() / dim;
            let d_out = self.out.gather(d_out, tokens.clone());

            // dP = dO Vᵀ, then back through the softmax and the soft cap.
            let mut d_scores =
                Operand::row_major(&d_out, dim).times(Operand::row_major(&self.values[seen.clone()], dim));
            let d_lse = d_lse.map(|d_lse| self.lse.gather(d_lse, tokens.clone()));
            let rows = d_scores.chunks_exact_mut(width).zip(probabilities.chunks_exact(width));
            for (row, (d, p)) in rows.enumerate() {
                let mean = sum_of(d, p, |d, p| d * p) - d_lse.as_ref().map_or(0.0, |d_lse| d_lse[row]);
                d.iter_mut().zip(p).for_each(|(d, p)| *d = (*d - mean) * p * self.attention.rule.scale);
            }
            d_scores.iter_mut().zip(block.d_caps).for_each(|(d, d_cap)| *d *= d_cap);

            // dK += dSᵀ Q and dV += Pᵀ dO.
            let factors = [(&d_scores, &block.queries), (&probabilities, &d_out)];
            for (sum, (a, b)) in d_keys_values.iter_mut().zip(factors) {
                let a = Operand::column_major(a, width);
                let b = Operand::column_major(b, dim);
                let sum = Reals::from(&mut sum[seen.clone()]);
                multiply(a, b, Some(sum), sum, Threads::Caller);
            }

            let d_queries = Operand::row_major(&d_scores, width).times(Operand::column_major(&self.keys[seen], dim));
            self.queries.scatter(&d_queries, d_qkv, tokens);
        }

        [0, 1].map(|i| {
            let (d_prefix, d_branch) = d_keys_values[i].split_at(self.branch.position() * dim);
            self.kv_columns[i].scatter(d_branch, d_kv, self.branch.tokens.clone());
            d_prefix.to_vec()
        })
    }

    /// Computes the attention probabilities of some of the branch's tokens, with a row per token and query head.
    fn query_block(&self, tokens: &Range<usize>) -> QueryBlock {
        let dim = self.attention.shape.dim;
        let rule = self.attention.rule;
        let mut scale = rule.scale;
        let window = rule.window.unwrap_or(usize::MAX);
        let oldest = |position: usize| (position + 1).saturating_sub(window);
        let position = self.branch.position() + tokens.start - self.branch.tokens.start;
        let first = oldest(position);
        let end = position + tokens.len();

        let queries = self.queries.gather(self.qkv, tokens.clone());
        let seen = first * dim..end * dim;
        let mut scores = Operand::row_major(&queries, dim).times(Operand::row_major(&self.keys[seen.clone()], dim));
        let mut d_caps = vec![];
        if let Some(cap) = rule.cap {
            scores.iter_mut().for_each(|x| *x = (*x * scale / cap).tanh());
            d_caps = scores.iter().map(|x| 1.0 - x * x).collect();
            // The scores now hold only the tanh. The softmax applies the cap as its scale.
            scale = cap;
        }

        // Each row's softmax covers its window; the masked positions get a probability of 0.
        let mut lse = vec![];
        for (r, row) in scores.chunks_exact_mut(end - first).enumerate() {
            let query_position = position + r / self.attention.shape.group_size();
            let from = oldest(query_position) - first;
            let to = query_position + 1 - first;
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
    let inverse_sum = 1.0 / sum_of(x, x, |x, _| x);
    x.iter_mut().for_each(|x| *x *= inverse_sum);
    top * scale - inverse_sum.ln()
}
