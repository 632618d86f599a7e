//! FlashAttention-2 (Dao, 2023) for one branch at one KV head: blocks of queries meet blocks of keys, so scores never leave the
//! cache, and the backward pass recomputes them.
//!
//! The query heads that share the KV head (GQA) are consecutive *queries*: query `token · group size + head`. Blocks of keys start
//! at fixed positions of the sequence, so a token's output does not depend on how its sequence is divided into branches.

use std::ops::Range;

use super::padded_matrix::PaddedMatrix;
use super::softmax::{self, OnlineSoftmax};
use super::{AttentionInputs, Branch, Columns, TreeAttention};
use crate::attention::{AttentionShape, ScoreConfig};
use crate::math::sum_of;
use crate::parallel::SharedSlice;
use crate::product::blocked::ranges;
use crate::product::pack::Operand;
use crate::product::small::{COLUMN_MULTIPLE, ROW_MULTIPLE, Store, multiply};

/// Queries per block. They are the rows of some products and the columns of others, so this is a multiple of both paddings.
pub(super) const QUERIES: usize = 96;
/// Keys per block.
const KEYS: usize = 16 * ROW_MULTIPLE;

/// The results of the forward pass, with their gradients.
pub(super) struct OutputWithGradients<'a> {
    pub out: &'a [f32],
    pub lse: &'a [f32],
    pub d_out: &'a [f32],
    pub d_lse: Option<&'a [f32]>,
}

/// A branch at one KV head.
pub(super) struct WorkItem<'a> {
    rule: ScoreConfig,
    branch: &'a Branch,
    qkv: &'a [f32],
    queries: Columns,
    out: Columns,
    lse: Columns,
    /// Columns of its keys and of its values.
    kv_columns: [Columns; 2],
    /// Keys and values of all tokens that it attends to, `[positions, dim]`.
    keys: PaddedMatrix,
    values: PaddedMatrix,
}

/// Up to [`QUERIES`] consecutive queries, padded with zeros.
struct QueryBlock {
    range: Range<usize>,
    /// The position of each query in the sequence, ascending.
    positions: Vec<usize>,
    /// The number of queries with their padding as rows of a product, and as its columns.
    rows: usize,
    columns: usize,
    /// The queries times the softmax scale, `[columns, dim]`.
    scaled: PaddedMatrix,
    transposed: PaddedMatrix,
}

impl<'a> WorkItem<'a> {
    pub fn new(attention: &'a TreeAttention, i: usize, inputs: AttentionInputs<'a>) -> WorkItem<'a> {
        let AttentionShape { heads, kv_heads, dim, .. } = attention.shape;
        let group_size = attention.shape.group_size();
        let branch = &attention.parts[i / kv_heads];
        let head = i % kv_heads;

        let kv = inputs.gathered.unwrap_or(inputs.qkv);
        let kv_columns = [head, kv_heads + head].map(|head| attention.kv_columns(head, inputs));
        let positions = (branch.position() + branch.tokens.len()).next_multiple_of(ROW_MULTIPLE);
        let [keys, values] = kv_columns.map(|columns| PaddedMatrix::gather(kv, columns, branch.seen(), positions));

