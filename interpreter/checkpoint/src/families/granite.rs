//! Granite's multipliers, and the supported subset of Granite 4.

use serde_json::Value;

use crate::config::Config;
use crate::fields::{Fields, short};
use crate::{Error, Result};

/// Applies the multipliers of the embedding, of the residual branches and of the logits to a Llama's `config`.
///
/// A layer computes x + m · f(norm(x)). The residual is held as y = x / m instead: the layer is then y + f(norm(m · y)), and
/// RMSNorm of m · y with ε is that of y with ε / m². So no layer needs the multiplier.
pub(crate) fn apply_multipliers(config: &mut Config, fields: &Fields) -> Result<()> {
    let read = |key| fields.positive(key).map(|value| value.unwrap_or(1.0));
    let residual = read("residual_multiplier")?;
    config.norm.eps /= residual * residual;
    config.embed_scale = Some(read("embedding_multiplier")? / residual);
    config.query_scale = read("attention_multiplier")?;
    config.logit_divisor = read("logits_scaling")?;
    Ok(())
}

/// Reads Granite 4. Refuses Mamba layers and experts, which are also the defaults of transformers' class.
pub(crate) fn read_hybrid(config: &mut Config, fields: &Fields) -> Result<()> {
    let refuse = |why: String| {
        let help = "supported: Granite 3 and Granite 4 with attention in every layer and no experts, such as \
                    ibm-granite/granite-4.0-350m";
        Err(Error::new(why).help(help))
    };

    let is_attention = |kind: &&Value| **kind == "attention" || **kind == "full_attention";
    let key = fields.first(&["layer_types", "layers_block_type"]).unwrap_or("layer_types");
    let Some(kinds) = fields.list(key)? else {
        return refuse(format!("without `{key}` all layers are Mamba layers, which are not supported"));
    };
    if let Some(kind) = kinds.iter().find(|kind| !is_attention(kind)) {
        return refuse(format!("`{key}`: {} is not supported", short(kind)));
    }

    match fields.number("num_local_experts")?.unwrap_or(8.0) {
        0.0 => apply_multipliers(config, fields),
        experts => refuse(format!("`num_local_experts` is {experts}; Granite's experts are not supported")),
    }
}
