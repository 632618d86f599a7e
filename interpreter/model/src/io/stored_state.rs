//! Reads the tensors of a resume state (a distributed checkpoint) of any format, resharding them for the current layout.
//!
//! Since format 3 there is [a shard](super::state_shard) per rank. Format 5 has a table of their rectangles, so only those shards are
//! opened that hold what is read. Formats 1 and 2 have a whole model per buffer, `policy/first/model.safetensors`, and a file with
//! a model's adapters.

use std::cell::RefCell;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::{Path, PathBuf};

use rlhf_base::save_index::{SaveIndex, damaged};
use tch::Tensor;

use crate::fault::{Fault, Result};
use crate::io::rectangle::Rectangle;
use crate::io::state_shard::{Shard, TENSORS, TensorTable, add_rectangle};
use crate::io::tensor_file::{RawTensor, SafetensorsFile};
use crate::parallel::ownership::ADAPTERS;
use crate::{Buffer, Checkpoint, Config, Model};

/// The master weights of a model.
pub const WEIGHTS: &str = "weights";
/// The Adam moments of a model.
pub const MOMENTS: [&str; 2] = ["first", "second"];
/// The weights that sample a model's next `stale` rollouts.
pub const LATE: &str = "late";

/// The name of a tensor in the stored `buffer` of a model.
pub fn tensor_name(model: &str, buffer: &str, tensor: &str) -> String {
    format!("{model}/{buffer}/{tensor}")
}

/// An open resume state.
pub struct StoredState {
    dir: PathBuf,
    /// False in formats 1 and 2.
    is_sharded: bool,
    index: Option<SaveIndex>,
    table: TensorTable,
    /// The shards that were opened so far, by number.
    shards: RefCell<HashMap<usize, Shard>>,
}

impl StoredState {
    /// Reads the table of rectangles; before format 5, the headers of the shards of these ranks.
    pub fn open(dir: &Path, ranks: &[usize]) -> Result<StoredState> {
        let index = SaveIndex::open(dir)?;
        let mut table = TensorTable::new();
        let mut shards = HashMap::new();
        if let Some(index) = &index {
            let unreadable = |e| damaged(&dir.join(TENSORS), format!("cannot be read: {e}"));
            table = serde_json::from_str(&index.read(TENSORS)?).map_err(unreadable)?;
        } else {
            for &rank in ranks {
                let shard = Shard::open(dir, rank, None)?;
                shard.parts().try_for_each(|part| add_rectangle(&mut table, rank, &part.name))?;
                shards.insert(rank, shard);
            }
        }
        Ok(StoredState { dir: dir.into(), is_sharded: !ranks.is_empty(), index, table, shards: shards.into() })
    }

    /// Fills `values`, a `buffer` of `model`, from the buffer `buffer_name` of the model `model_name`. `whole` is the unsharded configuration.
    /// Collective over the mesh.
    pub fn fill(
        &self,
        (model, whole): (&Model, &Config),
        (model_name, buffer_name): (&str, &str),
        buffer: Buffer,
        values: &Tensor,
    ) -> Result<()> {
        if let Some(adapters) = model.adapters() {
            if self.is_sharded {
                return model.fill_adapters(values, |rectangle| {
                    self.read(&tensor_name(model_name, buffer_name, ADAPTERS), rectangle)
                });
            }
            let stored = self.whole_adapters(model_name, buffer_name, &[adapters.map.shard.whole_count])?;
            return model.fill_adapters(values, |rectangle| Ok(rectangle.of(&stored)));
        }

        if self.is_sharded {
            model.fill(buffer, values, &mut |parameter, rectangle| {
                self.read(&tensor_name(model_name, buffer_name, &parameter.name), rectangle).map(Some)
            })
        } else {
            Checkpoint::of_state(&self.dir.join(model_name).join(buffer_name), whole)?.fill(model, buffer, values)
        }
    }

    /// Reads a whole vector; an empty one is not stored, and reads as i64.
    pub fn vector(&self, name: &str) -> Result<Tensor> {
        let Some(length) = self.table.get(name).into_iter().flatten().map(|(_, [_, end, ..])| *end).max() else {
            return Ok(Tensor::f_from_slice::<i64>(&[])?);
        };
        let values = self.assemble(name, &Rectangle::of_vector(0..length), |part, _| part.whole())?;
        let incomplete = || Fault::new(format!("`{}` lacks a part of `{name}`", self.dir.display())).help(INCOMPLETE);
        Ok(values.ok_or_else(incomplete)?.view(-1))
    }

    fn read(&self, tensor: &str, wanted: &Rectangle) -> Result<Tensor> {
        let read =
            |part: &RawTensor, inner: &Rectangle| part.rectangle(part.float_kind()?, (0, part.shape()[1]), inner);
        self.assemble(tensor, wanted, read)?.ok_or_else(|| {
            Fault::new(format!("`{}` lacks `{}`", self.dir.display(), wanted.label(tensor)))
                .help("the model's shape differs from the saved one, or the state belongs to another program")
        })
    }

    /// [`Rectangle::assemble`] from the shards that overlap it.
    fn assemble(
        &self,
        tensor: &str,
        wanted: &Rectangle,
        read: impl Fn(&RawTensor, &Rectangle) -> Result<Tensor>,
    ) -> Result<Option<Tensor>> {
        let parts = self.table.get(tensor).into_iter().flatten().map(|&(number, [top, bottom, left, right])| {
            let stored = Rectangle { rows: top..bottom, columns: left..right };
            (stored.clone(), (number, stored))
        });

        wanted.assemble(&Vec::from_iter(parts), |(number, stored), inner| {
            let mut shards = self.shards.borrow_mut();
            let shard = match shards.entry(*number) {
                Entry::Occupied(open) => open.into_mut(),
                Entry::Vacant(entry) => entry.insert(Shard::open(&self.dir, *number, self.index.as_ref())?),
            };
            read(&shard.part(tensor, stored)?, inner)
        })
    }

    /// Reads the adapters, or their moments, from a state of format 1 or 2.
    fn whole_adapters(&self, model_name: &str, buffer_name: &str, shape: &[i64]) -> Result<Tensor> {
        let (file, tensor) = match buffer_name {
            LATE => ("late-adapters.safetensors", "numbers"),
            WEIGHTS => ("adapters.safetensors", "numbers"),
            moment => ("adapters.safetensors", moment),
        };
        let file = SafetensorsFile::open(&self.dir.join(model_name).join(file))?;
        let missing = || Fault::new(format!("`{}` has no `{tensor}`", file.path().display()));
        file.get(tensor).ok_or_else(|| missing().help(INCOMPLETE))?.read(shape)
    }
}

const INCOMPLETE: &str = "copy the run directory again";
