//! MLA over a KV cache of latents on a GPU: absorbed in decode steps, and expanded to heads in prefill.
//!
//! Multi-head latent attention (MLA) caches one latent of `rank` features and one RoPE key of `rope` features per
//! token. An up projection turns the latent into each head's `nope` key features, which have no RoPE, and its `value`
//! features. The *absorbed* form avoids that expansion: it multiplies the queries by the keys' up projection, attends
//! over the latents themselves, and applies the values' up projection to the result.

use rlhf_checkpoint::layers::{AttentionOp, LatentOp};
use tch::Tensor;

use crate::ops::linear::{Linear, LoraTerm, Weight};

/// An MLA op bound to its layer's parameters.
#[derive(Clone, Copy)]
pub(super) struct LatentAttention<'a> {
    attention: &'a AttentionOp,
    op: &'a LatentOp,
    up: Linear<'a>,
}

impl<'a> LatentAttention<'a> {
    pub fn new(attention: &'a AttentionOp, op: &'a LatentOp, params: &'a [Weight]) -> Self {
        LatentAttention { attention, op, up: Linear::new(&op.up, params) }
    }

    /// Builds the input of [`AttentionOp::cached`] from the block's activations `values`.
    ///
    /// The result is `[rows, (heads + 2) · dim]`: the absorbed query of each head, one shared key, and a value that
    /// stays zero.
    pub fn absorb(&self, values: &[Tensor]) -> Tensor {
        let op = self.op;
        let shape = self.attention.cached().shape;
        let [heads, dim, nope, rope, rank] = [shape.heads, shape.dim, op.nope, op.rope, op.rank].map(|n| n as i64);

        let queries = values[op.queries].unflatten(1, [heads, -1]);
        let nope_queries = queries.narrow(2, 0, nope).transpose(0, 1);
        let mut absorbed = nope_queries.bmm(&self.key_and_value_rows(&self.up.matrix())[0]);
        if let Some(LoraTerm { a, b }) = self.up.term() {
            absorbed += nope_queries.bmm(&self.key_and_value_rows(b)[0]).matmul(a);
        }

        let qkv = Tensor::zeros([queries.size()[0], heads + 2, dim], (queries.kind(), queries.device()));
        // Writes a head as its RoPE features, reordered into two halves if they are interleaved, and then its latent.
        let write = |to: Tensor, ends_in_rope: &Tensor, latent: &Tensor| {
            let rotary = ends_in_rope.narrow(-1, -rope, rope);
            let halves = if op.is_interleaved {
                rotary.unflatten(-1, [-1, 2]).transpose(-1, -2)
            } else {
                rotary.unflatten(-1, [2, -1])
            };
            to.narrow(-1, 0, rope).unflatten(-1, [2, -1]).copy_(&halves);
            to.narrow(-1, rope, rank).copy_(latent);
        };
        write(qkv.narrow(1, 0, heads), &queries, &absorbed.transpose(0, 1));
        write(qkv.select(1, heads), &values[op.rope_key], &values[op.latent]);
        qkv.flatten(1, 2)
    }

    /// The heads' values, `[rows, heads · value]`, from the output of [`AttentionOp::cached`].
    pub fn project_values(&self, attended: &Tensor) -> Tensor {
        let latents = self.latents(&attended.unflatten(1, [self.attention.shape.heads as i64, -1])).transpose(0, 1);
        let mut values = latents.bmm(&self.key_and_value_rows(&self.up.matrix())[1].transpose(1, 2));
        if let Some(LoraTerm { a, b }) = self.up.term() {
            values += latents.matmul(&a.tr()).bmm(&self.key_and_value_rows(b)[1].transpose(1, 2));
        }
        values.transpose(0, 1).flatten(1, 2)
    }

    /// The rows of the KV cache for the tokens of a prefill, from their expanded `qkv` after RoPE and their latents.
    pub fn cache_rows(&self, qkv: &Tensor, latents: &Tensor) -> Tensor {
        let rope_key = qkv.narrow(1, self.attention.shape.queries() as i64, self.op.rope as i64);
        padded(Tensor::cat(&[&rope_key, latents], 1), self.attention.cached().shape.dim)
    }

    /// Expands rows of the KV cache to keys and values, both `[rows, heads, dim]`.
    pub fn expand(&self, rows: &Tensor) -> [Tensor; 2] {
        let shape = &self.attention.shape;
        let nope = self.op.nope as i64;
        let kv = self.up.product(&self.latents(rows)).unflatten(1, [shape.heads as i64, -1]);
        let rope_key = rows.narrow(1, 0, self.op.rope as i64).unsqueeze(1).expand([-1, shape.heads as i64, -1], false);
        [Tensor::cat(&[rope_key, kv.narrow(2, 0, nope)], 2), kv.slice(2, nope, None, 1)].map(|x| padded(x, shape.dim))
    }

    fn latents(&self, rows: &Tensor) -> Tensor {
        rows.narrow(-1, self.op.rope as i64, self.op.rank as i64)
    }

    /// The rows of the up projection, or of its LoRA B, for keys and for values: `[heads, nope, …]` and `[heads, value, …]`.
    fn key_and_value_rows(&self, matrix: &Tensor) -> Vec<Tensor> {
        let heads = matrix.unflatten(0, [self.attention.shape.heads as i64, -1]);
        heads.split_with_sizes([self.op.nope as i64, self.op.value as i64], 1)
    }
}

/// A contiguous tensor whose last dimension is filled up with zeros.
fn padded(x: Tensor, width: usize) -> Tensor {
    match width as i64 - x.size()[x.dim() - 1] {
        0 => x.contiguous(),
        zeros => x.constant_pad_nd([0, zeros]),
    }
}
