//! Reading a safetensors file: the header is kept, and tensors are read on demand.

use std::collections::HashMap;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rlhf_base::save_index::damaged;
use rlhf_checkpoint::files::MAX_HEADER_BYTES;
use safetensors::tensor::{Dtype as Stored, Metadata, TensorInfo};
use tch::{Device, Kind, Tensor};

use crate::architecture::{SCALAR_HEAD, several_labels};
use crate::fault::{Fault, Result};
use crate::io::block_checksums::VerifiedBlocks;
use crate::io::rectangle::Rectangle;

/// Bytes that are read or compared at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// Bytes of one sample of a tensor.
const SAMPLE: usize = 512;

/// An open safetensors file.
pub(crate) struct SafetensorsFile {
    path: PathBuf,
    file: File,
    /// Bytes before the first tensor.
    start: u64,
    tensors: HashMap<String, TensorInfo>,
    metadata: HashMap<String, String>,
}

/// A tensor of a file as it is stored. Displays as its name and the file's path.
#[derive(Clone)]
pub struct RawTensor {
    pub name: String,
    file: Arc<SafetensorsFile>,
    /// The checksums of a rectangle of a resume state.
    pub(super) blocks: Option<Arc<VerifiedBlocks>>,
}

impl SafetensorsFile {
    /// Reads and validates the header; an error says how the file is broken.
    pub(crate) fn open(path: &Path) -> Result<Arc<SafetensorsFile>> {
        let broken = |why: String| {
            let fault = Fault::new(format!("`{}` {why}", path.display()));
            fault.help("copy or download the file again")
        };
        let mut file = File::open(path).map_err(|e| Fault::io(format!("cannot read `{}`", path.display()), &e))?;
        let size = file.metadata()?.len();
        let mut length = [0; 8];
        file.read_exact(&mut length).map_err(|_| broken(format!("is truncated: {size} bytes")))?;
        let header = u64::from_le_bytes(length);
        if header.checked_add(8).is_none_or(|end| end > size) {
            return Err(match &length {
                b"version " => Fault::new(format!("`{}` is a Git LFS pointer", path.display()))
                    .help("`git lfs pull` in its repository fetches the weights"),
                [b'<', b'!' | b'h' | b'H', ..] => broken("is a web page, not weights".into()),
                _ => broken(format!("is truncated: it has {size} bytes and its header alone should have {header}")),
            });
        }
        if header > MAX_HEADER_BYTES {
            return Err(broken("is not a safetensors file: its header is too long".into()));
        }
        let mut bytes = vec![0; header as usize];
        file.read_exact(&mut bytes)?;
        let metadata: Metadata =
            serde_json::from_slice(&bytes).map_err(|e| broken(format!("is not a safetensors file: {e}")))?;
        let start = 8 + header;
        let end = start + metadata.data_len() as u64;
        if end > size {
            return Err(broken(format!("is truncated: it has {size} bytes and its tensors need {end}")));
        }
        let tensors = metadata.tensors();
        Ok(Arc::new(SafetensorsFile {
            path: path.to_path_buf(),
            file,
            start,
            tensors: tensors.into_iter().map(|(n, t)| (n, t.clone())).collect(),
            metadata: metadata.metadata().clone().unwrap_or_default(),
        }))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn metadata(&self, key: &str) -> Option<&str> {
        self.metadata.get(key).map(String::as_str)
    }

    /// The tensors, sorted by name.
    pub(crate) fn tensors(self: &Arc<Self>) -> Vec<RawTensor> {
        let mut names: Vec<&String> = self.tensors.keys().collect();
        names.sort_unstable();
        names.into_iter().filter_map(|name| self.get(name)).collect()
    }

    pub(crate) fn get(self: &Arc<Self>, name: &str) -> Option<RawTensor> {
        self.tensors.contains_key(name).then(|| RawTensor { name: name.into(), file: self.clone(), blocks: None })
    }
}

impl RawTensor {
    pub(crate) fn shape(&self) -> Vec<i64> {
        self.info().shape.iter().map(|&len| len as i64).collect()
    }

    pub(crate) fn dtype(&self) -> Stored {
        self.info().dtype
    }

    /// The dtype, if it is floating point or int64.
    pub(crate) fn kind(&self) -> Result<Kind> {
        match self.dtype() {
            Stored::I64 => Ok(Kind::Int64),
            _ => self.float_kind(),
        }
    }

    /// The dtype, if it is floating point of at least 16 bits.
    pub(crate) fn float_kind(&self) -> Result<Kind> {
        match self.dtype() {
            Stored::F32 => Ok(Kind::Float),
            Stored::BF16 => Ok(Kind::BFloat16),
            Stored::F16 => Ok(Kind::Half),
            Stored::F64 => Ok(Kind::Double),
            other => {
                let fault = Fault::new(format!("tensor {self} is stored as {other:?}"));
                Err(fault.help(match other {
                    Stored::F8_E4M3 => "FP8 weights need their `quantization_config` in config.json",
                    _ => "supported: F32, BF16, F16, F64",
                }))
            }
        }
    }

