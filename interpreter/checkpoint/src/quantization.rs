//! The `quantization_config` of a checkpoint: FP8, MXFP4 and NF4 weights are dequantized on loading, other formats are refused.
//!
//! The method `fp8` has E4M3 weights, with scales per block, channel or tensor that are floats or E8M0.
//! `compressed-tensors` is accepted with E4M3 weights (8-bit `float`), and scales per block, group, channel or tensor.
//! `mxfp4` has E2M1 weights for the experts only, with one E8M0 scale per 32 inputs. `bitsandbytes` is accepted with
//! NF4 weights, and scales per block that are f32 or nested. Its FP4 is refused, as are GPTQ, AWQ, NVFP4 and integer
//! formats.
//!
//! Each rank dequantizes its own shard, and rounds it to the nearest number of the model's dtype. Scales for
//! activations and for the KV cache are ignored.

use std::path::Path;

use serde_json::Value;

use crate::fields::{Fields, short};
use crate::{Error, Result, files};

/// The key in `config.json`.
pub const KEY: &str = "quantization_config";

/// transformers' default for `weight_block_size`.
const DEFAULT_BLOCK: [usize; 2] = [128, 128];

/// The format of a checkpoint's quantized tensors. Any tensor may also be stored unquantized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quantization {
    /// E4M3 values with a scale per tensor, per channel or per block.
    Fp8 {
        /// Rows and columns of a block; the last block along an axis may be smaller.
        block: [usize; 2],
    },
    /// E2M1 values with an E8M0 scale per 32 inputs, as in gpt-oss.
    Mxfp4,
    /// 4-bit NormalFloat in the files of [bitsandbytes](crate::bitsandbytes).
    Nf4,
}

impl Quantization {
    /// Reads the format of the checkpoint in `dir`. A `config.json` that cannot be read is for [`crate::Config::load`] to report.
    pub fn load(dir: &Path) -> Result<Option<Quantization>> {
        let bytes = std::fs::read(dir.join(files::CONFIG)).unwrap_or_default();
        Quantization::from_json(&serde_json::from_slice(&bytes).unwrap_or_default())
    }

    /// Reads the format from the contents of a `config.json`, or else from its `text_config`.
    pub fn from_json(json: &Value) -> Result<Option<Quantization>> {
        let config = Fields::new(json).get(KEY).or(Fields::new(&json["text_config"]).get(KEY));
        let format = config.map(|config| of_method(Fields::new(config))).transpose();
        format.map_err(|error| error.context(&format!("`{KEY}`")))
    }
}

fn of_method(config: Fields) -> Result<Quantization> {
    let block = match config.text("quant_method")? {
        Some("mxfp4") => return Ok(Quantization::Mxfp4),
        Some("bitsandbytes") => return bitsandbytes(config),
        Some("fp8") => {
            expect(config, "fmt", "e4m3".into())?;
            expect(config, "expert_dtype", "fp8".into())?;
            block_size(config, "weight_block_size")?
        }
        Some("compressed-tensors") => compressed_tensors(config)?,
        Some(method) => return Err(unsupported(&format!("`quant_method` `{method}`"))),
        None => return Err(unsupported("a format without `quant_method`")),
    };
    let block = block.unwrap_or(DEFAULT_BLOCK);
    Ok(Quantization::Fp8 { block })
}

fn bitsandbytes(config: Fields) -> Result<Quantization> {
    let is_4_bit = config.bool_or("load_in_4bit", config.bool_or("_load_in_4bit", false)?)?;
    let format = if is_4_bit { config.text("bnb_4bit_quant_type")?.unwrap_or("fp4") } else { "int8" };
    match format {
        "nf4" => Ok(Quantization::Nf4),
        _ => Err(unsupported(&format!("bitsandbytes in {format}"))),
    }
}

/// Checks that all weights are FP8, and returns their block size where they have one.
fn compressed_tensors(config: Fields) -> Result<Option<[usize; 2]>> {
    // Transforms rotate the activations at run time, so dequantizing the weights would not be enough.
    let transforms = config.object("transform_config")?;
    if transforms.is_some_and(|transforms| !transforms.is_empty()) {
        return Err(unsupported("`transform_config`"));
    }
    let sparsity = Fields::new(&config.0["sparsity_config"]);
    expect(sparsity, "format", "dense".into())?;

    let mut block = None;
    for (_, group) in config.object("config_groups")?.into_iter().flatten() {
        let Some(weights) = Fields::new(group).get("weights").map(Fields::new) else {
            continue;
        };
        let kind = weights.text("type")?.unwrap_or("int");
        let bits = weights.count("num_bits")?.unwrap_or(8);
        if (kind, bits) != ("float", 8) {
            return Err(unsupported(&format!("compressed-tensors in {kind}{bits}")));
        }
        expect(weights, "symmetric", true.into())?;

        let group_block = match weights.text("strategy")? {
            Some("group") => weights.count("group_size")?.map(|size| [1, size]),
            _ => block_size(weights, "block_structure")?,
        };
        if group_block.is_some() && block.is_some() && group_block != block {
            return Err(unsupported("more than one block size"));
        }
        block = block.or(group_block);
    }
    Ok(block)
}

fn block_size(config: Fields, key: &str) -> Result<Option<[usize; 2]>> {
    let Some(value) = config.get(key) else {
        return Ok(None);
    };
    match serde_json::from_value::<[u32; 2]>(value.clone()) {
        Ok(block) if !block.contains(&0) => Ok(Some(block.map(|size| size as usize))),
        _ => Err(Error::new(format!("`{key}` should be two positive numbers; it is {}", short(value)))),
    }
}

/// Refuses `key` unless it is absent or has the supported value.
fn expect(config: Fields, key: &str, supported: Value) -> Result<()> {
    match config.get(key).filter(|value| **value != supported) {
        Some(value) => Err(unsupported(&format!("`{key}` {}", short(value)))),
        None => Ok(()),
    }
}

fn unsupported(what: &str) -> Error {
    Error::new(format!("{what} is not supported"))
        .help("use the model's bf16, FP8, MXFP4 or NF4 checkpoint; `bits: 4` in `lora:` quantizes it for training")
}
