//! The tensors in the weight files of a checkpoint. A quantized tensor appears as in the unquantized checkpoint: under its plain
//! name, in its dequantized shape, and without its scales.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use rlhf_checkpoint::bitsandbytes::QuantState;
use rlhf_checkpoint::quantization::Quantization;
use rlhf_checkpoint::{files, header};
use safetensors::tensor::Dtype as Stored;
use tch::{Kind, Tensor};

use crate::fault::{Fault, Result};
use crate::io::bitsandbytes::Nf4Dequantizer;
use crate::io::dequantize::Dequantizer;
use crate::io::rectangle::Rectangle;
use crate::io::tensor_file::{RawTensor, SafetensorsFile};

/// Name suffixes of an FP8 checkpoint's tensors that dequantization does not need: the scales of activations and of the KV cache,
/// and zero points, which are 0.
const UNUSED: [&str; 9] = [
    "activation_scale",
    ".input_scale",
    ".output_scale",
    ".q_scale",
    ".k_scale",
    ".v_scale",
    ".kv_scale",
    ".prob_scale",
    "_zero_point",
];

/// Help for a checkpoint that lacks a tensor.
pub(crate) const INCOMPLETE: &str = "copy or download the checkpoint again, or save it again in full";

/// A tensor of a checkpoint, which is read on demand.
#[derive(Clone)]
pub struct CheckpointTensor {
    pub name: String,
    /// The elements, or the codes of a quantized tensor.
    pub raw: RawTensor,
    encoding: Encoding,
}

/// The way from a tensor's stored bytes to its elements.
#[derive(Clone)]
enum Encoding {
    Plain,
    /// FP8 or MXFP4.
    BlockFloat(Dequantizer),
    Nf4(Nf4Dequantizer),
}

impl CheckpointTensor {
    /// Lists the tensors of the checkpoint in `dir`, by file and then by name. Reads no weights.
    pub(crate) fn list(dir: &Path) -> Result<Vec<CheckpointTensor>> {
        let mut raw_tensors = vec![];
        for path in weight_paths(dir)? {
            raw_tensors.extend(SafetensorsFile::open(&path)?.tensors());
        }
        let quantization = Quantization::load(dir)?;
        if let Some(Quantization::Fp8 { .. }) = quantization {
            raw_tensors.retain(|raw| !UNUSED.iter().any(|suffix| raw.name.ends_with(suffix)));
        }
        let nf4_states = match quantization {
            Some(Quantization::Nf4) => QuantState::all(&header::of_checkpoint(dir)?.unwrap_or_default())?,
            _ => Default::default(),
        };

        // Scales may be in another file than their codes.
        let by_name: HashMap<&str, _> = raw_tensors.iter().map(|raw| (&*raw.name, raw)).collect();
        let mut scale_names = HashSet::new();
        let mut scales = |raw: &RawTensor, name: &str, suffixes: &[&str]| {
            let mut names = suffixes.iter().map(|suffix| format!("{name}{suffix}"));
            let tensor = names.find_map(|name| by_name.get(&*name)).ok_or_else(|| {
                let message = format!("tensor {raw} has no scales `{name}{}`", suffixes[0]);
                Fault::new(message).help(INCOMPLETE)
            })?;
            scale_names.insert(tensor.name.clone());
            Result::Ok(RawTensor::clone(tensor))
        };

        let mut tensors = vec![];
        for raw in &raw_tensors {
            let packed = raw.name.strip_suffix("_blocks");
            let (name, encoding) = match (quantization, raw.dtype(), packed) {
                (Some(Quantization::Fp8 { block }), Stored::F8_E4M3, _) => {
                    // `_scale_inv` is a multiplier like `_scale`, despite its name.
                    let scales = scales(raw, &raw.name, &["_scale_inv", "_scale"])?;
                    (&*raw.name, Encoding::BlockFloat(Dequantizer::fp8(raw, scales, block)?))
                }
                (Some(Quantization::Mxfp4), Stored::U8, Some(name)) => {
                    let scales = scales(raw, name, &["_scales"])?;
                    (name, Encoding::BlockFloat(Dequantizer::mxfp4(raw, scales)?))
                }
                (Some(Quantization::Nf4), ..) if nf4_states.contains_key(&raw.name) => {
                    let find = |suffix: &str| scales(raw, &raw.name, &[suffix]);
                    (&*raw.name, Encoding::Nf4(Nf4Dequantizer::new(nf4_states[&raw.name], find)?))
                }
                _ => (&*raw.name, Encoding::Plain),
            };
            tensors.push(CheckpointTensor { name: name.into(), raw: raw.clone(), encoding });
        }

        tensors.retain(|tensor| !scale_names.contains(&tensor.name));
        Ok(tensors)
    }

