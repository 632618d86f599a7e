//! Describes grouped-query attention (GQA), sharded by heads as in Megatron.

use super::builder::{Builder, Split};
use super::{AttentionConfig, AttentionOp, INPUT, Op, Output, Replication, ValueId};
use crate::family::QkNorm;
use crate::names::{Form, QkvNames};

pub(super) fn describe(b: &mut Builder) -> Output {
    let qkv = b.project_qkv();
    let attention = b.attention();
    b.op(Op::Attention(attention), &[qkv], attention.shape.queries());
    b.project_out(b.config.head_dim)
}

impl Builder<'_> {
    /// Appends the fused projection to queries, keys and values.
    pub fn project_qkv(&mut self) -> ValueId {
        let config = self.config;
        let dim = config.head_dim;
        let kv_heads = self.kv_heads();
        let query_width = if self.is_gated() { 2 * dim } else { dim };
        let q = self.sharded(config.heads, query_width);

        // With more ranks than KV heads, this many ranks hold a copy of each KV head.
        let replicas = (self.shard.tp.count / config.kv_heads).max(1);
        let kv = Split {
            total: config.kv_heads * dim,
            local: kv_heads.start * dim..kv_heads.end * dim,
            replication: match replicas {
                1 => Replication::Sharded,
                _ => Replication::KvReplicas(replicas),
            },
            is_primary: self.shard.tp.index.is_multiple_of(replicas),
        };

        // The checkpoint stores Q, K and V as three modules or as one. Pair each module's name with its sections.
        let sections = [q, kv.clone(), kv];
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
        let norms = config.family.names.qk_norm.zip(config.qk_norm);
        AttentionOp {
            shape: AttentionConfig {
                heads: self.shard.tp.of(config.heads).len(),
                kv_heads: self.kv_heads().len(),
                dim: config.head_dim,
                scale: config.query_scale,
                cap: config.attention_cap,
                window: config.windows[self.index],
            },
            rope: config.rope_of(self.index),
            qk_norm: norms.map(|([q, k], scope)| {
                [(q, config.heads), (k, config.kv_heads)].map(|(name, heads)| {
                    let heads = if scope == QkNorm::Whole { heads } else { 1 };
                    self.norm(name, heads * config.head_dim, Replication::Partial)
                })
            }),
            is_gated: self.is_gated(),
            lse: None,
            latent: None,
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
        let group = self.config.heads / self.config.kv_heads;
        let heads = self.shard.tp.of(self.config.heads);
        heads.start / group..heads.end.div_ceil(group)
    }

    fn is_gated(&self) -> bool {
        matches!(self.config.family.names.qkv, QkvNames::Gated(_))
    }
}
