//! Describes grouped-query attention (GQA), sharded by heads as in Megatron.

use super::builder::{Builder, Split};
use super::{
    AttentionConfig, AttentionOp, HeadFunction, INPUT, Indexer, Op, Output, PassInput, Replication, UnfoldOp, ValueId,
};
use crate::config::family::QkNorm;
use crate::config::kv_heads::KvHeads;
use crate::names::{Form, QkvNames};

pub(super) fn describe(b: &mut Builder) -> Output {
    let qkv = b.project_qkv();
    let attention = b.attention();
    let mut inputs = vec![qkv];
    inputs.extend(attention.indexer.map(|indexer| b.frozen(|b| index_value(b, indexer))));
    b.op(Op::Attention(attention), &inputs, attention.shape.queries());
    b.project_out(b.config.head_dim)
}

/// Appends the input of the indexer. Every tensor-parallel rank computes all of it, since all heads read the same keys.
fn index_value(b: &mut Builder, Indexer { heads, dim, block, .. }: Indexer) -> ValueId {
    let width = (heads + 1) * dim;
    let outputs = [b.replicated(width, Replication::Replicated)];
    let projected = b.project(INPUT, &[("self_attn.indexer.index_qk_proj", &outputs)], false);

    // A pooled key is rotated by the angles of its block's first token, so they are unfolded with the keys.
    let rope = b.config.rope_of(b.index).expect("layers with an indexer have RoPE");
    let rotated = b.config.ropes()[rope].width;
    let angles = b.op(Op::Input(PassInput::RopeAngles(rope)), &[], rotated);
    let key = b.function(HeadFunction::IndexKey { dim }, &[projected, angles], &[], dim + rotated);
    let keys = b.unfold(UnfoldOp { count: block, stride: 1 }, key);

    let norms = ["self_attn.indexer.q_layernorm", "self_attn.indexer.k_layernorm"];
    let weights = norms.map(|name| b.norm_weight(name, dim, Replication::Replicated));
    b.function(HeadFunction::IndexValue { block, eps: b.config.norm.eps }, &[projected, keys], &weights, width)
}

impl Builder<'_> {
    /// The output features of the projections to queries, keys and values.
    pub fn qkv_sections(&self) -> [Split; 3] {
        let KvHeads { count, dim } = self.config.kv_heads_of(self.index);
        let kv_heads = self.kv_heads();
        let query_width = if self.is_gated() { 2 * dim } else { dim };
        let q = self.sharded(self.config.heads, query_width);

        // With more ranks than KV heads, this many ranks hold a copy of each KV head.
        let replicas = (self.shard.tp.count / count).max(1);
        let kv = Split {
            total: count * dim,
            local: kv_heads.start * dim..kv_heads.end * dim,
            replication: match replicas {
                1 => Replication::Sharded,
                _ => Replication::KvReplicas(replicas),
            },
            is_primary: self.shard.tp.index.is_multiple_of(replicas),
        };
        [q, kv.clone(), kv]
    }

    /// Appends the fused projection to queries, keys and values.
    pub fn project_qkv(&mut self) -> ValueId {
        let config = self.config;

        // The checkpoint stores Q, K and V as three modules or as one. Pair each module's name with its sections.
        let sections = self.qkv_sections();
        let previous_form = self.form;
        let modules = match config.family.names.qkv {
            QkvNames::Separate(names) | QkvNames::Gated(names) => names.into_iter().zip(sections.chunks(1)).collect(),
            QkvNames::Fused(name) => vec![(name, &sections[..])],
            QkvNames::Interleaved(name) => {
                self.form = Form::Interleaved(config.heads as i64);
                vec![(name, &sections[..])]
            }
        };
        let qkv = self.project(INPUT, &modules, config.qkv_bias);
        self.form = previous_form;
        qkv
    }

    /// Declares the attention that the configuration describes, with its QK norms.
    pub fn attention(&mut self) -> AttentionOp {
        let config = self.config;
        let KvHeads { count, dim } = config.kv_heads_of(self.index);
        let qk_norm = config.family.names.qk_norm.zip(config.qk_norm).map(|([q, k], scope)| {
            [(q, config.heads), (k, count)].map(|(name, heads)| {
                let heads = if scope == QkNorm::Whole { heads } else { 1 };
                self.norm(name, heads * dim, Replication::Partial)
            })
        });
        AttentionOp { qk_norm, ..self.attention_without_norms() }
    }

    pub fn attention_without_norms(&self) -> AttentionOp {
        let config = self.config;
        AttentionOp {
            shape: AttentionConfig {
                heads: self.shard.tp.of(config.heads).len(),
                kv_heads: self.kv_heads().len(),
                dim: config.kv_heads_of(self.index).dim,
                scale: config.query_scale,
                cap: config.attention_cap,
                window: config.windows[self.index],
            },
            rope: config.rope_of(self.index),
            qk_norm: None,
            is_gated: self.is_gated(),
            lse: None,
            latent: None,
            indexer: config.indexer,
            kv_source: config.kv_source(self.index),
        }
    }

    /// Declares the output projection of heads that are `dim` wide.
    pub fn project_out(&mut self, dim: usize) -> Output {
        let config = self.config;
        let heads = self.sharded(config.heads, dim);
        let name = config.family.names.o;
        Output::Linear(self.row_parallel(name, self.shard.tp, &heads, config.o_bias))
    }

    /// The KV heads that the local query heads read. With fewer KV heads than ranks, adjacent ranks replicate one.
    fn kv_heads(&self) -> std::ops::Range<usize> {
        let group = self.config.heads / self.config.kv_heads_of(self.index).count;
        let heads = self.shard.tp.of(self.config.heads);
        heads.start / group..heads.end.div_ceil(group)
    }

    fn is_gated(&self) -> bool {
        matches!(self.config.family.names.qkv, QkvNames::Gated(_))
    }
}
