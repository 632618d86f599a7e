//! Tree attention by FlashAttention: every branch is a sequence of queries, whose keys are those before it, then its own.
//!
//! Each branch gets a copy of the keys that it shares with others. So that many short responses to a long prompt take no more
//! memory than their tokens suggest, branches are computed in chunks with a bounded number of keys.

use std::ops::Range;

use rlhf_kernels::flash::{self, Sequences};
use rlhf_kernels::tree_attention::Branch;
use tch::{Device, Kind, Tensor};

use crate::model::config::Config;
use crate::model::ops::expect_kernel;

/// The attention of one packed batch on a GPU.
#[derive(Debug)]
pub(crate) struct Flash {
    chunks: Vec<Chunk>,
    heads: i64,
    kv_heads: i64,
    width: i64,
}

/// Consecutive branches that are one call of FlashAttention.
#[derive(Debug)]
struct Chunk {
    sequences: Sequences,
    /// Packed rows of the queries.
    queries: Range<i64>,
    /// Packed rows of the keys of all sequences.
    keys: Tensor,
}

impl Flash {
    /// Plans the attention of these branches in layers with this window. In the packed order queries already lie sequence
    /// after sequence.
    pub(crate) fn new(
        config: &Config,
        window: Option<usize>,
        branches: &[Branch],
        device: Device,
    ) -> Flash {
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
            let lengths: Vec<_> = run
                .iter()
                .map(|branch| (branch.tokens.len() as i64, keys_of(branch) as i64))
                .collect();
            let keys: Vec<i64> = run
                .iter()
                .flat_map(Branch::seen)
                .map(|row| row as i64)
                .collect();
            Chunk {
                sequences: Sequences::new(&lengths, config.query_scale, window, device),
                queries: run[0].tokens.start as i64..run[run.len() - 1].tokens.end as i64,
                keys: Tensor::from_slice(&keys).to_device(device),
            }
        };
        Flash {
            chunks: runs.map(chunk).collect(),
            heads: config.heads as i64,
            kv_heads: config.kv_heads as i64,
            width: config.head_dim as i64,
        }
    }

    /// See [`crate::model::ops::attention::Attention::forward_kept`].
    pub(crate) fn forward(&self, qkv: &Tensor) -> (Tensor, Vec<flash::Saved>) {
        let forward = |chunk: &Chunk| {
            let [q, k, v] = self.parts(chunk, qkv);
            expect_kernel(chunk.sequences.forward(&q, &k, &v))
        };
        let mut kept: Vec<flash::Saved> = self.chunks.iter().map(forward).collect();
        let out = match &kept[..] {
            [only] => only.out.shallow_clone(),
            all => Tensor::cat(&all.iter().map(|kept| &kept.out).collect::<Vec<_>>(), 0),
        };
        // Views, so that the output is held once.
        for (chunk, kept) in self.chunks.iter().zip(&mut kept) {
            kept.out = chunk.rows(&out);
        }
        (out.reshape([qkv.size()[0], -1]), kept)
    }

    /// Gradient with respect to `qkv`, given that of the output.
    pub(crate) fn backward(&self, qkv: &Tensor, kept: &[flash::Saved], grad: &Tensor) -> Tensor {
        let (queries, pair) = (self.heads * self.width, 2 * self.kv_heads * self.width);
        let d_qkv = Tensor::empty_like(qkv);
        // Hundreds of branches may add to one row, which bf16 would not sum.
        let mut d_kv = Tensor::zeros([qkv.size()[0], pair], (Kind::Float, qkv.device()));
        for (chunk, kept) in self.chunks.iter().zip(kept) {
            let [q, k, v] = self.parts(chunk, qkv);
            let grad = chunk.rows(grad).reshape(q.size().as_slice());
            let [d_q, d_k, d_v] = chunk.sequences.backward(&grad, [&q, &k, &v], kept);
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

    /// Queries, keys and values of a chunk, `[rows, heads, width]`.
    fn parts(&self, chunk: &Chunk, qkv: &Tensor) -> [Tensor; 3] {
        let queries = self.heads * self.width;
        let own = self.kv_heads * self.width;
        let headed = |t: Tensor, heads| t.view([-1, heads, self.width]);
        let q = chunk.rows(qkv).narrow(1, 0, queries).contiguous();
        let keyed = |part| {
            headed(
                qkv.narrow(1, queries + part * own, own)
                    .index_select(0, &chunk.keys),
                self.kv_heads,
            )
        };
        [headed(q, self.heads), keyed(0), keyed(1)]
    }
}

impl Chunk {
    /// The rows of its queries in a packed tensor.
    fn rows(&self, packed: &Tensor) -> Tensor {
        packed.narrow(0, self.queries.start, self.queries.end - self.queries.start)
    }
}