        let group_columns = |dim: usize, pitch| Columns {
            first_row: attention.first,
            first: head * group_size * dim,
            heads: group_size,
            dim,
            pitch,
        };
        WorkItem {
            rule: attention.rule,
            branch,
            qkv: inputs.qkv,
            queries: group_columns(dim, attention.qkv_width()),
            out: group_columns(dim, attention.out_width()),
            lse: group_columns(1, heads),
            kv_columns,
            keys,
            values,
        }
    }

    pub fn forward(&self, out: SharedSlice<f32>, lse: SharedSlice<f32>) {
        let padded_dim = self.keys.width;
        let mut scores = PaddedMatrix::zeros(KEYS, QUERIES);

        for block in self.query_blocks() {
            let mut softmax = OnlineSoftmax::new(block.columns);
            let mut sums = PaddedMatrix::zeros(block.rows, padded_dim);
            for keys in self.key_blocks(&block) {
                let scores = &mut scores[..keys.len() * block.columns];
                self.score(&block, &keys, scores);
                softmax.add(scores);

                for (sums, correction) in sums.chunks_exact_mut(padded_dim).zip(&softmax.corrections) {
                    if *correction != 1.0 {
                        sums.iter_mut().for_each(|sum| *sum *= correction);
                    }
                }
                multiply(Operand::column_major(scores, block.columns), self.values.rows(&keys), Store::Add, &mut sums);
            }

            for (row, query) in block.range.enumerate() {
                let denominator = softmax.sums[row];
                sums.row_mut(row).iter_mut().for_each(|sum| *sum /= denominator);
                // SAFETY: no two work items have the same tokens and heads.
                unsafe {
                    self.out.write(out, query, sums.row(row));
                    self.lse.write(lse, query, &[softmax.maxima[row] + denominator.ln()]);
                }
            }
        }
    }

    /// Writes the gradients of the branch's own tokens, and returns its terms of the prefix's key and value gradients.
    pub fn backward(&self, gradients: &OutputWithGradients, [d_qkv, d_kv]: [SharedSlice<f32>; 2]) -> [Vec<f32>; 2] {
        let padded_dim = self.keys.width;
        let mut d_keys = PaddedMatrix::zeros(self.keys.len() / padded_dim, padded_dim);
        let mut d_values = PaddedMatrix::zeros(self.keys.len() / padded_dim, padded_dim);
        let mut scores = PaddedMatrix::zeros(KEYS, QUERIES);
        let mut d_scores = PaddedMatrix::zeros(KEYS, QUERIES);

        for block in self.query_blocks() {
            let d_out = PaddedMatrix::gather(gradients.d_out, self.out, block.range.clone(), block.columns);
            let d_out_transposed = d_out.transposed();
            let (lse, means) = self.softmax_statistics(&block, gradients);
            let mut d_queries = PaddedMatrix::zeros(block.rows, padded_dim);

            for keys in self.key_blocks(&block) {
                let scores = &mut scores[..keys.len() * block.columns];
                let d_scores = &mut d_scores[..scores.len()];
                self.score(&block, &keys, scores);
                let d_caps = self.cap_derivatives(scores);

                // dP = V dOᵀ, then back through the softmax and the soft cap.
                multiply(
                    Operand::row_major(self.values.rows(&keys), padded_dim),
                    &d_out_transposed,
                    Store::Overwrite,
                    d_scores,
                );
                softmax::backward(scores, d_scores, &lse, &means);
                d_scores.iter_mut().zip(d_caps).for_each(|(d_score, d_cap)| *d_score *= d_cap);

                // dV += P dO, dK += dS Q and dQ += dSᵀ K.
                let columns = block.columns;
                multiply(Operand::row_major(scores, columns), &d_out, Store::Add, d_values.rows_mut(&keys));
                multiply(Operand::row_major(d_scores, columns), &block.scaled, Store::Add, d_keys.rows_mut(&keys));
                multiply(Operand::column_major(d_scores, columns), self.keys.rows(&keys), Store::Add, &mut d_queries);
            }

            d_queries.iter_mut().for_each(|d_query| *d_query *= self.rule.scale);
            for (row, query) in block.range.enumerate() {
                // SAFETY: no two work items have the same tokens and heads.
                unsafe {
                    self.queries.write(d_qkv, query, d_queries.row(row));
                }
            }
        }

        let prefix = self.branch.position();
        [(d_keys, self.kv_columns[0]), (d_values, self.kv_columns[1])].map(|(sums, columns)| {
            for (position, token) in (prefix..).zip(self.branch.tokens.clone()) {
                // SAFETY: no two work items have the same tokens and heads.
                unsafe {
                    columns.write(d_kv, token, sums.row(position));
                }
            }
            Vec::from_iter((0..prefix).map(|position| &sums.row(position)[..columns.dim])).concat()
        })
    }

    fn query_blocks(&self) -> impl Iterator<Item = QueryBlock> {
        let group_size = self.queries.heads;
        let tokens = &self.branch.tokens;
        let prefix = self.branch.position();

        ranges(tokens.start * group_size..tokens.end * group_size, QUERIES).map(move |range| {
            let rows = range.len().next_multiple_of(ROW_MULTIPLE);
            let columns = rows.next_multiple_of(COLUMN_MULTIPLE);
            let positions = range.clone().map(|query| prefix + query / group_size - tokens.start).collect();

            let mut scaled = PaddedMatrix::gather(self.qkv, self.queries, range.clone(), columns);
            scaled.iter_mut().for_each(|x| *x *= self.rule.scale);
            QueryBlock { range, positions, rows, columns, transposed: scaled.transposed(), scaled }
        })
    }

    /// The padded blocks of the positions that any of the queries attends to.
    fn key_blocks(&self, block: &QueryBlock) -> impl Iterator<Item = Range<usize>> + use<> {
        let oldest = self.rule.window.map_or(0, |window| (block.positions[0] + 1).saturating_sub(window));
        let end = block.positions[block.positions.len() - 1] + 1;
        ranges(oldest / KEYS * KEYS..end.next_multiple_of(ROW_MULTIPLE), KEYS)
    }

    /// Computes the soft-capped scores `[keys, queries]`, with −∞ where a query does not attend to a key.
    fn score(&self, block: &QueryBlock, keys: &Range<usize>, scores: &mut [f32]) {
        multiply(
            Operand::row_major(self.keys.rows(keys), self.keys.width),
            &block.transposed,
            Store::Overwrite,
            scores,
        );
        if let Some(cap) = self.rule.cap {
            scores.iter_mut().for_each(|score| *score = cap * (*score / cap).tanh());
        }

        let queries_before = |end: usize| block.positions.partition_point(|position| *position < end);
        for (key, scores) in keys.clone().zip(scores.chunks_exact_mut(block.columns)) {
            if key > block.positions[0] {
                scores[..queries_before(key)].fill(f32::NEG_INFINITY);
            }
            if let Some(window) = self.rule.window {
                scores[queries_before(key.saturating_add(window))..].fill(f32::NEG_INFINITY);
            }
        }
    }

    /// The derivative of the soft cap at each capped score, and 0 at a masked one. Empty without a cap.
    fn cap_derivatives(&self, scores: &[f32]) -> Vec<f32> {
        let Some(cap) = self.rule.cap else { return vec![] };
        scores.iter().map(|score| (1.0 - (score / cap).powi(2)).max(0.0)).collect()
    }

    /// For each query, its log-sum-exp, and the mean of dP under P less the gradient of the log-sum-exp. That mean is dO · O.
    fn softmax_statistics(&self, block: &QueryBlock, gradients: &OutputWithGradients) -> (Vec<f32>, Vec<f32>) {
        let mut lse = vec![0.0; block.columns];
        let mut means = vec![0.0; block.columns];
        for (row, query) in block.range.clone().enumerate() {
            let at = self.lse.at(query);
            let mean = sum_of(self.out.read(gradients.d_out, query), self.out.read(gradients.out, query), |d, o| d * o);
            means[row] = mean - gradients.d_lse.map_or(0.0, |d_lse| d_lse[at]);
            lse[row] = gradients.lse[at];
        }
        (lse, means)
    }
}
