//! Atomic writes of safetensors and JSON files. Checkpoint saving, which uses them, is the runtime's `save`.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::path::Path;

use rlhf_base::progress;
use safetensors::tensor::{Dtype as Stored, View, serialize_to_file};
use tch::{Kind, Tensor};

use crate::fault::{Fault, Result};

/// Writes a safetensors file atomically, materializing one tensor at a time. Without a directory the bytes are discarded.
pub fn write_tensors(dir: Option<&Path>, name: &str, tensors: Vec<(String, LazyTensor)>) -> Result<()> {
    write_with_metadata(dir, name, &[], tensors)
}

/// [`write_tensors`] with further entries in the header.
pub(super) fn write_with_metadata(
    dir: Option<&Path>,
    name: &str,
    metadata: &[(&str, &str)],
    tensors: Vec<(String, LazyTensor)>,
) -> Result<()> {
    // The serializer cannot return the error of a lazy tensor, so it is kept here and takes precedence at the end.
    let failure = OnceCell::new();
    // Without a directory, every tensor is still materialized, but nothing is written.
    let Some(dir) = dir else {
        for (_, tensor) in tensors {
            let failure = &failure;
            Serialized { tensor, failure }.data();
        }
        return failure.into_inner().map_or(Ok(()), Err);
    };

    let written = replace(dir, name, |path| {
        let entries = [("format", "pt")].iter().chain(metadata);
        let header = HashMap::from_iter(entries.map(|(key, value)| (key.to_string(), value.to_string())));
        let failure = &failure;
        let serialized = |(name, tensor)| (name, Serialized { tensor, failure });
        let tensors = tensors.into_iter().map(serialized);
        serialize_to_file(tensors, Some(header), path).map_err(|e| match e {
            safetensors::SafeTensorError::IoError(e) => e,
            other => std::io::Error::other(other),
        })?;
        failure.get().map_or(Ok(()), |fault: &Fault| Err(std::io::Error::other(fault.to_string())))
    });

    failure.into_inner().map_or(written, Err)
}

/// Writes a JSON file atomically.
pub(crate) fn write_text(dir: &Path, name: &str, value: &serde_json::Value) -> Result<()> {
    replace(dir, name, |path| fs::write(path, format!("{value:#}\n")))
}

/// Writes a temporary file, syncs it, and renames it over the destination.
fn replace(dir: &Path, name: &str, write: impl FnOnce(&Path) -> std::io::Result<()>) -> Result<()> {
    fs::create_dir_all(dir).map_err(|e| unwritable(dir, e))?;
    let path = dir.join(name);
    let partial = dir.join(format!(".{name}.{}", std::process::id()));

    let written = write(&partial).and_then(|()| {
        File::options().write(true).open(&partial)?.sync_all()?;
        fs::rename(&partial, &path)?;
        // The rename is durable only once the directory is synced.
        File::open(dir)?.sync_all()
    });

    written.map_err(|e| {
        // A failure to remove the partial file adds nothing to the first error.
        let _ = fs::remove_file(&partial);
        unwritable(&path, e)
    })
}

fn unwritable(path: &Path, error: std::io::Error) -> Fault {
    let fault = Fault::io(format!("cannot write `{}`", path.display()), &error);
    match error.kind() {
        std::io::ErrorKind::StorageFull => fault.help("free some space; the previous file is intact"),
        _ => fault,
    }
}

/// A tensor that is materialized only when it is written.
pub struct LazyTensor<'t> {
    make: Box<dyn Fn() -> Result<Tensor> + 't>,
    stored: Stored,
    shape: Vec<usize>,
    inspect: Inspect<'t>,
}

type Inspect<'t> = Box<dyn Fn(&[u8]) + 't>;

impl<'t> LazyTensor<'t> {
    pub(crate) fn of(tensor: Tensor) -> Self {
        LazyTensor::new(tensor.kind(), &tensor.size(), move || tensor.shallow_clone())
    }

    /// A tensor of this dtype and shape, whose elements `make` returns in row-major order.
    pub(crate) fn new(kind: Kind, shape: &[i64], make: impl Fn() -> Tensor + 't) -> Self {
        LazyTensor::fallible(kind, shape, move || Ok(make()))
    }

    /// [`LazyTensor::new`] with a `make` that can fail, in which case the file is not written.
    pub fn fallible(kind: Kind, shape: &[i64], make: impl Fn() -> Result<Tensor> + 't) -> Self {
        LazyTensor {
            make: Box::new(make),
            stored: match kind {
                Kind::BFloat16 => Stored::BF16,
                Kind::Half => Stored::F16,
                Kind::Int64 => Stored::I64,
                Kind::Double => Stored::F64,
                Kind::Uint8 => Stored::U8,
                _ => Stored::F32,
            },
            shape: shape.iter().map(|&d| d as usize).collect(),
            inspect: Box::new(|_| {}),
        }
    }

    /// Sets a callback that receives the tensor's bytes as they are written.
    pub(super) fn inspected(self, inspect: impl Fn(&[u8]) + 't) -> Self {
        LazyTensor { inspect: Box::new(inspect), ..self }
    }

    pub(super) fn bytes(&self) -> usize {
        self.shape.iter().product::<usize>() * self.stored.bitsize() / 8
    }
}

/// A tensor for the safetensors serializer, which cannot report errors: the first one is kept in `failure`.
struct Serialized<'t, 'f> {
    tensor: LazyTensor<'t>,
    failure: &'f OnceCell<Fault>,
}

impl View for Serialized<'_, '_> {
    fn dtype(&self) -> Stored {
        self.tensor.stored
    }

    fn shape(&self) -> &[usize] {
        &self.tensor.shape
    }

    fn data(&self) -> Cow<'_, [u8]> {
        progress::advance();
        let mut bytes = vec![];
        if self.failure.get().is_none() {
            match (self.tensor.make)() {
                Ok(tensor) => {
                    bytes = vec![0; self.data_len()];
                    tensor.copy_data_u8(&mut bytes, tensor.numel());
                    (self.tensor.inspect)(&bytes);
                }
                Err(fault) => drop(self.failure.set(fault)),
            }
        }
        bytes.into()
    }

    fn data_len(&self) -> usize {
        self.tensor.bytes()
    }
}
