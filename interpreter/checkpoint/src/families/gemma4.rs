//! Gemma 4's dense decoder: two sizes of heads, normed values, layers that share keys and values, and per-layer embeddings.
//!
//! The layers with full attention have a head size of 512, which is too large for FlashAttention. In E2B and E4B, the
//! per-layer embeddings are a frozen table, but their projections are trained. The last layers of those models reuse
//! the keys and values of earlier ones, and need no KV cache. As in transformers, a stored `k_proj`, `v_proj` or
//! `k_norm` of such a layer has no effect. The vision and audio towers never run, but are copied into a saved model.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{GEMMA3, size};
use crate::config::family::{Family, QueryScale, Sizes};
use crate::config::kv_heads::{KvHeads, SharedKv};
use crate::config::tables::LayerEmbeddings;
use crate::config::{Positions, rope};
use crate::fields::{Fields, short};
use crate::layers::{
    AttentionOp, Builder, CustomBlock, DescribeBlock, HeadFunction, INPUT, Op, Output, Replication, SharedValue,
    ValueId,
};
use crate::names::GEMMA4_NAMES;
use crate::{Config, Error, Result};

pub(super) const GEMMA4: Family = Family {
    architecture: "Gemma4ForCausalLM",
    model_type: "gemma4_text",
    sizes: Sizes { vocab: size(&["vocab_size"], 262_144), layers: size(&["num_hidden_layers"], 30), ..GEMMA3.sizes },
    window: Some(512),
    norm_offset: 0.0,
    rope_parameters: r#"{"full_attention": {"rope_type": "proportional", "partial_rotary_factor": 0.25}}"#,
    query_scale: QueryScale::One,
    extend: |config, fields| {
        config.layer_embeddings = LayerEmbeddings::read(fields, config.vocab)?;
        read(config, fields)
    },
    unsupported: &[],
    names: &GEMMA4_NAMES,
    ..GEMMA3
};

/// The same decoder without per-layer embeddings.
pub(super) const GEMMA4_UNIFIED: Family = Family {
    architecture: "Gemma4UnifiedForCausalLM",
    model_type: "gemma4_unified_text",
    sizes: Sizes { positions: size(&["max_position_embeddings"], 262_144), ..GEMMA4.sizes },
    window: Some(1024),
    extend: read,
    ..GEMMA4
};

fn read(config: &mut Config, fields: &Fields) -> Result<()> {
    if fields.bool_or("enable_moe_block", false)? {
        let error = Error::new("`enable_moe_block` is true, and Gemma 4's MoE is not supported");
        return Err(error.help("supported: the dense models, such as E2B, E4B and 31B"));
    }
    // With `vision`, only the tokens of images attend in both directions.
    if fields.0["use_bidirectional_attention"] != "vision" {
        fields.refuse(&["use_bidirectional_attention"])?;
    }
    if fields.has_key("sliding_window") && fields.get("sliding_window").is_none() {
        return Err(Error::new("`sliding_window` should be a positive number; it is null"));
    }

    // transformers gives the last layer full attention, whatever `layer_types` says.
    config.windows[config.layers - 1] = None;
    let projects_values = !fields.bool_or("attention_k_eq_v", false)?;
    let full_heads = full_attention_heads(config, fields)?;
    config.full_attention_heads = Some(full_heads);
    config.shared_kv = SharedKv::read(fields, &config.windows)?;

    let ropes_for = |dim| rope::by_layer(fields, config.family, &config.windows, dim, config.positions);
    let mut ropes = ropes_for(config.head_dim)?;
    ropes.kinds[0] = ropes_for(full_heads.dim)?.kinds.swap_remove(0);
    config.encoding = Positions::Rotary(ropes);

    config.mixer = Some(CustomBlock(Arc::new(NormedAttention { projects_values })));
    if fields.bool_or("use_double_wide_mlp", false)? {
        config.mlp = Some(CustomBlock(Arc::new(DoubleWideMlp)));
    }
    Ok(())
}

/// The KV heads of the layers without a window, from `per_layer_config` or from the keys that it has replaced.
fn full_attention_heads(config: &Config, fields: &Fields) -> Result<KvHeads> {
    let heads = if fields.has_key("per_layer_config") {
        overridden_heads(config, fields)?
    } else {
        let has_own_count = fields.bool_or("attention_k_eq_v", false)?;
        let count = if has_own_count { fields.count("num_global_key_value_heads")? } else { None };
        KvHeads { count: count.unwrap_or(config.kv_heads), dim: fields.count("global_head_dim")?.unwrap_or(512) }
    };

    // Both kinds of layers share the pages of the KV cache.
    if !config.heads.is_multiple_of(heads.count) || !heads.dim.is_multiple_of(config.head_dim) {
        let KvHeads { count, dim } = heads;
        let error = Error::new(format!("full attention with {count} key-value heads of {dim} is not supported"));
        return Err(error.help(format!(
            "their number must divide the {} attention heads, and their size be a multiple of `head_dim`, {}",
            config.heads, config.head_dim
        )));
    }
    Ok(heads)
}

