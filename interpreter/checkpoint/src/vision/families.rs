//! The vision towers of the supported families, from `config.json` with the defaults of transformers.

use serde_json::{Value, json};

use super::{Linear, NormLayer, PositionTable, Projector, RopeAxis, Tower, TowerBlock};
use crate::fields::{Fields, named_activation, short};
use crate::norm::Norm;
use crate::{Activation, Error, NormKind, Result};

/// Limit of a tower's sizes, so that their products cannot overflow.
const MAX_SIZE: usize = 1 << 15;

/// The architecture of a vision tower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TowerFamily {
    Idefics3,
    Qwen2_5,
    Qwen3,
    Qwen3_5,
}

/// The reason why a model of any other family reads no images.
pub(crate) fn unsupported(architecture: &str) -> Error {
    Error::new(format!("{architecture} has no supported vision tower"))
        .help("SmolVLM, Qwen2.5-VL, Qwen3-VL and Qwen3.5 read images")
}

impl TowerFamily {
    /// Describes the tower of a `config.json` whose decoder has the hidden size `outputs` and rotates `rope_width`
    /// elements of each head.
    pub(crate) fn tower(self, json: &Value, outputs: usize, rope_width: usize) -> Result<Tower> {
        let fields = Fields::new(&json["vision_config"]);
        let tower = match self {
            TowerFamily::Idefics3 => idefics3(fields, size(Fields::new(json), "scale_factor", 2)?, outputs)?,
            TowerFamily::Qwen2_5 => qwen2_5(fields, outputs)?,
            TowerFamily::Qwen3 => qwen3(fields, outputs, &indices(fields, "deepstack_visual_indexes", &[8, 16, 24])?)?,
            TowerFamily::Qwen3_5 => qwen3(fields, outputs, &[])?,
        };

        // 2-D RoPE rotates pairs along two axes, so it needs a head dimension that is a multiple of 4.
        let head_multiple = if tower.theta.is_some() { 4 } else { 1 };
        let heads_fit = tower.hidden.is_multiple_of(tower.heads * head_multiple);
        let tokens_fill_tile = tower.tile.is_none_or(|tile| (tile / tower.patch).is_multiple_of(tower.merge));
        if !heads_fit || !tokens_fill_tile {
            return Err(Error::new("the sizes in `vision_config` do not divide each other"));
        }

        let rope_axes = self.rope_axes(json.get("text_config").unwrap_or(json), rope_width)?;
        Ok(Tower { rope_axes, ..tower })
    }

    /// For each RoPE frequency of the decoder, the coordinate that it encodes in multimodal RoPE (M-RoPE).
    ///
    /// `mrope_section` counts the frequencies of time (T), row (R) and column (C). Qwen2.5-VL orders them as
    /// `TT…RR…CC…`. Later Qwens interleave them as `TRCTRC…`, and give the remaining ones to time.
    fn rope_axes(self, text: &Value, rope_width: usize) -> Result<Vec<RopeAxis>> {
        let default = match self {
            TowerFamily::Idefics3 => return Ok(vec![]),
            TowerFamily::Qwen2_5 => [16, 24, 24],
            TowerFamily::Qwen3 => [24, 20, 20],
            TowerFamily::Qwen3_5 => [11, 11, 10],
        };
        let rope = Fields::new(Fields::new(text).get("rope_scaling").unwrap_or(&text["rope_parameters"]));
        let [time, rows, columns] = indices(rope, "mrope_section", &default)?[..] else {
            return Err(Error::new("`mrope_section` should have three numbers"));
        };

        let axis = |i: usize| match self {
            TowerFamily::Qwen2_5 if i < time => RopeAxis::Time,
            TowerFamily::Qwen2_5 if i < time + rows => RopeAxis::Row,
            TowerFamily::Qwen2_5 => RopeAxis::Column,
            _ if i % 3 == 1 && i < 3 * rows => RopeAxis::Row,
            _ if i % 3 == 2 && i < 3 * columns => RopeAxis::Column,
            _ => RopeAxis::Time,
        };
        let frequencies = rope_width / 2;
        Ok((0..frequencies.min(MAX_SIZE)).map(axis).collect())
    }
}

