//! Writes safetensors and JSON files, complete or not at all.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::path::Path;

use rlhf_base::progress;
use safetensors::tensor::{Dtype as Stored, View, serialize_to_file};
use tch::{Kind, Tensor};

use crate::fault::{Fault, Result};

/// Writes a safetensors file of tensors that are made one at a time.
pub(crate) fn write_tensors(
    dir: &Path,
    name: &str,
    tensors: Vec<(String, LazyTensor)>,
) -> Result<()> {
    let failure = OnceCell::new();
    let written = replace(dir, name, |path| {
        let format = HashMap::from([("format".to_string(), "pt".to_string())]);
        let tensors = tensors.into_iter().map(|(name, bytes)| {
            (
                name,
                Serialized {
                    bytes,
                    failure: &failure,
                },
            )
        });
        serialize_to_file(tensors, Some(format), path).map_err(|e| match e {
            safetensors::SafeTensorError::IoError(e) => e,
            other => std::io::Error::other(other),
        })?;
        failure.get().map_or(Ok(()), |fault: &Fault| {
            Err(std::io::Error::other(fault.to_string()))
        })
    });
    failure.into_inner().map_or(written, Err)
}

/// Writes a JSON file, complete or not at all.
pub(crate) fn write_text(dir: &Path, name: &str, value: &serde_json::Value) -> Result<()> {
    replace(dir, name, |path| fs::write(path, format!("{value:#}\n")))
}

/// Writes a file beside its place, syncs it, and renames it over what was there.
fn replace(dir: &Path, name: &str, write: impl FnOnce(&Path) -> std::io::Result<()>) -> Result<()> {
    fs::create_dir_all(dir).map_err(|e| unwritable(dir, e))?;
    let path = dir.join(name);
    let partial = dir.join(format!(".{name}.{}", std::process::id()));
    let written = write(&partial).and_then(|()| {
        File::options().write(true).open(&partial)?.sync_all()?;
        fs::rename(&partial, &path)?;
        // The rename itself lasts only once the directory is synced.
        File::open(dir)?.sync_all()
    });
    written.map_err(|e| {
        // What is left of the partial file is of no use; that it cannot be removed is no further news.
        let _ = fs::remove_file(&partial);
        unwritable(&path, e)
    })
}

fn unwritable(path: &Path, error: std::io::Error) -> Fault {
    let fault = Fault::new(format!("cannot write `{}`: {error}", path.display()));
    match error.kind() {
        std::io::ErrorKind::StorageFull => {
            fault.help("free some space; the file that was there before is intact")
        }
        _ => fault,
    }
}

/// A tensor of a file, which is made when it is written.
pub(crate) struct LazyTensor<'t> {
    make: Box<dyn Fn() -> Result<Tensor> + 't>,
    stored: Stored,
    shape: Vec<usize>,
}

impl<'t> LazyTensor<'t> {
    pub(crate) fn of(tensor: Tensor) -> Self {
        LazyTensor::new(tensor.kind(), &tensor.size(), move || {
            tensor.shallow_clone()
        })
    }

    /// A tensor of this type and shape, whose numbers `make` gives in order.
    pub(crate) fn new(kind: Kind, shape: &[i64], make: impl Fn() -> Tensor + 't) -> Self {
        LazyTensor::fallible(kind, shape, move || Ok(make()))
    }

    /// [`LazyTensor::new`] for numbers that may fail to come; then the file is not written.
    pub(crate) fn fallible(
        kind: Kind,
        shape: &[i64],
        make: impl Fn() -> Result<Tensor> + 't,
    ) -> Self {
        LazyTensor {
            make: Box::new(make),
            stored: match kind {
                Kind::BFloat16 => Stored::BF16,
                Kind::Half => Stored::F16,
                Kind::Int64 => Stored::I64,
                Kind::Double => Stored::F64,
                _ => Stored::F32,
            },
            shape: shape.iter().map(|&d| d as usize).collect(),
        }
    }
}

/// A tensor for the serializer, which expects no failure: the first one is kept beside it.
struct Serialized<'t, 'f> {
    bytes: LazyTensor<'t>,
    failure: &'f OnceCell<Fault>,
}

impl View for Serialized<'_, '_> {
    fn dtype(&self) -> Stored {
        self.bytes.stored
    }

    fn shape(&self) -> &[usize] {
        &self.bytes.shape
    }

    fn data(&self) -> Cow<'_, [u8]> {
        progress::advance();
        let mut bytes = vec![];
        if self.failure.get().is_none() {
            match (self.bytes.make)() {
                Ok(tensor) => {
                    bytes.resize(self.data_len(), 0);
                    tensor.copy_data_u8(&mut bytes, tensor.numel());
                }
                Err(fault) => drop(self.failure.set(fault)),
            }
        }
        bytes.into()
    }

    fn data_len(&self) -> usize {
        self.bytes.shape.iter().product::<usize>() * self.bytes.stored.bitsize() / 8
    }
}
