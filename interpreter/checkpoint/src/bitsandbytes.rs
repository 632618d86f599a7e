//! Checkpoints that bitsandbytes has quantized to NF4: the description of each matrix, and the matrices that stay dense.
//!
//! A matrix `X.weight` holds two codes per byte, in row-major order. The tensors `X.weight.*` hold its scales and lookup tables.
//!
//! Under `bits: 4`, a matrix stays dense if the checkpoint left it so, or if the length of its rows is not a multiple
//! of 64. Q, K and V are stored together, so they all stay dense if one does, and the same holds for the gate and up
//! projections. The memory forecast takes this into account. The shipped programs default to `bits=4` for such a
//! checkpoint, unless an adapter is merged into it: quantizing again would round the merged weights.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use safetensors::Dtype;
use serde_json::Value;

use crate::header::{self, Header};
use crate::parameters::{self, WRAPPERS, WholeParameter};
use crate::quantization::{KEY, Quantization};
use crate::{Config, Error, Result, files};

/// Suffix of a matrix's [`QuantState`], as JSON.
pub const QUANT_STATE: &str = ".quant_state.bitsandbytes__nf4";
/// Suffix of the scale of each block, or of its 8-bit code if scales are nested.
pub const ABSMAX: &str = ".absmax";
/// Suffix of the values of the 16 codes.
pub const QUANT_MAP: &str = ".quant_map";
/// Suffix of the scale of each block of nested scales.
pub const NESTED_ABSMAX: &str = ".nested_absmax";
/// Suffix of the values of the 256 codes of nested scales.
pub const NESTED_QUANT_MAP: &str = ".nested_quant_map";

/// Elements of a row that share a scale under `bits: 4`.
const BLOCK: i64 = 64;

/// The description of a quantized matrix.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct QuantState {
    /// `[out, in]`, also in a family that stores its matrices transposed.
    pub shape: [i64; 2],
    /// Consecutive elements that share a scale. A block may span rows.
    pub block: i64,
    pub nested: Option<NestedScales>,
}

/// Double quantization: the scales are stored as 8-bit codes, with scales of their own.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NestedScales {
    /// Consecutive scales that share a scale.
    pub block: i64,
    /// The mean scale, which was subtracted before quantizing.
    pub offset: f32,
}

/// The layers' matrices that `bits: 4` must leave dense, so that it changes no weight of a bitsandbytes checkpoint.
///
/// These are the ones that the checkpoint has left unquantized or has quantized in other blocks, and those fused with them.
#[derive(Debug, Default)]
pub struct DenseMatrices {
    pub names: HashSet<String>,
    /// The number of dense elements outside the routed experts.
    pub elements: u64,
    /// The number of dense elements in the routed experts.
    pub expert_elements: u64,
}

/// Whether the checkpoint in `dir` is in this format.
pub fn is_nf4(dir: &Path) -> bool {
    Quantization::load(dir) == Ok(Some(Quantization::Nf4))
}

impl QuantState {
    /// Reads the states of all quantized matrices, by name. Fails unless each has all its tensors, in the sizes that it implies.
    pub fn all(header: &Header) -> Result<BTreeMap<String, QuantState>> {
        let mut states = BTreeMap::new();
        for (name, entry) in header {
            let invalid = |problem: String| {
                Error::new(format!("tensor {entry} {problem}")).help("copy or download the checkpoint again")
            };
            if let Some(matrix) = name.strip_suffix(ABSMAX)
                && !header.contains_key(&format!("{matrix}{QUANT_STATE}"))
            {
                return Err(invalid(format!("needs `{matrix}{QUANT_STATE}`")));
            }
            let Some(matrix) = name.strip_suffix(QUANT_STATE) else { continue };

            let json = entry.chunks().next().transpose()?.unwrap_or_default();
            let state = QuantState::parse(&json).ok_or_else(|| invalid("does not describe an NF4 matrix".into()))?;
            for (suffix, dtype, count) in state.tensors() {
                let size = count as usize * (dtype.bitsize() / 8);
                // `bnb_4bit_quant_storage` may disguise the bytes of codes as any dtype.
                let tensor = header.get(&format!("{matrix}{suffix}"));
                if !tensor.is_some_and(|tensor| tensor.size == size && (dtype == Dtype::U8 || tensor.dtype == dtype)) {
                    return Err(invalid(format!("needs `{matrix}{suffix}` with {count} elements in {dtype}")));
                }
            }
            states.insert(matrix.into(), state);
        }
        Ok(states)
    }

