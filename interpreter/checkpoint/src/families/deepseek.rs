//! Families with multi-head latent attention (MLA; DeepSeek-AI, 2024, arXiv:2405.04434): DeepSeek-V3, whose class Kimi K2 and
//! Moonlight use too, and GLM-4.7-Flash.
//!
//! With multi-head latent attention, the KV cache stores compressed latents instead of keys and values. In bf16 it
//! takes 54 kB per token for GLM-4.7-Flash and 70 kB for DeepSeek-V3, on every tensor-parallel rank. On a CPU it takes
//! four times as much.

use std::sync::Arc;

use serde_json::json;

use super::{GLM4_MOE, LLAMA, size};
use crate::config::family::{
    Encoding, ExpertFields, Family, Flag, Heads, QkNorm, Router, SharedExpert, SigmoidRouter, Sizes, Width,
};
use crate::config::{Positions, rope};
use crate::fields::{Fields, short};
use crate::layers::{
    AttentionOp, Builder, CustomBlock, DescribeBlock, Function, INPUT, Init, LatentOp, Op, Output, Replication, ValueId,
};
use crate::{Config, Error, Result};

const EXPERTS: ExpertFields = ExpertFields {
    experts: size(&["n_routed_experts", "num_local_experts"], 256),
    top_k: 8,
    width: Some(size(&["moe_intermediate_size"], 2048)),
    normalised: Flag::Config("norm_topk_prob", true),
    router: Router::Sigmoid(SigmoidRouter { groups: 8, top_groups: 4, factor: 2.5, dense_layers: 3 }),
    shared: SharedExpert::Count(size(&["n_shared_experts"], 1)),
};

pub(super) const DEEPSEEK_V3: Family = Family {
    architecture: "DeepseekV3ForCausalLM",
    model_type: "deepseek_v3",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 129_280),
        hidden: size(&["hidden_size"], 7168),
        intermediate: Width::Own(size(&["intermediate_size"], 18_432)),
        layers: size(&["num_hidden_layers"], 61),
        heads: size(&["num_attention_heads"], 128),
        positions: size(&["max_position_embeddings"], 4096),
    },
    // `LatentAttention::read` replaces these.
    heads: Heads::Grouped { kv_heads: None, head_dim: Some(64) },
    o_bias: LLAMA.o_bias,
    qk_norm: (Flag::Never, QkNorm::Head),
    eps: LLAMA.eps,
    encoding: Encoding::Rotary,
    experts: Some(EXPERTS),
    extend: |config, fields| {
        LatentAttention::read(config, fields, LatentDefaults { q_rank: 1536, nope: 128, value: 128 })
    },
    ..GLM4_MOE
};

pub(super) const GLM4_MOE_LITE: Family = Family {
    architecture: "Glm4MoeLiteForCausalLM",
    model_type: "glm4_moe_lite",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 154_880),
        hidden: size(&["hidden_size"], 2048),
        intermediate: Width::Own(size(&["intermediate_size"], 10_240)),
        layers: size(&["num_hidden_layers"], 47),
        heads: size(&["num_attention_heads"], 20),
        positions: size(&["max_position_embeddings"], 202_752),
    },
    eps: GLM4_MOE.eps,
    experts: Some(ExpertFields {
        experts: size(EXPERTS.experts.names, 64),
        top_k: 4,
        width: Some(size(&["moe_intermediate_size"], 1536)),
        router: Router::Sigmoid(SigmoidRouter { groups: 1, top_groups: 1, factor: 1.8, dense_layers: 1 }),
        ..EXPERTS
    }),
    extend: |config, fields| {
        read_mlp_layer_types(config, fields)?;
        LatentAttention::read(config, fields, LatentDefaults { q_rank: 768, nope: 192, value: 256 })
    },
    ..DEEPSEEK_V3
};

/// transformers gives the norms of the latents this ε, whatever `rms_norm_eps` says.
const LATENT_EPS: f64 = 1e-6;

/// MLA with its latents expanded to ordinary heads for training and prefill. Keys and values are padded to one width.
#[derive(Clone, Copy, Debug)]
struct LatentAttention {
    /// Width of the queries' latent; none where queries are projected directly.
    q_rank: Option<usize>,
    /// Width of the latent of keys and values.
    kv_rank: usize,
    /// Elements of a query or key without RoPE.
    nope: usize,
    /// Elements of a query or key with RoPE. All heads share this part of the key.
    rope: usize,
    /// Width of a value.
    value: usize,
    /// Whether RoPE rotates adjacent elements, instead of the two halves.
    is_interleaved: bool,
}

/// A family's defaults of `q_lora_rank`, `qk_nope_head_dim` and `v_head_dim`.
struct LatentDefaults {
    q_rank: usize,
    nope: usize,
    value: usize,
}