fn idefics3(fields: Fields, merge: usize, outputs: usize) -> Result<Tower> {
    let hidden = size(fields, "hidden_size", 1152)?;
    let width = size(fields, "intermediate_size", 3072)?;
    let depth = size(fields, "num_hidden_layers", 12)?;
    let patch = size(fields, "patch_size", 32)?;
    let tile = size(fields, "image_size", 224)?;

    let block = |index: usize| {
        let module = Module(format!("vision_model.encoder.layers.{index}"));
        TowerBlock {
            attention_norm: module.norm("layer_norm1", hidden),
            qkv: ["q", "k", "v"].map(|part| module.linear(&format!("self_attn.{part}_proj"), hidden, hidden)).into(),
            window: None,
            out: module.linear("self_attn.out_proj", hidden, hidden),
            mlp_norm: module.norm("layer_norm2", hidden),
            up: module.linear("mlp.fc1", hidden, width),
            multiplier: None,
            down: module.linear("mlp.fc2", width, hidden),
        }
    };

    let root = Module("vision_model".into());
    let projection = Module("connector".into()).linear("modality_projection.proj", hidden * merge * merge, outputs);
    Ok(Tower {
        patch,
        frames: 1,
        merge,
        tile: Some(tile),
        hidden,
        heads: size(fields, "num_attention_heads", 16)?,
        norm: Norm { kind: NormKind::Layer, eps: fields.number("layer_norm_eps")?.unwrap_or(1e-6), offset: 0.0 },
        activation: activation(fields, Activation::GeluTanh)?,
        patch_embedding: root.linear("embeddings.patch_embedding", 3 * patch * patch, hidden),
        positions: Some(PositionTable { name: "vision_model.embeddings.position_embedding", side: tile / patch }),
        theta: None,
        blocks: (0..depth).map(block).collect(),
        projectors: vec![Projector {
            block: depth - 1,
            norm: root.norm("post_layernorm", hidden),
            linears: vec![Linear { has_bias: false, ..projection }],
        }],
        rope_axes: vec![],
    })
}

/// The tower of Qwen3-VL, with a further projector after each block of `deepstack`.
fn qwen3(fields: Fields, outputs: usize, deepstack: &[usize]) -> Result<Tower> {
    let hidden = size(fields, "hidden_size", 1152)?;
    let width = size(fields, "intermediate_size", 4304)?;
    let depth = size(fields, "depth", 27)?;
    let patch = size(fields, "patch_size", 16)?;
    let frames = size(fields, "temporal_patch_size", 2)?;
    let merge = size(fields, "spatial_merge_size", 2)?;
    let merged = hidden * merge * merge;

    let block = |index: usize| {
        let module = Module(format!("visual.blocks.{index}"));
        TowerBlock {
            attention_norm: module.norm("norm1", hidden),
            qkv: vec![module.linear("attn.qkv", hidden, 3 * hidden)],
            window: None,
            out: module.linear("attn.proj", hidden, hidden),
            mlp_norm: module.norm("norm2", hidden),
            up: module.linear("mlp.linear_fc1", hidden, width),
            multiplier: None,
            down: module.linear("mlp.linear_fc2", width, hidden),
        }
    };

    let projector = |module: Module, block: usize, normed: usize| Projector {
        block,
        norm: module.norm("norm", normed),
        linears: vec![module.linear("linear_fc1", merged, merged), module.linear("linear_fc2", merged, outputs)],
    };
    let deepstack_projectors = (0..depth).filter_map(|block| {
        let index = deepstack.iter().position(|listed| *listed == block)?;
        Some(projector(Module(format!("visual.deepstack_merger_list.{index}")), block, merged))
    });

    Ok(Tower {
        patch,
        frames,
        merge,
        tile: None,
        hidden,
        heads: size(fields, "num_heads", 16)?,
        norm: Norm { kind: NormKind::Layer, eps: 1e-6, offset: 0.0 },
        activation: activation(fields, Activation::GeluTanh)?,
        patch_embedding: Module("visual".into()).linear("patch_embed.proj", 3 * frames * patch * patch, hidden),
        positions: Some(PositionTable {
            name: "visual.pos_embed",
            side: size(fields, "num_position_embeddings", 2304)?.isqrt(),
        }),
        theta: Some(Fields::new(&fields.0["rope_parameters"]).positive("rope_theta")?.unwrap_or(1e4)),
        blocks: (0..depth).map(block).collect(),
        projectors: [projector(Module("visual.merger".into()), depth - 1, hidden)]
            .into_iter()
            .chain(deepstack_projectors)
            .collect(),
        rope_axes: vec![],
    })
}