    /// Fails if `found`, its shape after any dequantization, is not the `wanted` one.
    pub(crate) fn expect_shape(&self, found: &[i64], wanted: &[i64]) -> Result<()> {
        match found {
            _ if found == wanted => Ok(()),
            [labels, _] if *labels != 1 && self.name.starts_with(SCALAR_HEAD) => {
                let place = format!(" in `{}`", self.file.path.display());
                Err(several_labels(&place, *labels as usize).into())
            }
            _ => {
                let message = format!("tensor {self} has shape {found:?}; config.json implies {wanted:?}");
                Err(Fault::new(message).help("a size that config.json leaves out is its family's default"))
            }
        }
    }

    /// Whether both are identical, bit for bit.
    pub(crate) fn is_same(&self, other: &RawTensor) -> Result<bool> {
        if (self.dtype(), self.shape()) != (other.dtype(), other.shape()) {
            return Ok(false);
        }
        let (mut a, mut b) = (vec![0; CHUNK_BYTES], vec![0; CHUNK_BYTES]);
        for at in (0..self.size()).step_by(CHUNK_BYTES) {
            let count = CHUNK_BYTES.min(self.size() - at);
            self.bytes(at, &mut a[..count])?;
            other.bytes(at, &mut b[..count])?;
            if a[..count] != b[..count] {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads a floating-point tensor that must have this shape.
    pub(crate) fn read(&self, shape: &[i64]) -> Result<Tensor> {
        self.expect_shape(&self.shape(), shape)?;
        self.contiguous(0, shape, self.float_kind()?)
    }

    /// Reads it in its own shape; it may hold indices.
    pub(crate) fn whole(&self) -> Result<Tensor> {
        self.contiguous(0, &self.shape(), self.kind()?)
    }

    /// Reads, as elements of `kind`, a rectangle of the matrix that begins at element `first` and has so many `columns`. No other
    /// bytes are read.
    pub(crate) fn rectangle(&self, kind: Kind, (first, columns): (i64, i64), rectangle: &Rectangle) -> Result<Tensor> {
        let width = kind.elt_size_in_bytes();
        let start = |row: i64| (first + row * columns + rectangle.columns.start) as usize * width;
        let [rows, own] = rectangle.shape();
        if own == columns {
            return self.contiguous(start(rectangle.rows.start), &[rows, own], kind);
        }
        let tensor = Tensor::f_empty([rows, own], (kind, Device::Cpu))?;
        let row_bytes = own as usize * width;
        let together = (CHUNK_BYTES / row_bytes.max(1)).max(1);
        for before in (0..rows).step_by(together) {
            let count = (rows - before).min(together as i64);
            let mut bytes = vec![0; count as usize * row_bytes];
            for (row, bytes) in (rectangle.rows.start + before..).zip(bytes.chunks_mut(row_bytes)) {
                self.bytes(start(row), bytes)?;
            }
            tensor.narrow(0, before, count).copy_(&Tensor::f_from_data_size(&bytes, &[count, own], kind)?);
        }
        Ok(tensor)
    }

    /// Reads `count` evenly spaced samples of its bytes, including the first and last; all bytes of a small tensor.
    pub(crate) fn samples(&self, count: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; (count * SAMPLE).min(self.size())];
        let left_out = self.size() - bytes.len();
        for (i, sample) in bytes.chunks_mut(SAMPLE).enumerate() {
            self.bytes(i * SAMPLE + left_out * i / (count - 1).max(1), sample)?;
        }
        Ok(bytes)
    }

    pub(super) fn all_bytes(&self) -> Result<Vec<u8>> {
        let mut bytes = vec![0; self.size()];
        self.bytes(0, &mut bytes)?;
        Ok(bytes)
    }

    fn info(&self) -> &TensorInfo {
        &self.file.tensors[&self.name]
    }

    /// The length in bytes.
    pub(super) fn size(&self) -> usize {
        let (from, to) = self.info().data_offsets;
        to - from
    }

    /// Reads consecutive elements from byte `from` on, in chunks: the heap would keep a second copy of an embedding.
    fn contiguous(&self, from: usize, shape: &[i64], kind: Kind) -> Result<Tensor> {
        let tensor = Tensor::f_empty(shape, (kind, Device::Cpu))?;
        let (flat, width) = (tensor.view(-1), kind.elt_size_in_bytes());
        let size = tensor.numel() * width;
        let mut bytes = vec![0; CHUNK_BYTES.min(size)];
        for at in (0..size).step_by(CHUNK_BYTES) {
            let chunk = &mut bytes[..CHUNK_BYTES.min(size - at)];
            self.bytes(from + at, chunk)?;
            let count = (chunk.len() / width) as i64;
            flat.narrow(0, (at / width) as i64, count).copy_(&Tensor::f_from_data_size(chunk, &[count], kind)?);
        }
        Ok(tensor)
    }

    /// Fills `bytes` from byte `from` of this tensor on.
    fn bytes(&self, from: usize, bytes: &mut [u8]) -> Result<()> {
        let start = self.file.start + self.info().data_offsets.0 as u64;
        let read = |from: usize, bytes: &mut [u8]| self.file.file.read_exact_at(bytes, start + from as u64);
        let Some(blocks) = &self.blocks else {
            return Ok(read(from, bytes)?);
        };
        Ok(blocks.read(from, bytes, read).map_err(|e| damaged(&self.file.path, format!("in `{}`: {e}", self.name)))?)
    }
}

impl fmt::Display for RawTensor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}` in `{}`", self.name, self.file.path.display())
    }
}
