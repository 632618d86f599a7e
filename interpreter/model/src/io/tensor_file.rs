//! Reading a safetensors file: the header is kept, and tensors are read on demand.

use std::collections::HashMap;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use rlhf_base::save_index::damaged;
use rlhf_checkpoint::files::MAX_HEADER_BYTES;
use rlhf_kernels::parallel;
use safetensors::tensor::{Dtype as Stored, Metadata, TensorInfo};
use tch::{Device, Kind, Tensor};

use crate::architecture::{SCALAR_HEAD, several_labels};
use crate::fault::{Fault, Result};
use crate::io::block_checksums::VerifiedBlocks;
use crate::io::rectangle::Rectangle;

/// Bytes that are read or compared at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// Bytes of one sample of a tensor.
const SAMPLE_BYTES: usize = 512;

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
        let broken = |problem: String| {
            let fault = Fault::new(format!("`{}` {problem}", path.display()));
            fault.help(rlhf_checkpoint::files::replacement_advice(path))
        };
        let mut file = File::open(path).map_err(|e| Fault::io(format!("cannot read `{}`", path.display()), &e))?;
        let size = file.metadata()?.len();

        let mut length = [0; 8];
        file.read_exact(&mut length).map_err(|_| broken(format!("is truncated: {size} bytes")))?;
        let header_bytes = u64::from_le_bytes(length);
        if header_bytes.checked_add(8).is_none_or(|end| end > size) {
            return Err(match &length {
                b"version " => Fault::new(format!("`{}` is a Git LFS pointer", path.display()))
                    .help("`git lfs pull` in its repository fetches the weights"),
                [b'<', b'!' | b'h' | b'H', ..] => broken("is a web page, not weights".into()),
                _ => {
                    broken(format!("is truncated: it has {size} bytes and its header alone should have {header_bytes}"))
                }
            });
        }
        if header_bytes > MAX_HEADER_BYTES {
            return Err(broken("is not a safetensors file: its header is too long".into()));
        }

        let mut bytes = vec![0; header_bytes as usize];
        file.read_exact(&mut bytes)?;
        let metadata: Metadata =
            serde_json::from_slice(&bytes).map_err(|e| broken(format!("is not a safetensors file: {e}")))?;
        let start = 8 + header_bytes;
        let end = start + metadata.data_len() as u64;
        if end > size {
            return Err(broken(format!("is truncated: it has {size} bytes and its tensors need {end}")));
        }
        if end < size {
            return Err(broken(format!("is damaged: it has {size} bytes and its tensors end at {end}")));
        }

        let tensors = metadata.tensors();
        Ok(Arc::new(SafetensorsFile {
            path: path.to_path_buf(),
            file,
            start,
            tensors: tensors.into_iter().map(|(name, info)| (name, info.clone())).collect(),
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

    /// Fails if `actual`, its shape after any dequantization, is not the `expected` one.
    pub(crate) fn expect_shape(&self, actual: &[i64], expected: &[i64]) -> Result<()> {
        match actual {
            _ if actual == expected => Ok(()),
            [labels, _] if *labels != 1 && self.name.starts_with(SCALAR_HEAD) => {
                let place = format!(" in `{}`", self.file.path.display());
                Err(several_labels(&place, *labels as usize).into())
            }
            _ => {
                let message = format!("tensor {self} has shape {actual:?}; config.json implies {expected:?}");
                Err(Fault::new(message).help("a size that config.json leaves out is its family's default"))
            }
        }
    }

    /// Whether both are identical, bit for bit.
    pub(crate) fn is_same(&self, other: &RawTensor) -> Result<bool> {
        if (self.dtype(), self.shape()) != (other.dtype(), other.shape()) {
            return Ok(false);
        }

        let mut a = vec![0; CHUNK_BYTES];
        let mut b = vec![0; CHUNK_BYTES];
        for offset in (0..self.size()).step_by(CHUNK_BYTES) {
            let count = CHUNK_BYTES.min(self.size() - offset);
            self.bytes(offset, &mut a[..count])?;
            other.bytes(offset, &mut b[..count])?;
            if a[..count] != b[..count] {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Reads a floating-point tensor that must have this shape.
    pub(crate) fn read(&self, shape: &[i64]) -> Result<Tensor> {
        self.expect_shape(&self.shape(), shape)?;
        self.read_contiguous(0, shape, self.float_kind()?)
    }

    /// Reads the whole tensor in its stored shape and dtype, which may be int64.
    pub(crate) fn whole(&self) -> Result<Tensor> {
        self.read_contiguous(0, &self.shape(), self.kind()?)
    }

    /// Reads, as elements of `kind`, a rectangle of the matrix that begins at element `first` and is `columns` wide. No other
    /// bytes are read.
    pub(crate) fn rectangle(&self, kind: Kind, (first, columns): (i64, i64), rectangle: &Rectangle) -> Result<Tensor> {
        let element_bytes = kind.elt_size_in_bytes();
        let start = |row: i64| (first + row * columns + rectangle.columns.start) as usize * element_bytes;
        let [rows, width] = rectangle.shape();
        if width == columns {
            return self.read_contiguous(start(rectangle.rows.start), &[rows, width], kind);
        }

        // Partial rows are not contiguous in the file, so each takes its own read.
        let tensor = Tensor::f_empty([rows, width], (kind, Device::Cpu))?;
        let row_bytes = width as usize * element_bytes;
        let chunk_rows = (CHUNK_BYTES / row_bytes.max(1)).max(1);
        for rows_read in (0..rows).step_by(chunk_rows) {
            let count = (rows - rows_read).min(chunk_rows as i64);
            let mut bytes = vec![0; count as usize * row_bytes];
            for (row, bytes) in (rectangle.rows.start + rows_read..).zip(bytes.chunks_mut(row_bytes)) {
                self.bytes(start(row), bytes)?;
            }
            tensor.narrow(0, rows_read, count).copy_(&Tensor::f_from_data_size(&bytes, &[count, width], kind)?);
        }
        Ok(tensor)
    }

    /// Reads some rows of a floating-point matrix, on all compute threads.
    pub(crate) fn rows(&self, rows: &[i64]) -> Result<Tensor> {
        let kind = self.float_kind()?;
        let width = self.shape()[1];
        let row_bytes = width as usize * kind.elt_size_in_bytes();

        let mut bytes = vec![0; rows.len() * row_bytes];
        let failure = OnceLock::new();
        parallel::for_each_row(&mut bytes, row_bytes, |index, bytes| {
            if let Err(fault) = self.bytes(rows[index] as usize * row_bytes, bytes) {
                failure.get_or_init(|| fault);
            }
        });
        match failure.into_inner() {
            Some(fault) => Err(fault),
            None => Ok(Tensor::f_from_data_size(&bytes, &[rows.len() as i64, width], kind)?),
        }
    }

    /// Reads `count` evenly spaced samples of its bytes, including the first and last; all bytes of a small tensor.
    pub(crate) fn samples(&self, count: usize) -> Result<Vec<u8>> {
        let mut bytes = vec![0; (count * SAMPLE_BYTES).min(self.size())];
        let left_out = self.size() - bytes.len();
        for (i, sample) in bytes.chunks_mut(SAMPLE_BYTES).enumerate() {
            self.bytes(i * SAMPLE_BYTES + left_out * i / (count - 1).max(1), sample)?;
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

    /// Reads consecutive elements, starting at byte `from`. It reads in chunks, since the allocator would retain a
    /// temporary as large as the embedding table.
    fn read_contiguous(&self, from: usize, shape: &[i64], kind: Kind) -> Result<Tensor> {
        let tensor = Tensor::f_empty(shape, (kind, Device::Cpu))?;
        let flat = tensor.view(-1);
        let element_bytes = kind.elt_size_in_bytes();
        let size = tensor.numel() * element_bytes;

        let mut bytes = vec![0; CHUNK_BYTES.min(size)];
        for offset in (0..size).step_by(CHUNK_BYTES) {
            let chunk = &mut bytes[..CHUNK_BYTES.min(size - offset)];
            self.bytes(from + offset, chunk)?;
            let count = (chunk.len() / element_bytes) as i64;
            flat.narrow(0, (offset / element_bytes) as i64, count).copy_(&Tensor::f_from_data_size(
                chunk,
                &[count],
                kind,
            )?);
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