    pub(crate) fn shape(&self) -> Vec<i64> {
        match &self.encoding {
            Encoding::Plain => self.raw.shape(),
            Encoding::BlockFloat(dequantizer) => dequantizer.shape.clone(),
            Encoding::Nf4(dequantizer) => dequantizer.state.shape.to_vec(),
        }
    }

    pub(crate) fn is_quantized(&self) -> bool {
        !matches!(self.encoding, Encoding::Plain)
    }

    pub(crate) fn is_nf4(&self) -> bool {
        matches!(self.encoding, Encoding::Nf4(_))
    }

    /// The dtype in which it is copied into a saved model of `dtype`: its own, unless it is quantized.
    pub(crate) fn saved_kind(&self, dtype: Kind) -> Result<Kind> {
        if self.is_quantized() { Ok(dtype) } else { self.raw.kind() }
    }

    /// Fails unless it has this shape and a floating-point or quantized dtype.
    pub(crate) fn expect(&self, shape: &[i64]) -> Result<()> {
        self.raw.expect_shape(&self.shape(), shape)?;
        if self.is_quantized() { Ok(()) } else { self.raw.float_kind().map(drop) }
    }

    /// Whether both are stored identically, bit for bit.
    pub(crate) fn is_same(&self, other: &CheckpointTensor) -> Result<bool> {
        let same_scales = match (&self.encoding, &other.encoding) {
            (Encoding::Nf4(a), Encoding::Nf4(b)) => a.is_same(b)?,
            (Encoding::BlockFloat(a), Encoding::BlockFloat(b)) => a.scales.is_same(&b.scales)?,
            _ => true,
        };
        Ok(same_scales && self.raw.is_same(&other.raw)?)
    }

    /// Reads all of it: in f32 if it is quantized, else in its own dtype.
    pub(crate) fn whole(&self) -> Result<Tensor> {
        if !self.is_quantized() {
            return self.raw.whole();
        }
        let shape = self.shape();
        let (stack, columns) = shape.split_at(shape.len() - 1);
        let rectangle = Rectangle::whole(&[stack.iter().product(), columns[0]]);
        Ok(self.rectangle((0, columns[0]), &rectangle)?.view(&shape[..]))
    }

    /// Reads at least one row of a matrix.
    pub(crate) fn rows(&self, rows: &[i64]) -> Result<Tensor> {
        if !self.is_quantized() {
            return self.raw.rows(rows);
        }
        let width = self.shape()[1];
        let rows =
            rows.iter().map(|row| self.rectangle((0, width), &Rectangle { rows: *row..row + 1, columns: 0..width }));
        Ok(Tensor::cat(&rows.collect::<Result<Vec<_>>>()?, 0))
    }

    /// Reads a rectangle of the matrix that begins at element `first` and is `columns` wide; f32 if the tensor is quantized.
    /// The matrix consists of whole rows of the tensor.
    pub(crate) fn rectangle(&self, (first, columns): (i64, i64), wanted: &Rectangle) -> Result<Tensor> {
        let within_tensor = || {
            assert!(self.shape().last() == Some(&columns) && first % columns == 0);
            let first_row = first / columns;
            Rectangle {
                rows: first_row + wanted.rows.start..first_row + wanted.rows.end,
                columns: wanted.columns.clone(),
            }
        };
        match &self.encoding {
            Encoding::Plain => self.raw.rectangle(self.raw.float_kind()?, (first, columns), wanted),
            Encoding::BlockFloat(dequantizer) => dequantizer.read(&self.raw, &within_tensor()),
            Encoding::Nf4(dequantizer) => dequantizer.read(&self.raw, &within_tensor()),
        }
    }
}

/// The weight files of a checkpoint: `model.safetensors`, or the shards that its index names.
pub(crate) fn weight_paths(dir: &Path) -> Result<Vec<PathBuf>> {
    let single = dir.join(files::WEIGHTS);
    let index = dir.join(files::INDEX);
    if single.is_file() {
        return Ok(vec![single]);
    }
    if !index.is_file() {
        let has_pickle = dir.join("pytorch_model.bin").is_file();
        let fault = Fault::new(format!("no weights in `{}`", dir.display()));
        return Err(fault.help(if has_pickle {
            "pytorch_model.bin is not supported: save the model again as safetensors"
        } else {
            "expected model.safetensors, or model.safetensors.index.json with its shards"
        }));
    }

    let text = std::fs::read_to_string(&index)?;
    let json: serde_json::Value =
        serde_json::from_str(&text).map_err(|e| Fault::new(format!("`{}` is not JSON: {e}", index.display())))?;
    let map = json.get("weight_map").and_then(|m| m.as_object());
    let file_names = map.into_iter().flatten().filter_map(|(_, f)| f.as_str());
    let file_names: BTreeSet<&str> = file_names.collect();

    if file_names.is_empty() {
        return Err(Fault::new(format!("`{}` names no files", index.display())));
    }
    if let Some(file) = file_names.iter().find(|file| !dir.join(file).is_file()) {
        let index = index.display();
        let fault = Fault::new(format!("`{index}` names `{file}`, which is missing"));
        return Err(fault.help("copy or download the file as well"));
    }
    Ok(file_names.into_iter().map(|file| dir.join(file)).collect())
}

