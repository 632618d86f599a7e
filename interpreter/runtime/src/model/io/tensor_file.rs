//! One safetensors file: its header is held, its tensors are read when they are asked for.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rlhf_checkpoint::files::LONGEST_HEADER;
use safetensors::tensor::{Dtype as Stored, Metadata, TensorInfo};
use tch::{Device, Kind, Tensor};

use crate::fault::{Fault, Result};
use crate::model::architecture::{SCALAR_HEAD, several_labels};
use crate::model::io::rectangle::Rectangle;

/// Bytes of two tensors that are compared, or of one that are read, at a time.
const PIECE: usize = 1 << 20;

/// Bytes of one sample of a tensor.
const SAMPLE: usize = 512;

/// An open safetensors file.
pub(crate) struct SafetensorsFile {
    path: PathBuf,
    file: File,
    /// Bytes before the first tensor.
    start: u64,
    tensors: HashMap<String, TensorInfo>,
}

impl SafetensorsFile {
    /// Reads the header; an error says how the file is broken.
    pub(crate) fn open(path: &Path) -> Result<SafetensorsFile> {
        let broken = |why: String| {
            let fault = Fault::new(format!("`{}` {why}", path.display()));
            fault.help("copy or download the file again")
        };
        let mut file = File::open(path)
            .map_err(|e| Fault::new(format!("cannot read `{}`: {e}", path.display())))?;
        let size = file.metadata()?.len();
        let mut length = [0; 8];
        file.read_exact(&mut length)
            .map_err(|_| broken(format!("is cut off: {size} bytes")))?;
        let header = u64::from_le_bytes(length);
        if header.checked_add(8).is_none_or(|end| end > size) {
            return Err(match &length {
                b"version " => Fault::new(format!("`{}` is a pointer of Git LFS", path.display()))
                    .help("`git lfs pull` in its repository fetches the weights"),
                [b'<', b'!' | b'h' | b'H', ..] => broken("is a web page, not weights".into()),
                _ => broken(format!(
                    "is cut off: it has {size} bytes and its header alone should have {header}"
                )),
            });
        }
        if header > LONGEST_HEADER {
            return Err(broken(
                "is not a safetensors file: its header is too long".into(),
            ));
        }
        let mut bytes = vec![0; header as usize];
        file.read_exact(&mut bytes)?;
        let metadata: Metadata = serde_json::from_slice(&bytes)
            .map_err(|e| broken(format!("is not a safetensors file: {e}")))?;
        let start = 8 + header;
        let end = start + metadata.data_len() as u64;
        if end > size {
            return Err(broken(format!(
                "is cut off: it has {size} bytes and its tensors need {end}"
            )));
        }
        let tensors = metadata.tensors();
        Ok(SafetensorsFile {
            path: path.to_path_buf(),
            file,
            start,
            tensors: tensors.into_iter().map(|(n, t)| (n, t.clone())).collect(),
        })
    }

    /// Where it is.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Names of its tensors, in the order of the alphabet.
    pub(crate) fn names(&self) -> Vec<String> {
        let mut names: Vec<String> = self.tensors.keys().cloned().collect();
        names.sort_unstable();
        names
    }

    /// The shape of a tensor that is in the file.
    pub(crate) fn shape(&self, name: &str) -> Vec<i64> {
        let shape = &self.tensors[name].shape;
        shape.iter().map(|&length| length as i64).collect()
    }

