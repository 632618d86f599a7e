//! Tree attention on the CPU, forward and backward: causal attention over packed sequences that share prefixes.
//!
//! This file divides the work among threads: a work item is one branch, or a part of a long one, at one KV head.
//!
//! A *branch* is a run of packed tokens of one sequence, such as a response, and its *prefix* is the earlier tokens
//! that it attends to, such as the prompt. Branches share prefixes, so the backward pass adds up the prefixes'
//! gradients in a second phase.

mod padded_matrix;
mod softmax;
#[cfg(test)]
mod tests;
mod work_item;

use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use tch::Tensor;

use crate::attention::{AttentionShape, ScoreConfig};
use crate::parallel::{SharedSlice, for_each};
use crate::product::blocked::ranges;
use crate::slices::{AsF32, slice_mut, written};
use work_item::{OutputWithGradients, QUERIES, WorkItem};

/// The most parts of a branch. In the backward pass each holds gradients for all keys and values that it attends to.
const MAX_PARTS: usize = 6;
/// The fewest tokens of a part, since each copies the keys and values that it attends to.
const MIN_PART_TOKENS: usize = 4 * QUERIES;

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

    /// Splits the branch into shorter ones, so that threads can share a long sequence.
    fn parts(&self) -> impl Iterator<Item = Branch> {
        let len = self.tokens.len().div_ceil(MAX_PARTS).next_multiple_of(QUERIES).max(MIN_PART_TOKENS);
        ranges(self.tokens.clone(), len).map(|tokens| {
            let mut before = self.before.clone();
            before.push(self.tokens.start..tokens.start);
            Branch { before, tokens }
        })
    }

    /// The number of scores per head, without a window.
    fn scores(&self) -> usize {
        self.tokens.len() * (self.position() + self.tokens.len() / 2)
    }
}

/// The attention of one packed batch.
#[derive(Debug)]
pub struct TreeAttention {
    shape: AttentionShape,
    rule: ScoreConfig,
    /// The parts of all branches, the largest first.
    parts: Vec<Branch>,
    /// The row of the first token among the keys.
    first: usize,
    tokens: usize,
}

/// The results of a forward pass, which the backward pass reads.
#[derive(Debug)]
pub struct AttentionOutput {
    /// `[tokens, heads · dim]`.
    pub out: Tensor,
    /// The log-sum-exp of each head's scores, f32 `[tokens, heads]`.
    pub lse: Tensor,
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

        let mut parts = Vec::from_iter(branches.iter().flat_map(Branch::parts));
        parts.sort_by_key(|part| std::cmp::Reverse(part.scores()));
        TreeAttention { shape, rule, parts, first, tokens: end - first }
    }

    /// Forward pass on `qkv`, `[tokens, (heads + 2 · kv_heads) · dim]` after RoPE.
    ///
    /// Under context parallelism `gathered`, `[rows, 2 · kv_heads · dim]`, replaces the keys and values of `qkv`.
    pub fn forward(&self, qkv: &Tensor, gathered: Option<&Tensor>) -> AttentionOutput {
        let qkv_f32 = AsF32::of(qkv);
        let gathered_f32 = gathered.map(AsF32::of);
        let inputs = AttentionInputs { qkv: &qkv_f32, gathered: gathered_f32.as_deref() };

        let [out_shape, lse_shape] =
            [self.out_width(), self.shape.heads].map(|width| [self.tokens as i64, width as i64]);
        let mut lse = Tensor::empty(lse_shape, tch::kind::FLOAT_CPU);
        let out = written(&out_shape, qkv.kind(), |out| {
            let out = SharedSlice::new(out);
            let lse = SharedSlice::new(slice_mut(&mut lse));
            self.for_each_item(|i| WorkItem::new(self, i, inputs).forward(out, lse));
        });
        AttentionOutput { out, lse }
    }

    /// Backward pass: the gradients of `qkv` and of `gathered`, the latter in f32, given those of the output and of the log-sum-exp.
    pub fn backward(
        &self,
        qkv: &Tensor,
        gathered: Option<&Tensor>,
        attended: &AttentionOutput,
        d_out: &Tensor,
        d_lse: Option<&Tensor>,
    ) -> (Tensor, Option<Tensor>) {
        let d_lse = d_lse.map(AsF32::of);
        let gradients = OutputWithGradients {
            out: &AsF32::of(&attended.out),
            lse: &AsF32::of(&attended.lse),
            d_out: &AsF32::of(d_out),
            d_lse: d_lse.as_deref(),
        };
        let qkv_f32 = AsF32::of(qkv);
        let gathered_f32 = gathered.map(AsF32::of);
        let inputs = AttentionInputs { qkv: &qkv_f32, gathered: gathered_f32.as_deref() };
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
            self.for_each_item(|i| {
                let item = WorkItem::new(self, i, inputs);
                d_prefix[i].get_or_init(|| item.backward(&gradients, [d_qkv, d_kv]));
            });

            // Prefix gradients are summed in a fixed order, whichever thread computed them.
            for_each(2 * kv_heads, |i| {
                let d_prefix = d_prefix.iter().skip(i % kv_heads).step_by(kv_heads).filter_map(OnceLock::get);
                let columns = self.kv_columns(i, inputs);
                for (branch, d_prefix) in self.parts.iter().zip(d_prefix) {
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
            heads: 1,
            dim: self.shape.dim,
            pitch: query_columns + 2 * self.shape.kv_heads * self.shape.dim,
        }
    }

    /// Runs the work items. Threads take them in order, so that the small ones at the end even out their loads.
    fn for_each_item(&self, work: impl Fn(usize) + Sync) {
        let next = AtomicUsize::new(0);
        for_each(self.items(), |_| work(next.fetch_add(1, Ordering::Relaxed)));
    }

    fn items(&self) -> usize {
        self.parts.len() * self.shape.kv_heads
    }

    fn out_width(&self) -> usize {
        self.shape.heads * self.shape.dim
    }

    fn qkv_width(&self) -> usize {
        self.out_width() + 2 * self.shape.kv_heads * self.shape.dim
    }
}

/// The columns of some consecutive heads in a row-major matrix with a row per token.
#[derive(Clone, Copy)]
struct Columns {
    /// The token of the matrix's first row.
    first_row: usize,
    first: usize,
    heads: usize,
    /// Elements per head.
    dim: usize,
    pitch: usize,
}

impl Columns {
    /// The index of the first element of vector `token · heads + head`.
    fn at(self, vector: usize) -> usize {
        (vector / self.heads - self.first_row) * self.pitch + self.first + vector % self.heads * self.dim
    }

    fn read(self, matrix: &[f32], vector: usize) -> &[f32] {
        &matrix[self.at(vector)..][..self.dim]
    }

    /// Writes a vector without its padding.
    ///
    /// # Safety
    /// No other thread accesses that vector meanwhile.
    unsafe fn write(self, matrix: SharedSlice<f32>, vector: usize, padded: &[f32]) {
        // SAFETY: the caller's promise.
        unsafe { matrix.slice(self.at(vector), self.dim) }.copy_from_slice(&padded[..self.dim]);
    }
}
