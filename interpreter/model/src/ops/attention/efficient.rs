//! Attention over a prefix tree by libtorch's memory-efficient kernels, where a GPU has no FlashAttention for the dtype or head size.
//!
//! A *branch* is a range of packed tokens, such as a response, that attends causally to itself and to a prefix of
//! earlier tokens, such as its prompt. The kernels cannot share a prefix, so each branch gets a copy of its prefix's
//! keys. To bound the memory of these copies and of the kernels' padding, the branches are divided over several kernel
//! calls.
//!
//! Under context parallelism, the argument `gathered` holds the keys and values of all ranks; otherwise they are read
//! from `qkv`.

use std::ops::Range;

use rlhf_checkpoint::layers::AttentionConfig;
use rlhf_kernels::flash::efficient::{Saved, Sequences};
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Kind, Tensor};

use super::flash::rows;
use super::{first_query, keys_and_values};
use crate::ops::expect_kernel;
use crate::ops::function::concatenated;

/// A call has at most this many times as many keys as the pass, copies included.
const MAX_KEY_RATIO: f64 = 1.5;
/// A call has at most this many times as many queries as the pass, when each sequence is padded to the longest.
const MAX_PADDING_RATIO: usize = 4;

/// The calls of one packed batch. Together they have every query once, in packed order.
#[derive(Debug)]
pub(super) struct EfficientAttention {
    calls: Vec<EfficientCall>,
    shape: AttentionConfig,
}

#[derive(Debug)]
struct EfficientCall {
    sequences: Sequences,
    /// Rows of the queries in `qkv`.
    queries: Range<i64>,
    /// Packed rows of the keys of all its sequences.
    keys: Tensor,
}

impl EfficientAttention {
    /// Plans the calls over `keys` rows of keys.
    pub fn new(shape: AttentionConfig, branches: &[Branch], keys: usize, device: Device) -> Self {
        let first = first_query(branches);
        let tokens: usize = branches.iter().map(|branch| branch.tokens.len()).sum();

        let mut calls = vec![];
        let mut rest = branches;
        while !rest.is_empty() {
            let mut lengths = vec![];
            let mut key_rows = vec![];
            let mut longest = 0;
            for branch in rest {
                let visible_keys = branch.position() + branch.tokens.len();
                longest = branch.tokens.len().max(longest);
                let too_many_keys = (key_rows.len() + visible_keys) as f64 > MAX_KEY_RATIO * keys as f64;
                let too_much_padding = (lengths.len() + 1) * longest > MAX_PADDING_RATIO * tokens;
                if too_many_keys || too_much_padding {
                    break;
                }
                lengths.push((branch.tokens.len() as i64, visible_keys as i64));
                key_rows.extend(branch.seen().map(|row| row as i64));
            }

            calls.push(EfficientCall {
                sequences: Sequences::new(&lengths, shape.scale, device),
                queries: rest[0].tokens.start as i64 - first..rest[lengths.len() - 1].tokens.end as i64 - first,
                keys: Tensor::from_slice(&key_rows).to_device(device),
            });
            rest = &rest[lengths.len()..];
        }
        EfficientAttention { calls, shape }
    }

    /// The output, `[tokens, heads · dim]`, for at least one token. Fills `saved` with the results of the calls.
    pub fn forward(&self, qkv: &Tensor, gathered: Option<&Tensor>, saved: &mut Vec<Saved>) -> Tensor {
        saved.extend(
            self.calls.iter().map(|call| expect_kernel(call.sequences.forward(&self.parts(call, qkv, gathered)))),
        );
        concatenated(saved.iter().map(Saved::out).collect()).flatten(1, 2).to_kind(qkv.kind())
    }

    /// The log-sum-exp of the scores, `[tokens, heads]`.
    pub fn lse(&self, saved: &[Saved]) -> Tensor {
        concatenated(self.calls.iter().zip(saved).map(|(call, saved)| call.sequences.lse(saved)).collect())
    }

    /// The gradients of `qkv` and of the gathered keys and values, given those of the output and of the log-sum-exp.
    pub fn backward(
        &self,
        qkv: &Tensor,
        gathered: Option<&Tensor>,
        saved: &[Saved],
        d_out: &Tensor,
        d_lse: Option<&Tensor>,
    ) -> (Tensor, Option<Tensor>) {
        let zeros = |like: &Tensor| Tensor::zeros(like.size(), (Kind::Float, like.device()));
        let d_qkv = zeros(qkv);
        let d_gathered = gathered.map(zeros);
        let d_kv = self.by_kv_head(&d_qkv, d_gathered.as_ref());

        for (call, saved) in self.calls.iter().zip(saved) {
            let parts = self.parts(call, qkv, gathered);
            let d_out = rows(d_out, &call.queries).reshape_as(&parts[0]);
            let d_lse = d_lse.map(|d_lse| rows(d_lse, &call.queries));
            let [d_q, d_k, d_v] = call.sequences.backward(&d_out, d_lse.as_ref(), &parts, saved);

            self.queries(call, &d_qkv).copy_(&d_q);
            for (mut sum, by_head) in d_kv.unbind(1).into_iter().zip([d_k, d_v]) {
                let by_group = by_head.unflatten(1, [self.shape.kv_heads as i64, -1]);
                let _ = sum.index_add_(0, &call.keys, &by_group.sum_dim_intlist(2, true, Kind::Float));
            }
        }
        (d_qkv.to_kind(qkv.kind()), d_gathered)
    }

    /// Queries, keys and values of a call, each `[rows, heads, dim]`.
    fn parts(&self, call: &EfficientCall, qkv: &Tensor, gathered: Option<&Tensor>) -> [Tensor; 3] {
        let group = (self.shape.heads / self.shape.kv_heads) as i64;
        let kv = self
            .by_kv_head(qkv, gathered)
            .expand([-1, -1, -1, group, -1], false)
            .index_select(0, &call.keys)
            .flatten(2, 3);
        [self.queries(call, qkv), kv.select(1, 0), kv.select(1, 1)]
    }

    fn queries(&self, call: &EfficientCall, qkv: &Tensor) -> Tensor {
        rows(qkv, &call.queries).narrow(1, 0, self.shape.queries() as i64).unflatten(1, [-1, self.shape.dim as i64])
    }

    /// A view of the keys and values, `[rows, 2, kv_heads, 1, dim]`.
    fn by_kv_head(&self, qkv: &Tensor, gathered: Option<&Tensor>) -> Tensor {
        keys_and_values(&self.shape, qkv, gathered).unflatten(1, [2, -1, 1, self.shape.dim as i64])
    }
}