#[cfg(test)]
mod tests {
    use safetensors::tensor::{TensorView, serialize_to_file};
    use tch::Device;

    use super::*;

    /// Compares every rectangle between the given edges, in each matrix of the tensor.
    fn assert_reads(tensor: &CheckpointTensor, expected: &Tensor, edges: &[i64]) -> Result<()> {
        assert!(tensor.whole()?.equal(expected), "{}", tensor.name);

        let &[rows, columns] = expected.size().last_chunk().expect("matrices");
        let ranges = |len: i64| {
            let edges = edges.iter().copied().filter(move |edge| *edge < len);
            let edges = edges.chain([len]);
            let from = |start| edges.clone().map(move |end| start..end);
            let pairs = edges.clone().flat_map(from);
            pairs.filter(|range| !range.is_empty()).collect::<Vec<_>>()
        };

        for (index, matrix) in (0..).zip(expected.view([-1, rows, columns]).unbind(0)) {
            for row_range in ranges(rows) {
                for column_range in ranges(columns) {
                    let wanted = Rectangle { rows: row_range.clone(), columns: column_range };
                    let read = tensor.rectangle((index * rows * columns, columns), &wanted)?;
                    assert!(read.equal(&wanted.of(&matrix)), "{}", wanted.label(&tensor.name));
                }
            }
        }
        Ok(())
    }

    /// `tests/reference/quantized.py` and `foreign_fixtures.py` beside it wrote the fixtures.
    #[test]
    fn dequantize_matches_transformers_for_all_codes_and_scale_layouts() -> Result<()> {
        let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("../runtime/tests/fixtures/quantized");
        for name in ["tensors-fp8", "tensors-mxfp4", "tensors-nf4"] {
            let [quantized, plain] =
                ["quantized", "dequantized"].map(|form| CheckpointTensor::list(&fixtures.join(name).join(form)));
            let quantized = quantized?;
            let plain = plain?;
            assert_eq!(quantized.len(), plain.len());
            for (tensor, expected) in quantized.iter().zip(&plain) {
                assert_eq!((&tensor.name, tensor.shape()), (&expected.name, expected.shape()));
                assert_reads(tensor, &expected.whole()?, &[0, 1, 4, 7, 33, 64])?;
            }
        }
        Ok(())
    }

    #[test]
    fn dequantize_matches_libtorch_across_chunks_and_partial_blocks() -> Result<()> {
        let rows = 1100;
        let columns = 1000;
        let like = (Kind::Float, Device::Cpu);
        let codes: Vec<u8> = (0..rows * columns).map(|i| (i % 251 % 127 + i % 2 * 128) as u8).collect();
        let scales = Tensor::linspace(0.001, 0.9, 9 * 8, like).view([9, 8]);
        let mut bytes = [0; 9 * 8 * 4];
        scales.copy_data_u8(&mut bytes, 9 * 8);
        let views = [
            ("w", TensorView::new(Stored::F8_E4M3, vec![rows, columns], &codes)),
            ("w_scale_inv", TensorView::new(Stored::F32, vec![9, 8], &bytes)),
        ];
        let dir = tempfile::tempdir()?;
        let views = views.map(|(name, view)| (name, view.expect("shape and bytes agree")));
        serialize_to_file(views, None, &dir.path().join(files::WEIGHTS)).expect("a small file");
        let config = r#"{"quantization_config": {"quant_method": "fp8"}}"#;
        std::fs::write(dir.path().join(files::CONFIG), config)?;

        let shape = [rows as i64, columns as i64];
        let values = Tensor::from_data_size(&codes, &shape, Kind::Float8e4m3fn).to_kind(Kind::Float);
        let expected = values * Rectangle::whole(&shape).of(&scales.kron(&Tensor::ones([128, 128], like)));
        assert_reads(&CheckpointTensor::list(dir.path())?[0], &expected, &[0, 900])
    }
}
