//! The state of training: what goes on from one update to the next beside a model's own weights.
//!
//! Moments and exact weights are stored as a model of the same shape, so that any layout can read its part.

use std::path::Path;

use tch::Tensor;

use super::save;
use super::tensor_file::Shard;
use super::{AdamW, Config, Dtype, Model, Part};
use crate::fault::{Fault, Result};

/// The file with a model's adapters and their moments.
pub const ADAPTERS: &str = "adapters.safetensors";
/// The file with the adapters that a rollout with `stale` reads next.
pub const LATE_ADAPTERS: &str = "late-adapters.safetensors";
const NUMBERS: [&str; 3] = ["numbers", "first", "second"];

impl Model {
    /// Reads what [`Model::save`] wrote of a model of this shape: the part that belongs here.
    pub fn reread(dir: &Path, whole: &Config, dtype: Dtype, part: &Part) -> Result<Model> {
        Model::kept(dir, whole, dtype, part)
    }

    /// Takes the parameters of the same part of a model, in any type and from any device.
    pub fn copy_from(&mut self, other: &Model) {
        self.flat.copy_(&other.flat);
    }

    /// What this rank updates of the parameters, one after another.
    pub fn own(&self) -> Tensor {
        let spans = self.updated().into_iter();
        let own: Vec<Tensor> = spans
            .map(|s| self.trained().narrow(0, s.weights, s.len))
            .collect();
        Tensor::cat(&own, 0)
    }
}

/// The adapters of a model, and their moments where it is trained.
pub fn adapted(model: &Model, optimizer: Option<&AdamW>) -> Vec<Tensor> {
    let moments = optimizer.into_iter().flat_map(AdamW::moments);
    std::iter::once(model.trained().shallow_clone())
        .chain(moments)
        .collect()
}

/// Writes what [`adapted`] gives into a file of `dir`.
pub fn write_adapted(dir: &Path, file: &str, state: &[Tensor]) -> Result<()> {
    let named = NUMBERS
        .map(str::to_string)
        .into_iter()
        .zip(state.iter().map(Tensor::shallow_clone));
    save::write_file(dir, file, named.collect())
}

/// Goes on with what [`write_adapted`] wrote; an optimizer after so many updates.
pub fn restore_adapted(
    path: &Path,
    model: &mut Model,
    optimizer: Option<(&mut AdamW, i32)>,
) -> Result<()> {
    let file = Shard::open(path)?;
    let shape = model.trained().size();
    let read = |name: &str| {
        let is_there = file.names().iter().any(|n| n == name);
        if is_there {
            file.read(name, &shape)
        } else {
            Err(Fault::new(format!("`{}` has no `{name}`", path.display())))
        }
    };
    let [numbers, first, second] = NUMBERS.map(read);
    model.trained().shallow_clone().copy_(&numbers?);
    if let Some((optimizer, steps)) = optimizer {
        optimizer.resume(steps, [&first?, &second?], None);
    }
    model.follow();
    Ok(())
}
