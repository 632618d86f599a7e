//! gpt-oss (OpenAI, 2025, arXiv:2508.10925): attention sinks, and an MoE with biases and a clamped SwiGLU.

use std::sync::Arc;

use super::{LLAMA, size};
use crate::config::family::{ExpertFields, Family, Flag, Heads, Router, SharedExpert, Sizes, Width, Windows};
use crate::fields::Fields;
use crate::layers::{
    ActivationOp, Builder, CustomBlock, DescribeBlock, ExpertStack, Function, Init, MlpOp, Op, Output, Role, Split,
};
use crate::names::Form;
use crate::{Config, Error, Result};

pub(super) const GPT_OSS: Family = Family {
    architecture: "GptOssForCausalLM",
    model_type: "gpt_oss",
    sizes: Sizes {
        vocab: size(&["vocab_size"], 201_088),
        hidden: size(&["hidden_size"], 2880),
        intermediate: Width::Own(size(&["intermediate_size"], 2880)),
        layers: size(&["num_hidden_layers"], 36),
        heads: size(&["num_attention_heads"], 64),
        positions: size(&["max_position_embeddings"], 131_072),
    },
    heads: Heads::Grouped { kv_heads: Some(8), head_dim: Some(64) },
    qkv_bias: Flag::Config("attention_bias", true),
    o_bias: Flag::Config("attention_bias", true),
    mlp_bias: Flag::Always,
    windows: Windows::Alternating,
    window: Some(128),
    eps: ("rms_norm_eps", 1e-5),
    theta: 150_000.0,
    rope_parameters: r#"{"rope_type": "yarn", "factor": 32, "truncate": false, "original_max_position_embeddings": 4096}"#,
    experts: Some(ExpertFields {
        experts: size(&["num_local_experts", "num_experts"], 128),
        top_k: 4,
        width: None,
        // A softmax over the top logits equals the renormalised top of a softmax over all.
        normalised: Flag::Always,
        router: Router::Softmax,
        shared: SharedExpert::Absent,
    }),
    extend: read,
    ..LLAMA
};

fn read(config: &mut Config, fields: &Fields) -> Result<()> {
    if (0..config.layers).any(|layer| config.experts(layer).is_none()) {
        return Err(Error::new("gpt-oss has experts in every layer; this configuration has a layer without experts"));
    }

    let activation = Function::ClampedSwiGlu {
        alpha: fields.positive("swiglu_alpha")?.unwrap_or(1.702),
        limit: fields.positive("swiglu_limit")?.unwrap_or(7.0),
    };
    config.mixer = Some(CustomBlock(Arc::new(SinkAttention)));
    config.mlp = Some(CustomBlock(Arc::new(BiasedMoe(activation))));
    Ok(())
}

/// Attention whose softmax has one more, learned logit per head. That sink takes probability and contributes no value.
#[derive(Debug)]
struct SinkAttention;

impl DescribeBlock for SinkAttention {
    fn describe(&self, b: &mut Builder) -> Output {
        let qkv = b.project_qkv();
        // Compute ordinary attention, and keep the log-sum-exp of its scores. Rescaling the output by that and the sink
        // gives the same result as having the sink in the softmax.
        let mut attention = b.attention();
        let width = attention.shape.queries();
        let lse = b.value(attention.shape.heads);
        attention.lse = Some(lse);
        let out = b.op(Op::Attention(attention), &[qkv], width);

        let heads = b.sharded(b.config.heads, 1);
        let sinks = b.vector("self_attn.sinks", heads, Init::Normal);
        let rescale = Op::Function(Function::AttentionSinks, vec![sinks]);
        b.op(rescale, &[out, lse], width);
        b.project_out(b.config.head_dim)
    }
}

/// Experts with biases and this activation. Checkpoints stack their matrices as `[experts, in, out]`, with the gate and up
/// features interleaved.
#[derive(Debug)]
struct BiasedMoe(Function);

impl DescribeBlock for BiasedMoe {
    fn describe(&self, b: &mut Builder) -> Output {
        let routing = b.config.experts(b.index).expect("`read` has seen the experts");
        b.role = Role::BareLinear;
        let moe = b.moe(routing, "mlp.router", true, |b, shard, local| {
            b.form = Form::Transposed;
            let pairs = Split::of(shard, routing.width, 2);
            let width = Split::of(shard, routing.width, 1);
            let up = b.column_parallel(&[("gate_up_proj", &[pairs])], b.config.hidden, true);
            let down = b.row_parallel("down_proj", shard, &width, true);

            let params = [Some(up.weight), up.bias, Some(down.weight), down.bias];
            let names = ["gate_up_proj", "gate_up_proj_bias", "down_proj", "down_proj_bias"];
            for (param, name) in params.into_iter().flatten().zip(names) {
                let stack = ExpertStack {
                    local: local.clone(),
                    count: routing.experts,
                    prefix: "mlp.experts.",
                    name,
                    is_required: true,
                };
                b.stack(param, stack);
            }
            MlpOp { up, activation: ActivationOp::Function(self.0), width: width.local.len(), down }
        });
        Output::Moe(Box::new(moe))
    }
}