impl LatentAttention {
    /// Reads the sizes of MLA, and makes it the token mixer of `config`.
    fn read(config: &mut Config, fields: &Fields, defaults: LatentDefaults) -> Result<()> {
        let count = |key: &str, default: usize| fields.count(key).map(|count| count.unwrap_or(default));
        let mla = LatentAttention {
            // An explicit null means that queries have no latent.
            q_rank: if fields.has_key("q_lora_rank") { fields.count("q_lora_rank")? } else { Some(defaults.q_rank) },
            kv_rank: count("kv_lora_rank", 512)?,
            nope: count("qk_nope_head_dim", defaults.nope)?,
            rope: count("qk_rope_head_dim", 64)?,
            value: count("v_head_dim", defaults.value)?,
            is_interleaved: fields.bool_or("rope_interleave", true)?,
        };

        // transformers ignores these keys, but the Python files of a checkpoint do not.
        for (key, supported) in
            [("scoring_func", json!("sigmoid")), ("topk_method", json!("noaux_tc")), ("moe_layer_freq", json!(1))]
        {
            if let Some(other) = fields.get(key).filter(|value| **value != supported) {
                let error = Error::new(format!("`{key}` is {}, which is not supported", short(other)));
                return Err(error.help(format!("supported: {supported}")));
            }
        }

        config.kv_heads = config.heads;
        // FlashAttention takes multiples of 8.
        config.head_dim = (mla.nope + mla.rope).max(mla.value).next_multiple_of(8);
        config.encoding =
            Positions::Rotary(rope::by_layer(fields, config.family, &config.windows, mla.rope, config.positions)?);
        config.query_scale = yarn_scale(fields)?.powi(2) / ((mla.nope + mla.rope) as f64).sqrt();
        config.mixer = Some(CustomBlock(Arc::new(mla)));
        Ok(())
    }

    /// A replicated projection of the block's input to `width` features, and the RMSNorm of the first `rank` of them.
    fn latent(b: &mut Builder, [projection, norm]: [&str; 2], width: usize, rank: usize) -> (ValueId, ValueId) {
        let rows = [b.replicated(width, Replication::Partial)];
        let projected = b.project(INPUT, &[(projection, &rows)], b.config.qkv_bias);

        let rows = b.replicated(rank, Replication::Partial);
        let weight = b.vector(norm, rows, Init::Constant(1.0));
        let norm = Op::Function(Function::RmsNorm { eps: LATENT_EPS }, vec![weight]);
        (projected, b.op(norm, &[projected], rank))
    }
}

impl DescribeBlock for LatentAttention {
    fn describe(&self, b: &mut Builder) -> Output {
        let LatentAttention { nope, rope, value, .. } = *self;
        let heads = b.config.heads;

        let (x, q_proj) = match self.q_rank {
            Some(rank) => {
                let names = ["self_attn.q_a_proj", "self_attn.q_a_layernorm.weight"];
                let (_, q_latent) = Self::latent(b, names, rank, rank);
                (q_latent, "self_attn.q_b_proj")
            }
            None => (INPUT, "self_attn.q_proj"),
        };
        let q = b.project(x, &[(q_proj, &[b.sharded(heads, nope + rope)])], false);

        let names = ["self_attn.kv_a_proj_with_mqa", "self_attn.kv_a_layernorm.weight"];
        let (compressed, latent) = Self::latent(b, names, self.kv_rank + rope, self.kv_rank);
        let rows = [b.sharded(heads, nope + value)];
        let up = b.column_parallel(&[("self_attn.kv_b_proj", &rows)], self.kv_rank, false);
        let kv = b.op(Op::Linear(up), &[latent], up.outputs);

        // Decoding attends to the cached latents directly (the absorbed form), and needs only these values.
        let absorbed = LatentOp {
            queries: q,
            rope_key: compressed,
            latent,
            up,
            rank: self.kv_rank,
            nope,
            rope,
            value,
            is_interleaved: self.is_interleaved,
        };
        let attention = AttentionOp { latent: Some(absorbed), ..b.attention() };

        // Training and prefill expand the latents to ordinary heads.
        let local_heads = attention.shape.heads;
        let dim = attention.shape.dim;
        let expand = Function::LatentHeads { heads: local_heads, nope, rope, dim, is_interleaved: self.is_interleaved };
        let expand = Op::Function(expand, vec![]);
        let qkv = b.op(expand, &[q, kv, compressed], attention.shape.qkv());

        let out = b.op(Op::Attention(attention), &[qkv], attention.shape.queries());
        // Remove the padding of the values.
        if value < dim {
            let truncate = Function::TruncateHeads { dim, kept: value };
            b.op(Op::Function(truncate, vec![]), &[out], local_heads * value);
        }
        b.project_out(value)
    }
}

/// YaRN's attention temperature by `mscale_all_dim`, which multiplies queries and keys alike.
fn yarn_scale(fields: &Fields) -> Result<f64> {
    let options = match fields.object("rope_scaling")? {
        Some(options) if !options.is_empty() => Fields::new(&fields.0["rope_scaling"]),
        _ => Fields::new(&fields.0["rope_parameters"]),
    };
    let is_scaled = options.text("rope_type")?.or(options.text("type")?).is_some_and(|kind| kind != "default");
    let factor = match options.positive("factor")? {
        Some(factor) if is_scaled => factor.max(1.0),
        _ => 1.0,
    };
    Ok(0.1 * options.number("mscale_all_dim")?.unwrap_or(0.0) * factor.ln() + 1.0)
}

/// Reads which layers are MoE layers from `mlp_layer_types`; by default all but the first.
fn read_mlp_layer_types(config: &mut Config, fields: &Fields) -> Result<()> {
    let key = "mlp_layer_types";
    let layers = config.layers;
    let is_moe = match fields.list(key)? {
        None => (0..layers).map(|layer| layer > 0).collect(),
        Some(types) if types.len() == layers && types.iter().all(|kind| kind == "dense" || kind == "sparse") => {
            types.iter().map(|kind| kind == "sparse").collect()
        }
        Some(_) => {
            let given = short(&fields.0[key]);
            return Err(Error::new(format!(
                "`{key}` should have \"dense\" or \"sparse\" for each of {layers} layers; it is {given}"
            )));
        }
    };

    if let Some(routing) = &mut config.routing {
        routing.layers = is_moe;
    }
    Ok(())
}