/// The tower of Qwen2.5-VL: Qwen3-VL's with RMSNorm, SwiGLU and windows, and without learned positions.
fn qwen2_5(fields: Fields, outputs: usize) -> Result<Tower> {
    let mut with_defaults =
        json!({ "depth": 32, "hidden_size": 3584, "intermediate_size": 3420, "patch_size": 14, "hidden_act": "silu" });
    for (key, value) in fields.0.as_object().into_iter().flatten() {
        with_defaults[key] = value.clone();
    }
    let mut tower = qwen3(Fields::new(&with_defaults), outputs, &[])?;

    let window = (size(fields, "window_size", 112)? / tower.token_side()).max(1);
    let full_attention = indices(fields, "fullatt_block_indexes", &[7, 15, 23, 31])?;
    for (index, block) in tower.blocks.iter_mut().enumerate() {
        let [gate, up, down] = ["gate", "up", "down"].map(|part| format!("visual.blocks.{index}.mlp.{part}_proj"));
        block.window = (!full_attention.contains(&index)).then_some(window);
        block.up.name = gate;
        block.multiplier = Some(Linear { name: up, ..block.up });
        block.down.name = down;
    }

    let merger = &mut tower.projectors[0];
    merger.norm.name = "visual.merger.ln_q".into();
    merger.linears[0].name = "visual.merger.mlp.0".into();
    merger.linears[1].name = "visual.merger.mlp.2".into();
    tower.norm.kind = NormKind::Rms;
    tower.patch_embedding.has_bias = false;
    Ok(Tower { positions: None, ..tower })
}

/// The name of a parent module, from which those of its layers are built.
struct Module(String);

impl Module {
    fn linear(&self, name: &str, inputs: usize, outputs: usize) -> Linear {
        Linear { name: format!("{}.{name}", self.0), inputs, outputs, has_bias: true }
    }

    fn norm(&self, name: &str, width: usize) -> NormLayer {
        NormLayer { name: format!("{}.{name}", self.0), width }
    }
}

fn activation(fields: Fields, default: Activation) -> Result<Activation> {
    Ok(named_activation(&fields, "hidden_act")?.unwrap_or(default))
}

fn size(fields: Fields, key: &str, default: usize) -> Result<usize> {
    match fields.count(key)?.unwrap_or(default) {
        size @ ..=MAX_SIZE => Ok(size),
        size => Err(Error::new(format!("`{key}` is {size}; no vision tower has more than {MAX_SIZE}"))),
    }
}

fn indices(fields: Fields, key: &str, default: &[usize]) -> Result<Vec<usize>> {
    let Some(listed) = fields.list(key)? else {
        return Ok(default.into());
    };
    let parsed = listed.iter().map(|index| Some(index.as_u64()?.min(MAX_SIZE as u64) as usize));
    parsed
        .collect::<Option<_>>()
        .ok_or_else(|| Error::new(format!("`{key}` should be a list of integers; it is {}", short(&fields.0[key]))))
}