fn overridden_heads(config: &Config, fields: &Fields) -> Result<KvHeads> {
    let unsupported = |what: String| {
        Error::new(format!("`per_layer_config`: {what} is not supported"))
            .help("supported: one `head_dim` and one `num_key_value_heads` for all layers with full attention")
    };
    let windowed = KvHeads { count: config.kv_heads, dim: config.head_dim };

    let mut by_layer = BTreeMap::new();
    for (key, entry) in fields.object("per_layer_config")?.into_iter().flatten() {
        let is_known = |key: &String| ["head_dim", "num_key_value_heads"].contains(&key.as_str());
        let has_known_keys = entry.as_object().is_some_and(|entry| entry.keys().all(is_known));
        let Some(layer) = key.parse::<usize>().ok().filter(|layer| *layer < config.layers && has_known_keys) else {
            return Err(unsupported(format!("{} for layer {}", short(entry), short(&key.as_str().into()))));
        };
        let entry = Fields::new(entry);
        let count = entry.count("num_key_value_heads")?.unwrap_or(windowed.count);
        by_layer.insert(layer, KvHeads { count, dim: entry.count("head_dim")?.unwrap_or(windowed.dim) });
    }

    let heads_of = |layer: usize| by_layer.get(&layer).copied().unwrap_or(windowed);
    let full = heads_of(config.layers - 1);
    match (0..config.layers).find(|layer| heads_of(*layer) != config.windows[*layer].map_or(full, |_| windowed)) {
        Some(layer) => Err(unsupported(format!("a shape of its own for layer {layer}"))),
        None => Ok(full),
    }
}

/// Attention whose queries, keys and values are all normed by head.
#[derive(Debug)]
struct NormedAttention {
    /// Whether layers with full attention have a `v_proj`. Otherwise their values come from the keys' projection.
    projects_values: bool,
}

impl DescribeBlock for NormedAttention {
    fn describe(&self, b: &mut Builder) -> Output {
        let (attention, qkv) = match b.config.kv_source(b.index) {
            Some(source) => reuse_keys_and_values(b, source),
            None => self.project_keys_and_values(b),
        };
        b.op(Op::Attention(attention), &[qkv], attention.shape.queries());
        b.project_out(attention.shape.dim)
    }
}

impl NormedAttention {
    /// The attention of a layer with its own keys and values, and its input.
    fn project_keys_and_values(&self, b: &mut Builder) -> (AttentionOp, ValueId) {
        let has_v_proj = self.projects_values || b.config.windows[b.index].is_some();
        let projected = project(b, if has_v_proj { &PROJECTIONS } else { &PROJECTIONS[..2] });
        let eps = b.config.norm.eps;

        if !b.config.is_kv_source(b.index) {
            let attention = b.attention();
            let shape = attention.shape;
            return (attention, b.function(HeadFunction::NormValues { shape, eps }, &[projected], &[], shape.qkv()));
        }

        // Later layers read the normed keys, so their norm cannot be fused with attention.
        let shape = b.attention_without_norms().shape;
        let weight = b.norm_weight("self_attn.k_norm", shape.dim, Replication::Partial);
        let kv = b.function(HeadFunction::NormKeysAndValues { shape, eps }, &[projected], &[weight], 2 * shape.keys());
        let kv = b.op(Op::Share(SharedValue::KeysAndValues { layer: b.index }), &[kv], 2 * shape.keys());
        prepend_queries(b, projected, kv)
    }
}

const PROJECTIONS: [&str; 3] = ["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"];

/// Appends the fused projection of `names`, the first of [`PROJECTIONS`].
fn project(b: &mut Builder, names: &[&str]) -> ValueId {
    let sections = b.qkv_sections();
    let modules = Vec::from_iter(names.iter().copied().zip(sections.chunks(1)));
    b.project(INPUT, &modules, b.config.qkv_bias)
}

/// The attention of a layer that reads the keys and values of layer `source`, and its input.
fn reuse_keys_and_values(b: &mut Builder, source: usize) -> (AttentionOp, ValueId) {
    let projected = project(b, &PROJECTIONS[..1]);
    let value = SharedValue::KeysAndValues { layer: source };
    let kv = b.op(Op::ReadShared { value, first_column: 0 }, &[], 2 * b.attention_without_norms().shape.keys());
    prepend_queries(b, projected, kv)
}

fn prepend_queries(b: &mut Builder, projected: ValueId, kv: ValueId) -> (AttentionOp, ValueId) {
    let attention = b.attention_without_norms();
    let shape = attention.shape;
    let weight = b.norm_weight("self_attn.q_norm", shape.dim, Replication::Partial);
    let function = HeadFunction::PrependQueries { shape, eps: b.config.norm.eps };
    (attention, b.function(function, &[projected, kv], &[weight], shape.qkv()))
}

/// An MLP that is twice as wide in the layers that have no keys and values of their own.
#[derive(Debug)]
struct DoubleWideMlp;

impl DescribeBlock for DoubleWideMlp {
    fn describe(&self, b: &mut Builder) -> Output {
        let factor = if b.config.kv_source(b.index).is_some() { 2 } else { 1 };
        b.dense_mlp(factor * b.config.intermediate)
    }
}
