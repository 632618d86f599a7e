//! The headers of safetensors files, for checks and plans that load no weights.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use safetensors::tensor::{Dtype, Metadata};
use serde_json::Value;

use crate::{Error, Result, files};

/// Bytes that are compared at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// Entries by tensor name.
pub type Header = BTreeMap<String, TensorEntry>;

/// A tensor's entry in a header. Displays as its name and the file's path.
#[derive(Clone, Debug)]
pub struct TensorEntry {
    pub name: String,
    pub shape: Vec<i64>,
    pub(crate) dtype: Dtype,
    /// The length in bytes.
    pub(crate) size: usize,
    offset: u64,
    file: Arc<OpenFile>,
}

#[derive(Debug)]
struct OpenFile {
    path: PathBuf,
    handle: File,
}

/// Reads the header of the adapter in `dir`.
pub(crate) fn of_adapter(dir: &Path) -> Result<Header> {
    let path = dir.join(files::ADAPTER_WEIGHTS);
    if !path.is_file() {
        let error = Error::new(format!("no adapter weights `{}`", path.display()));
        return Err(error.help("save the adapter again as safetensors"));
    }
    of_file(&path)
}

/// Reads the headers of the checkpoint in `dir`; `None` unless all its weight files are there.
pub fn of_checkpoint(dir: &Path) -> Result<Option<Header>> {
    let indexed_paths = || -> Option<BTreeSet<PathBuf>> {
        let index: Value = std::fs::read_to_string(dir.join(files::INDEX)).ok()?.parse().ok()?;
        index["weight_map"].as_object()?.values().map(|name| Some(dir.join(name.as_str()?))).collect()
    };
    let single = dir.join(files::WEIGHTS);
    let paths = if single.is_file() { Some([single].into()) } else { indexed_paths() };
    let Some(paths) = paths.filter(|paths| paths.iter().all(|path| path.is_file())) else {
        return Ok(None);
    };

    let mut header = Header::new();
    for path in paths {
        header.extend(of_file(&path)?);
    }
    Ok(Some(header))
}

fn of_file(path: &Path) -> Result<Header> {
    read_entries(path).map_err(|e| {
        let error = Error::new(format!("`{}` is not a safetensors file: {e}", path.display()));
        error.help(files::replacement_advice(path)).caused_by(&e)
    })
}

fn read_entries(path: &Path) -> io::Result<Header> {
    let mut handle = File::open(path)?;
    let mut length = [0; 8];
    handle.read_exact(&mut length)?;
    if &length == b"version " {
        return Err(io::Error::other("it is a Git LFS pointer, for `git lfs pull`"));
    }

    let mut json = vec![];
    (&handle).take(u64::from_le_bytes(length).min(files::MAX_HEADER_BYTES)).read_to_end(&mut json)?;
    let metadata: Metadata = serde_json::from_slice(&json)?;
    let start = 8 + json.len() as u64;
    // The format requires the tensors to cover the file exactly. In a longer file they may have been shifted.
    let end = start.saturating_add(metadata.data_len() as u64);
    match handle.metadata()?.len() {
        size if size < end => return Err(io::Error::other("it is truncated")),
        size if size > end => {
            return Err(io::Error::other(format!("it has {size} bytes, and its tensors end at {end}")));
        }
        _ => {}
    }

    let file = Arc::new(OpenFile { path: path.into(), handle });
    let entries = metadata.tensors().into_iter().map(|(name, info)| {
        let (from, to) = info.data_offsets;
        let shape = info.shape.iter().map(|len| *len as i64).collect();
        TensorEntry { name, shape, dtype: info.dtype, size: to - from, offset: start + from as u64, file: file.clone() }
    });
    Ok(entries.map(|entry| (entry.name.clone(), entry)).collect())
}

impl TensorEntry {
    pub(crate) fn is_float(&self) -> bool {
        matches!(self.dtype, Dtype::F32 | Dtype::BF16 | Dtype::F16 | Dtype::F64)
    }

    /// Reads the tensor's bytes, one chunk at a time.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Result<Vec<u8>>> {
        (0..self.size).step_by(CHUNK_BYTES).map(move |start| {
            let mut bytes = vec![0; CHUNK_BYTES.min(self.size - start)];
            let unreadable = |e| Error::new(format!("cannot read {self}: {e}")).caused_by(&e);
            self.file.handle.read_exact_at(&mut bytes, self.offset + start as u64).map_err(unreadable)?;
            Ok(bytes)
        })
    }

    /// Whether it can be read, and all its bits are 0.
    pub(crate) fn is_zero(&self) -> bool {
        self.chunks().all(|chunk| chunk.is_ok_and(|bytes| bytes == vec![0; bytes.len()]))
    }

    /// Whether both can be read, and are identical bit for bit.
    pub(crate) fn is_same(&self, other: &TensorEntry) -> bool {
        self.dtype == other.dtype && self.shape == other.shape && self.chunks().eq(other.chunks())
    }
}

impl std::fmt::Display for TensorEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "`{}` in `{}`", self.name, self.file.path.display())
    }
}
