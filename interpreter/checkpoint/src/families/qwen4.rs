//! Qwen4: Qwen3.5's layers with several residual streams and indexed attention. Its MoEs also have n-gram embeddings.
//!
//! There are four residual streams, so pipeline stages send four times as much data, and the inputs that `recompute`
//! saves are four times as large.
//!
//! The indexer chooses the 2,048 keys that a query attends to. As in transformers, it gets no gradient and no weight
//! decay. Its matrix `index_qk_proj` cannot be a LoRA target by name. `all-linear` gives it an adapter that has no
//! effect, as in PEFT.

use super::{QWEN3_5, QWEN3_5_MOE, size};
use crate::config::delta::OutputGate;
use crate::config::family::{Encoding, ExpertFields, Family, Flag, Router, SharedExpert, Sizes};
use crate::config::ngrams::NgramEmbeddings;
use crate::config::{Indexer, Streams};
use crate::fields::Fields;
use crate::names::QWEN4_NAMES;
use crate::{Config, Error, Result};

pub(super) const QWEN4: Family = Family {
    architecture: "Qwen4ForCausalLM",
    model_type: "qwen4_text",
    sizes: Sizes { intermediate: QWEN3_5.sizes.intermediate, ..QWEN3_5_MOE.sizes },
    encoding: Encoding::PartialRotary("partial_rotary_factor", 1.0),
    experts: None,
    extend: |config, fields| read(config, fields, 16),
    names: &QWEN4_NAMES,
    ..QWEN3_5_MOE
};

pub(super) const QWEN4_MOE: Family = Family {
    architecture: "Qwen4MoeForCausalLM",
    model_type: "qwen4_moe_text",
    sizes: QWEN3_5_MOE.sizes,
    experts: Some(ExpertFields {
        experts: size(&["num_experts"], 512),
        top_k: 10,
        width: Some(size(&["moe_intermediate_size"], 512)),
        normalised: Flag::Config("norm_topk_prob", true),
        router: Router::Softmax,
        shared: SharedExpert::Wide(size(&["shared_expert_intermediate_size"], 512)),
    }),
    extend: |config, fields| {
        config.ngrams = NgramEmbeddings::read(fields, config)?;
        read(config, fields, 4)
    },
    ..QWEN4
};

/// The name under which Qwen3.8-Flash-Next has the same architecture.
pub(super) const QWEN4_EXP: Family =
    Family { architecture: "Qwen4ExpForCausalLM", model_type: "qwen4_exp_text", ..QWEN4_MOE };

fn read(config: &mut Config, fields: &Fields, default_indexer_heads: usize) -> Result<()> {
    config.streams =
        Some(Streams { count: fields.small_size("hc_count", 4)?, rank: fields.small_size("hc_lowrank", 320)? });
    config.indexer = Some(indexer(config, fields, default_indexer_heads)?);

    let delta = config.delta.as_mut().expect("the family has gated DeltaNet layers");
    delta.shape.output_gate = match fields.text("output_gate_type")? {
        None | Some("silu") => OutputGate::Silu,
        Some("sigmoid") => OutputGate::Sigmoid,
        Some(other) => {
            let error = Error::new(format!("`output_gate_type`: activation `{other}` is not supported"));
            return Err(error.help("supported: sigmoid, silu"));
        }
    };
    Ok(())
}

fn indexer(config: &Config, fields: &Fields, default_heads: usize) -> Result<Indexer> {
    if let Some(heads @ 2..) = fields.count("indexer_kv_heads")? {
        return Err(Error::new(format!("`indexer_kv_heads` should be 1; it is {heads}")));
    }

    let block = fields.small_size("indexer_compress_ratio", 4)?;
    let budget = fields.count("indexer_budget")?.unwrap_or(2048);
    if !budget.is_multiple_of(block) {
        let message = format!("`indexer_budget` is {budget}, not a multiple of `indexer_compress_ratio`, {block}");
        return Err(Error::new(message));
    }

    let dim = fields.small_size("indexer_head_dim", 256)?;
    let rotated = config.ropes()[0].width;
    if dim < rotated {
        return Err(Error::new(format!("`indexer_head_dim` is {dim}, and RoPE rotates {rotated} elements of a head")));
    }
    Ok(Indexer { heads: fields.small_size("indexer_n_heads", default_heads)?, dim, block, top_k: budget / block })
}
