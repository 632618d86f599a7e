//! Attention by varlen FlashAttention: every branch is a sequence of queries, whose keys are its prefix and then its own.
//!
//! Each branch gets a copy of its shared prefix's keys. Branches run in chunks with a bounded number of keys, so that many
//! short responses to a long prompt take no more memory than their tokens suggest.

use std::ops::Range;

use rlhf_checkpoint::layers::AttentionConfig;
use rlhf_kernels::flash::{self, Sequences};
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Kind, Tensor};

use crate::model::ops::expect_kernel;

/// The FlashAttention calls of one packed batch.
#[derive(Debug)]
pub(super) struct FlashAttention {
    chunks: Vec<FlashChunk>,
    shape: AttentionConfig,
}

/// Consecutive branches that are one call.
#[derive(Debug)]
struct FlashChunk {
    sequences: Sequences,
    /// Packed rows of the queries.
    queries: Range<i64>,
    /// Packed rows of the keys of all sequences.
    keys: Tensor,
}

impl FlashAttention {
    /// Plans the calls. In packed order the queries already lie sequence after sequence.
    pub fn new(shape: AttentionConfig, branches: &[Branch], device: Device) -> FlashAttention {
        let keys_of = |branch: &Branch| branch.position() + branch.tokens.len();
        // A quarter more than the tokens: short prompts then need no second chunk.
        let most = branches.last().map_or(0, |branch| branch.tokens.end) * 5 / 4;
        let mut held = branches.first().map_or(0, keys_of);
        let runs = branches.chunk_by(|_, next| {
            let fits = held + keys_of(next) <= most;
            held = keys_of(next) + if fits { held } else { 0 };
            fits
        });
        let chunk = |run: &[Branch]| {
            let lengths = |branch: &Branch| (branch.tokens.len() as i64, keys_of(branch) as i64);
            let lengths: Vec<_> = run.iter().map(lengths).collect();
            let keys: Vec<i64> = run
                .iter()
                .flat_map(Branch::seen)
                .map(|row| row as i64)
                .collect();
            FlashChunk {
                sequences: Sequences::new(&lengths, shape.scale, shape.window, device),
                queries: run[0].tokens.start as i64..run[run.len() - 1].tokens.end as i64,
                keys: Tensor::from_slice(&keys).to_device(device),
            }
        };
        FlashAttention {
            chunks: runs.map(chunk).collect(),
            shape,
        }
    }

    /// The output, `[tokens, heads · dim]`. Fills `saved` for the backward pass.
    pub fn forward(&self, qkv: &Tensor, saved: &mut Vec<flash::Saved>) -> Tensor {
        saved.extend(self.chunks.iter().map(|chunk| {
            let [q, k, v] = self.parts(chunk, qkv);
            expect_kernel(chunk.sequences.forward(&q, &k, &v))
        }));
        let out = match &saved[..] {
            [only] => only.out.shallow_clone(),
            all => Tensor::cat(&all.iter().map(|saved| &saved.out).collect::<Vec<_>>(), 0),
        };
        // Views, so that the output is held once.
        for (chunk, saved) in self.chunks.iter().zip(saved) {
            saved.out = chunk.rows(&out);
        }
        out.reshape([qkv.size()[0], -1])
    }

    /// The gradient of `qkv`, given those of the output and of the log-sum-exp.
    pub fn backward(
        &self,
        qkv: &Tensor,
        saved: &[flash::Saved],
        d_out: &Tensor,
        d_lse: Option<&Tensor>,
    ) -> Tensor {
        let (queries, pair) = (self.shape.queries() as i64, 2 * self.shape.keys() as i64);
        let d_qkv = Tensor::empty_like(qkv);
        // Hundreds of branches may add to one row, too many for bf16.
        let mut d_kv = Tensor::zeros([qkv.size()[0], pair], (Kind::Float, qkv.device()));
        for (chunk, saved) in self.chunks.iter().zip(saved) {
            let [q, k, v] = self.parts(chunk, qkv);
            let d_out = chunk.rows(d_out).reshape(q.size().as_slice());
            let d_lse = d_lse.map(|d_lse| chunk.rows(d_lse));
            let [d_q, d_k, d_v] =
                chunk
                    .sequences
                    .backward(&d_out, d_lse.as_ref(), [&q, &k, &v], saved);
            chunk
                .rows(&d_qkv)
                .narrow(1, 0, queries)
                .copy_(&d_q.flatten(1, 2));
            let both = Tensor::cat(&[d_k.flatten(1, 2), d_v.flatten(1, 2)], 1);
            let _ = d_kv.index_add_(0, &chunk.keys, &both.to_kind(Kind::Float));
        }
        d_qkv.narrow(1, queries, pair).copy_(&d_kv);
        d_qkv
    }

    /// Queries, keys and values of a chunk, `[rows, heads, dim]`.
    fn parts(&self, chunk: &FlashChunk, qkv: &Tensor) -> [Tensor; 3] {
        let (queries, keys) = (self.shape.queries() as i64, self.shape.keys() as i64);
        let gathered = |first| qkv.narrow(1, first, keys).index_select(0, &chunk.keys);
        let q = chunk.rows(qkv).narrow(1, 0, queries).contiguous();
        [q, gathered(queries), gathered(queries + keys)]
            .map(|part| part.unflatten(1, [-1, self.shape.dim as i64]))
    }
}

/// The log-sum-exp of a forward pass, f32 `[tokens, heads]`.
pub(super) fn lse(saved: &[flash::Saved]) -> Tensor {
    Tensor::cat(&saved.iter().map(flash::Saved::lse).collect::<Vec<_>>(), 0)
}

impl FlashChunk {
    /// The rows of its queries in a packed tensor.
    fn rows(&self, packed: &Tensor) -> Tensor {
        packed.narrow(0, self.queries.start, self.queries.end - self.queries.start)
    }
}