    fn parse(bytes: &[u8]) -> Option<QuantState> {
        let json: Value = serde_json::from_slice(bytes).ok()?;
        let size = |value: &Value| value.as_i64().filter(|size| (1..1 << 28).contains(size));
        let [rows, columns] = &json["shape"].as_array()?[..] else { return None };

        let nested = match json.get("nested_blocksize") {
            Some(block) => Some(NestedScales { block: size(block)?, offset: json["nested_offset"].as_f64()? as f32 }),
            None => None,
        };
        Some(QuantState { shape: [size(rows)?, size(columns)?], block: size(&json["blocksize"])?, nested })
    }

    /// The suffix, the dtype and the length of each tensor of the matrix.
    fn tensors(&self) -> Vec<(&'static str, Dtype, u64)> {
        let elements = (self.shape[0] * self.shape[1]) as u64;
        let blocks = elements.div_ceil(self.block as u64);

        let mut tensors = vec![("", Dtype::U8, elements.div_ceil(2)), (QUANT_MAP, Dtype::F32, 16)];
        match self.nested {
            None => tensors.push((ABSMAX, Dtype::F32, blocks)),
            Some(nested) => tensors.extend([
                (ABSMAX, Dtype::U8, blocks),
                (NESTED_ABSMAX, Dtype::F32, blocks.div_ceil(nested.block as u64)),
                (NESTED_QUANT_MAP, Dtype::F32, 256),
            ]),
        }
        tensors
    }
}

impl DenseMatrices {
    /// Finds the dense matrices of the checkpoint in `dir`. Any other format has none.
    pub fn of(dir: &Path, config: &Config) -> Result<DenseMatrices> {
        if !is_nf4(dir) {
            return Ok(DenseMatrices::default());
        }
        let Some(header) = header::of_checkpoint(dir)? else {
            return Ok(DenseMatrices::announced(dir, config));
        };

        let states = QuantState::all(&header)?;
        let in_same_blocks = states.iter().filter(|(_, state)| state.block == BLOCK);
        let quantized: HashSet<String> = in_same_blocks.map(|(name, _)| within_body(name, config)).collect();
        Ok(DenseMatrices::select(config, |name| !quantized.contains(name)))
    }

    /// An estimate from `config.json`, for a plan that is made before the weights are downloaded.
    fn announced(dir: &Path, config: &Config) -> DenseMatrices {
        let bytes = std::fs::read(dir.join(files::CONFIG)).unwrap_or_default();
        let json: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let listed = json[KEY]["llm_int8_skip_modules"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let mut skipped = Vec::from_iter(listed.map(|module| format!(".{}.", within_body(module, config))));

        // transformers 5 stacks experts in bare parameters, which bitsandbytes leaves alone.
        if json["transformers_version"].as_str().is_some_and(|version| !version.starts_with("4.")) {
            skipped.push(".experts.".into());
        }
        DenseMatrices::select(config, |name| {
            let name = format!(".{name}");
            skipped.iter().any(|module| name.contains(module))
        })
    }

    /// Collects the dense matrices and those fused with them. `is_unquantized` takes a name from [`within_body`].
    fn select(config: &Config, is_unquantized: impl Fn(&str) -> bool) -> DenseMatrices {
        let is_dense = |matrix: &WholeParameter| {
            let has_blocks_across_rows = matrix.shape[1] % BLOCK != 0;
            has_blocks_across_rows || is_unquantized(&within_body(&matrix.name, config))
        };

        let mut dense = DenseMatrices::default();
        for (param, fused) in parameters::of_layers(config) {
            if param.is_linear() && fused.iter().any(is_dense) {
                match param.stack {
                    Some(_) => dense.expert_elements += param.elements(),
                    None => dense.elements += param.elements(),
                }
                dense.names.extend(fused.into_iter().map(|matrix| matrix.name));
            }
        }
        dense
    }
}

/// A name without wrappers and without the prefix of the decoder's body, such as `layers.0.mlp`.
fn within_body(name: &str, config: &Config) -> String {
    let plain = Vec::from_iter(name.split('.').filter(|part| !WRAPPERS.contains(part))).join(".");
    plain.trim_start_matches(config.family.names.body).into()
}
