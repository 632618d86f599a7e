//! Reads the tensors of a resume state (a distributed checkpoint) of any format, resharding them for the current layout.
//!
//! Format 3 has a safetensors file per rank, `shard-00007.safetensors`, whose tensors are rectangles with names such as
//! `policy/first/lm_head.weight[0:512,0:64]`. The headers are the index. Formats 1 and 2 have a whole model per buffer,
//! `policy/first/model.safetensors`, and a file with a model's adapters.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use tch::Tensor;

use crate::fault::{Fault, Result};
use crate::io::rectangle::Rectangle;
use crate::io::tensor_file::{RawTensor, SafetensorsFile};
use crate::parallel::ownership::ADAPTERS;
use crate::{Buffer, Checkpoint, Config, Model};

/// The master weights of a model.
pub const WEIGHTS: &str = "weights";
/// The Adam moments of a model.
pub const MOMENTS: [&str; 2] = ["first", "second"];
/// The weights that sample a model's next `stale` rollouts.
pub const LATE: &str = "late";

/// The file name of a rank's shard.
pub fn shard_name(rank: usize) -> String {
    format!("shard-{rank:05}.safetensors")
}

/// The name of a tensor in the stored `buffer` of a model.
pub fn tensor_name(model: &str, buffer: &str, tensor: &str) -> String {
    format!("{model}/{buffer}/{tensor}")
}

/// An open resume state.
pub struct StoredState {
    dir: PathBuf,
    /// False in formats 1 and 2.
    is_sharded: bool,
    /// The rectangles of each tensor.
    parts: HashMap<String, Vec<(Rectangle, RawTensor)>>,
}

impl StoredState {
    /// Reads the headers of the shards of these ranks.
    pub fn open(dir: &Path, ranks: &[usize]) -> Result<StoredState> {
        let mut parts: HashMap<String, Vec<_>> = HashMap::new();
        for rank in ranks {
            for part in SafetensorsFile::open(&dir.join(shard_name(*rank)))?.tensors() {
                let parsed = Rectangle::parse(&part.name).filter(|(_, rectangle)| part.shape() == rectangle.shape());
                let (tensor, rectangle) = parsed
                    .ok_or_else(|| Fault::new(format!("{part} is not part of a resume state")).help(INCOMPLETE))?;
                parts.entry(tensor.into()).or_default().push((rectangle, part));
            }
        }
        Ok(StoredState { dir: dir.into(), is_sharded: !ranks.is_empty(), parts })
    }

    /// Fills `values`, a `buffer` of `model`, from the buffer `stored` of the model `name`. `whole` is the unsharded configuration.
    /// Collective over the mesh.
    pub fn fill(
        &self,
        (model, whole): (&Model, &Config),
        (name, stored): (&str, &str),
        buffer: Buffer,
        values: &Tensor,
    ) -> Result<()> {
        match (model.adapters().is_some(), !self.is_sharded) {
            (true, false) => model.fill_adapters(values, |own| self.read(&tensor_name(name, stored, ADAPTERS), own)),
            (true, true) => {
                let all = self.whole_adapters(name, stored, &values.size())?;
                model.fill_adapters(values, |own| Ok(own.of(&all)))
            }
            (false, false) => model.fill(buffer, values, &mut |parameter, own| {
                self.read(&tensor_name(name, stored, &parameter.name), own).map(Some)
            }),
            (false, true) => {
                Checkpoint::of_state(&self.dir.join(name).join(stored), whole)?.fill(model, buffer, values)
            }
        }
    }

    /// Reads a whole vector; an empty one is not stored, and reads as i64.
    pub fn vector(&self, name: &str) -> Result<Tensor> {
        let Some(parts) = self.parts.get(name) else {
            return Ok(Tensor::f_from_slice::<i64>(&[])?);
        };
        let length = parts.iter().map(|(own, _)| own.rows.end).max().unwrap_or(0);
        let all = Rectangle::of_vector(0..length).assemble(parts, |part, _| part.whole())?;
        let lacking = || Fault::new(format!("`{}` lacks a part of `{name}`", self.dir.display())).help(INCOMPLETE);
        Ok(all.ok_or_else(lacking)?.view(-1))
    }

    fn read(&self, tensor: &str, wanted: &Rectangle) -> Result<Tensor> {
        let parts = self.parts.get(tensor).map_or(&[][..], Vec::as_slice);
        let read =
            |part: &RawTensor, inner: &Rectangle| part.rectangle(part.float_kind()?, (0, part.shape()[1]), inner);
        wanted.assemble(parts, read)?.ok_or_else(|| {
            Fault::new(format!("`{}` lacks `{}`", self.dir.display(), wanted.label(tensor)))
                .help("the model's shape differs from the saved one, or the state belongs to another program")
        })
    }

    /// Reads the adapters, or their moments, from a state of format 1 or 2.
    fn whole_adapters(&self, name: &str, stored: &str, shape: &[i64]) -> Result<Tensor> {
        let (file, tensor) = match stored {
            LATE => ("late-adapters.safetensors", "numbers"),
            WEIGHTS => ("adapters.safetensors", "numbers"),
            moment => ("adapters.safetensors", moment),
        };
        let file = SafetensorsFile::open(&self.dir.join(name).join(file))?;
        let missing = || Fault::new(format!("`{}` has no `{tensor}`", file.path().display()));
        file.get(tensor).ok_or_else(|| missing().help(INCOMPLETE))?.read(shape)
    }
}

const INCOMPLETE: &str = "copy the run directory again";
