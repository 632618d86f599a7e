//! Writing a model's weights the way Hugging Face stores them.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fs::{self, File};
use std::path::Path;

use safetensors::tensor::{Dtype as Stored, View, serialize_to_file};
use tch::{Kind, Tensor};

use super::Model;
use super::tensor_order::Order as _;
use super::weights::Parameter;
use crate::fault::{Fault, Result};

impl Model {
    /// Writes `model.safetensors` into `dir`, in the model's type; a tied head is not stored twice, and adapters
    /// are merged.
    ///
    /// The file is complete or absent: it is written beside its place, synced, and renamed over what
    /// was there, which survives any failure.
    pub fn save(&self, dir: &Path) -> Result<()> {
        let parameters = self.layout.parameters.iter();
        let tensors = parameters.map(|p| (p.name.clone(), self.stored(p)));
        write_tensors(
            dir,
            "model.safetensors",
            tensors.chain(self.choice_biases()).collect(),
        )
    }

    /// What a file holds beside the parameters of a whole model.
    pub(super) fn choice_biases(&self) -> impl Iterator<Item = (String, Bytes<'_>)> {
        self.config
            .choice_biases()
            .into_iter()
            .filter_map(|(layer, name)| {
                let routing = self.config.routing.as_ref()?;
                let mut biases = routing.biases[layer].clone();
                biases.resize(routing.experts, 0.0);
                Some((name, Bytes::of(Tensor::from_slice(&biases))))
            })
    }

    /// A parameter of a whole model as a file holds it.
    pub(super) fn stored<'m>(&'m self, parameter: &'m Parameter) -> Bytes<'m> {
        let kind = self.flat.kind();
        Bytes::made(
            kind,
            &parameter.form.shape(&parameter.slot.shape),
            move || {
                let (_, numbers) = self
                    .merged_piece(parameter)
                    .expect("a whole model has every parameter");
                parameter
                    .form
                    .stored(&numbers.to_kind(kind).view(&parameter.slot.shape[..]))
            },
        )
    }
}

/// Writes tensors as a safetensors file, complete or not at all.
pub(super) fn write_file(dir: &Path, name: &str, tensors: Vec<(String, Tensor)>) -> Result<()> {
    write_tensors(
        dir,
        name,
        tensors
            .into_iter()
            .map(|(name, tensor)| (name, Bytes::of(tensor)))
            .collect(),
    )
}

/// The same with tensors that are made one at a time.
pub(super) fn write_tensors(dir: &Path, name: &str, tensors: Vec<(String, Bytes)>) -> Result<()> {
    replace(dir, name, |path| {
        let format = HashMap::from([("format".to_string(), "pt".to_string())]);
        serialize_to_file(tensors, Some(format), path).map_err(|e| match e {
            safetensors::SafeTensorError::IoError(e) => e,
            other => std::io::Error::other(other),
        })
    })
}

/// Writes a JSON file, complete or not at all.
pub(super) fn write_text(dir: &Path, name: &str, value: &serde_json::Value) -> Result<()> {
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
pub(super) struct Bytes<'t> {
    make: Box<dyn Fn() -> Tensor + 't>,
    stored: Stored,
    shape: Vec<usize>,
}

impl<'t> Bytes<'t> {
    pub(super) fn of(tensor: Tensor) -> Self {
        Bytes::made(tensor.kind(), &tensor.size(), move || {
            tensor.shallow_clone()
        })
    }

    /// Tensors of one type, one after another in one of this shape.
    pub(super) fn joined(kind: Kind, shape: &[i64], parts: Vec<Bytes<'t>>) -> Self {
        Bytes::made(kind, shape, move || {
            Tensor::cat(
                &parts.iter().map(|part| (part.make)()).collect::<Vec<_>>(),
                0,
            )
        })
    }

    /// A tensor of this type and shape, whose numbers `make` gives in order.
    pub(super) fn made(kind: Kind, shape: &[i64], make: impl Fn() -> Tensor + 't) -> Self {
        Bytes {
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

impl View for Bytes<'_> {
    fn dtype(&self) -> Stored {
        self.stored
    }

    fn shape(&self) -> &[usize] {
        &self.shape
    }

    fn data(&self) -> Cow<'_, [u8]> {
        let mut bytes = vec![0; self.data_len()];
        let tensor = (self.make)();
        tensor.copy_data_u8(&mut bytes, tensor.numel());
        bytes.into()
    }

    fn data_len(&self) -> usize {
        self.shape.iter().product::<usize>() * self.stored.bitsize() / 8
    }
}