    /// Whether a tensor of this file is the same as one of `other`, bit for bit.
    pub(crate) fn has_same(
        &self,
        name: &str,
        other: &SafetensorsFile,
        theirs: &str,
    ) -> Result<bool> {
        let (own, their) = (&self.tensors[name], &other.tensors[theirs]);
        if (own.dtype, &own.shape) != (their.dtype, &their.shape) {
            return Ok(false);
        }
        let ((from, to), (begin, _)) = (own.data_offsets, their.data_offsets);
        let (mut a, mut b) = (vec![0; PIECE], vec![0; PIECE]);
        for at in (0..to - from).step_by(PIECE) {
            let count = PIECE.min(to - from - at);
            self.bytes(from + at, &mut a[..count])?;
            other.bytes(begin + at, &mut b[..count])?;
            if a[..count] != b[..count] {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// An error if a tensor that is in the file has another shape than is asked for, or no numbers that are read.
    pub(crate) fn expect(&self, name: &str, shape: &[i64]) -> Result<Kind> {
        let stored = self.shape(name);
        let path = self.path.display();
        if stored != shape {
            if let (true, [labels, _]) = (name.starts_with(SCALAR_HEAD), stored.as_slice())
                && *labels != 1
            {
                return Err(several_labels(&format!(" in `{path}`"), *labels as usize).into());
            }
            let fault = Fault::new(format!(
                "tensor `{name}` in `{path}` has shape {stored:?}; config.json asks for {shape:?}"
            ));
            return Err(fault.help("a size that config.json leaves out is its family's default"));
        }
        match self.tensors[name].dtype {
            Stored::F32 => Ok(Kind::Float),
            Stored::BF16 => Ok(Kind::BFloat16),
            Stored::F16 => Ok(Kind::Half),
            Stored::F64 => Ok(Kind::Double),
            other => {
                let fault = Fault::new(format!(
                    "tensor `{name}` in `{path}` is stored as {other:?}"
                ));
                Err(fault.help("supported: F32, BF16, F16, F64"))
            }
        }
    }

    /// A tensor that is in the file, of the shape that is asked for.
    pub(crate) fn read(&self, name: &str, shape: &[i64]) -> Result<Tensor> {
        self.read_as(name, shape, self.expect(name, shape)?)
    }

    /// A tensor that is in the file, as it is there; it may hold indices.
    pub(crate) fn whole(&self, name: &str) -> Result<Tensor> {
        self.read_as(name, &self.shape(name), self.kind(name)?)
    }

    /// The type of a tensor that is in the file.
    pub(crate) fn kind(&self, name: &str) -> Result<Kind> {
        match self.tensors[name].dtype {
            Stored::I64 => Ok(Kind::Int64),
            _ => self.expect(name, &self.shape(name)),
        }
    }

    /// A rectangle of a matrix with so many `columns` that begins at element `first` of a tensor of this shape. No other bytes are
    /// read.
    pub(crate) fn read_rectangle(
        &self,
        (name, shape): (&str, &[i64]),
        (first, columns): (i64, i64),
        rectangle: &Rectangle,
    ) -> Result<Tensor> {
        let kind = self.expect(name, shape)?;
        let width = kind.elt_size_in_bytes();
        let start = |row: i64| {
            self.tensors[name].data_offsets.0
                + (first + row * columns + rectangle.columns.start) as usize * width
        };
        let [rows, own] = rectangle.shape();
        if own == columns {
            return self.tensor(start(rectangle.rows.start), &[rows, own], kind);
        }
        let tensor = Tensor::f_empty([rows, own], (kind, Device::Cpu))?;
        let row_bytes = own as usize * width;
        let together = (PIECE / row_bytes.max(1)).max(1);
        for before in (0..rows).step_by(together) {
            let count = (rows - before).min(together as i64);
            let mut bytes = vec![0; count as usize * row_bytes];
            for (row, bytes) in (rectangle.rows.start + before..).zip(bytes.chunks_mut(row_bytes)) {
                self.bytes(start(row), bytes)?;
            }
            tensor
                .narrow(0, before, count)
                .copy_(&Tensor::f_from_data_size(&bytes, &[count, own], kind)?);
        }
        Ok(tensor)
    }

    /// So many evenly spaced samples of a tensor's bytes, with its first and last; all bytes of a small one.
    pub(crate) fn samples(&self, name: &str, count: usize) -> Result<Vec<u8>> {
        let (from, to) = self.tensors[name].data_offsets;
        let mut bytes = vec![0; (count * SAMPLE).min(to - from)];
        let left_out = to - from - bytes.len();
        for (i, sample) in bytes.chunks_mut(SAMPLE).enumerate() {
            self.bytes(
                from + i * SAMPLE + left_out * i / (count - 1).max(1),
                sample,
            )?;
        }
        Ok(bytes)
    }

    fn read_as(&self, name: &str, shape: &[i64], kind: Kind) -> Result<Tensor> {
        let (from, to) = self.tensors[name].data_offsets;
        let size = shape.iter().try_fold(kind.elt_size_in_bytes(), |size, n| {
            size.checked_mul(*n as usize)
        });
        if size != Some(to - from) {
            return Err(Fault::new(format!(
                "`{name}` has {} bytes, which do not make the shape {shape:?}",
                to - from
            )));
        }
        self.tensor(from, shape, kind)
    }

    /// The tensor that begins at a byte. It is read in pieces: the heap would keep a second copy of an embedding.
    fn tensor(&self, from: usize, shape: &[i64], kind: Kind) -> Result<Tensor> {
        let tensor = Tensor::f_empty(shape, (kind, Device::Cpu))?;
        let (flat, width) = (tensor.view(-1), kind.elt_size_in_bytes());
        let size = tensor.numel() * width;
        let mut bytes = vec![0; PIECE.min(size)];
        for at in (0..size).step_by(PIECE) {
            let piece = &mut bytes[..PIECE.min(size - at)];
            self.bytes(from + at, piece)?;
            let count = (piece.len() / width) as i64;
            flat.narrow(0, (at / width) as i64, count)
                .copy_(&Tensor::f_from_data_size(piece, &[count], kind)?);
        }
        Ok(tensor)
    }

    /// Fills `bytes` with those from this one of the tensors on.
    fn bytes(&self, from: usize, bytes: &mut [u8]) -> Result<()> {
        Ok(self.file.read_exact_at(bytes, self.start + from as u64)?)
    }
}
