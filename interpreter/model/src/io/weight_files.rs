//! Saving weights for transformers: assigns tensors to safetensors files, and writes the files and their index.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use rlhf_checkpoint::files;
use serde_json::json;
use tch::{Device, Kind, Tensor};

use crate::fault::Result;
use crate::io::checkpoint_tensor::CheckpointTensor;
use crate::io::host_table::{HostTable, RandomRows};
use crate::io::save::{self, LazyTensor};
use crate::io::tensor_order::to_stored;
use crate::lora::peft::PeftAdapter;
use crate::params::map::ParameterMap;
use crate::params::weights::Parameter;
use crate::{Config, Dtype, Model, ModelShard};

/// Maximum tensor bytes per file, unless a single tensor is larger: 5 GB, less space for the header.
const LARGEST_FILE: u64 = 4_990_000_000;
/// Minimum size of a file that is split off only to give another rank work.
const SMALLEST_FILE: u64 = 4_000_000;
/// Minimum file size once there are more than [`FEW_FILES`] files.
const USUAL_FILE: u64 = 1_000_000_000;
const FEW_FILES: u64 = 8;

/// The tensors of a whole model, assigned to files.
pub struct WeightFiles {
    layout: ParameterMap,
    files: Vec<Vec<SavedTensor>>,
}

/// A tensor to be saved.
pub struct SavedTensor {
    pub name: String,
    pub kind: Kind,
    pub shape: Vec<i64>,
    pub source: TensorSource,
}

pub enum TensorSource {
    /// Parameters by their index in the layout: one, or the stacked matrices of experts.
    Parameters(Vec<usize>),
    Random(RandomRows),
    Constant(Vec<f32>),
    /// A tensor of the source checkpoint outside the flat buffer, such as a vision tower's or a frozen table.
    Copied(CheckpointTensor),
    /// Such a tensor with the adapter that changes it, and the dtype in which the model merges them.
    Merged(CheckpointTensor, Arc<PeftAdapter>, Dtype),
}

impl SavedTensor {
    /// The tensors of a decoder, under its family's names. Experts are stacked where transformers requires that, and where
    /// `is_stacked` says so of their parameters.
    pub(crate) fn of_decoder(
        whole: &Config,
        layout: &ParameterMap,
        dtype: Dtype,
        is_stacked: impl Fn(&str) -> bool,
    ) -> Result<Vec<SavedTensor>> {
        let mut parameters: Vec<SavedTensor> = vec![];
        for (index, parameter) in layout.parameters.iter().enumerate() {
            let stack = parameter.stack.as_ref().filter(|stack| stack.is_required || is_stacked(&parameter.name));
            let (name, shape) = match stack {
                Some(stack) => (stack.name.clone(), stack.shape.clone()),
                None => (parameter.name.clone(), parameter.form.shape(&parameter.slot.shape)),
            };

            // The model orders experts as the stacked tensor does.
            let same_stack = parameters.last_mut().filter(|last| last.name == name);
            match same_stack.map(|last| &mut last.source) {
                Some(TensorSource::Parameters(indices)) => indices.push(index),
                _ => parameters.push(SavedTensor {
                    name,
                    kind: dtype.kind(),
                    shape,
                    source: TensorSource::Parameters(vec![index]),
                }),
            }
        }

        let biases = whole.selection_biases().into_iter().filter_map(|(layer, name)| {
            let routing = whole.routing.as_ref()?;
            let mut biases = routing.biases[layer].clone();
            biases.resize(routing.experts, 0.0);
            Some(SavedTensor {
                name,
                kind: Kind::Float,
                shape: vec![routing.experts as i64],
                source: TensorSource::Constant(biases),
            })
        });
        let mut tensors = Vec::from_iter(parameters.into_iter().chain(biases));

        for table in HostTable::open_all(whole)? {
            tensors.extend(table.saved_tensors(dtype)?);
        }
        Ok(tensors)
    }

    /// A tensor of the source checkpoint outside the decoder, for a model in `dtype` that started from the adapter `peft`.
    pub(crate) fn outside_decoder(
        tensor: CheckpointTensor,
        peft: Option<&Arc<PeftAdapter>>,
        dtype: Dtype,
    ) -> Result<SavedTensor> {
        let name = tensor.name.clone();
        let shape = tensor.shape();
        let (kind, source) = match peft.filter(|peft| peft.changed_in_tower(&name).is_some()) {
            Some(peft) => (dtype.kind(), TensorSource::Merged(tensor, peft.clone(), dtype)),
            None => (tensor.saved_kind(dtype.kind())?, TensorSource::Copied(tensor)),
        };
        Ok(SavedTensor { name, kind, shape, source })
    }

    fn bytes(&self) -> u64 {
        self.shape.iter().product::<i64>() as u64 * self.kind.elt_size_in_bytes() as u64
    }
}

impl WeightFiles {
    /// The files of a decoder alone, for `writers` ranks to write. A tied head is not stored twice.
    pub fn new(whole: &Config, dtype: Dtype, writers: usize) -> Result<WeightFiles> {
        let layout = ParameterMap::new(whole, &ModelShard::WHOLE);
        let tensors = SavedTensor::of_decoder(whole, &layout, dtype, |_| false)?;
        Ok(WeightFiles::of(layout, tensors, writers))
    }

    pub(crate) fn of(layout: ParameterMap, tensors: Vec<SavedTensor>, writers: usize) -> WeightFiles {
        let sizes: Vec<u64> = tensors.iter().map(SavedTensor::bytes).collect();
        let mut tensors = tensors.into_iter();
        let files =
            tensors_per_file(&sizes, writers as u64).into_iter().map(|count| tensors.by_ref().take(count).collect());
        WeightFiles { layout, files: files.collect() }
    }

    /// The bytes of each file's tensors.
    pub fn sizes(&self) -> Vec<u64> {
        self.files.iter().map(|file| file.iter().map(SavedTensor::bytes).sum()).collect()
    }

    /// The parameters in a file.
    pub fn parameters(&self, file: usize) -> impl Iterator<Item = &Parameter> {
        let indices = self.files[file].iter().flat_map(|tensor| match &tensor.source {
            TensorSource::Parameters(indices) => &indices[..],
            TensorSource::Random(_)
            | TensorSource::Constant(_)
            | TensorSource::Copied(_)
            | TensorSource::Merged(..) => &[],
        });
        indices.map(|index| &self.layout.parameters[*index])
    }

    /// Writes one file into `dir` atomically, or discards it. `read_parameter` returns one parameter at a time, in the decoder's layout.
    pub fn write(
        &self,
        file: usize,
        dir: Option<&Path>,
        read_parameter: &dyn Fn(&Parameter) -> Result<Tensor>,
    ) -> Result<()> {
        let tensors = self.files[file].iter().map(|tensor| {
            let lazy = LazyTensor::fallible(tensor.kind, &tensor.shape, move || self.values(tensor, read_parameter));
            (tensor.name.clone(), lazy)
        });
        save::write_tensors(dir, &self.name(file), tensors.collect())
    }

    /// The tensors of all files.
    pub fn tensors(&self) -> impl Iterator<Item = &SavedTensor> {
        self.files.iter().flatten()
    }

    /// The elements of a tensor in their stored order. See [`WeightFiles::write`] for `read_parameter`.
    pub fn values(
        &self,
        tensor: &SavedTensor,
        read_parameter: &dyn Fn(&Parameter) -> Result<Tensor>,
    ) -> Result<Tensor> {
        let parameter = |index: &usize| {
            let parameter = &self.layout.parameters[*index];
            let values = read_parameter(parameter)?.reshape(&parameter.slot.shape[..]);
            Ok(to_stored(parameter.form, &values))
        };

        match &tensor.source {
            TensorSource::Parameters(indices) => match &indices[..] {
                [one] => parameter(one),
                several => {
                    // The writer's own experts are on its GPU, and those of other ranks on the host.
                    let on_host = |index| Ok(parameter(index)?.f_to_device(Device::Cpu)?);
                    let experts: Result<Vec<_>> = several.iter().map(on_host).collect();
                    let stacked = Tensor::f_cat(&experts?, 0)?;

                    // Experts that the source stores transposed are saved that way.
                    let stack =
                        self.layout.parameters[several[0]].stack.as_ref().filter(|stack| stack.shape != tensor.shape);
                    Ok(match stack {
                        Some(stack) => stacked.f_reshape(&stack.shape)?.f_transpose(1, 2)?.contiguous(),
                        None => stacked,
                    })
                }
            },
            TensorSource::Random(rows) => Ok(rows.values().to_kind(tensor.kind)),
            TensorSource::Constant(values) => Ok(Tensor::from_slice(values)),
            TensorSource::Copied(source) => Ok(source.whole()?.to_kind(tensor.kind)),
            TensorSource::Merged(source, peft, dtype) => peft.merged_in_tower(source, *dtype),
        }
    }

    /// Writes the index, if there are several files.
    pub fn write_index(&self, dir: &Path) -> Result<()> {
        if self.files.len() == 1 {
            return Ok(());
        }

        let weight_map = self
            .files
            .iter()
            .enumerate()
            .flat_map(|(file, tensors)| tensors.iter().map(move |tensor| (&tensor.name, self.name(file))));
        let index = json!({
            "metadata": { "total_size": self.sizes().iter().sum::<u64>() },
            "weight_map": weight_map.collect::<BTreeMap<_, _>>(),
        });
        save::write_text(dir, files::INDEX, &index)
    }

    /// Writes all files and the index from a whole model, with its adapters merged.
    pub fn write_all(&self, dir: &Path, model: &Model) -> Result<()> {
        let whole = |parameter: &Parameter| {
            let (at, values) = model.merged_piece(parameter).expect("a whole model has every parameter");
            let values = model.round_to(at, &values, model.dtype);
            // NF4 matrices are dequantized into one shared workspace, so they are copied.
            Ok(values.to_dtype(model.dtype.kind(), false, model.is_nf4()))
        };
        (0..self.files.len()).try_for_each(|file| self.write(file, Some(dir), &whole))?;
        self.write_index(dir)
    }

    fn name(&self, file: usize) -> String {
        match self.files.len() {
            1 => files::WEIGHTS.into(),
            count => format!("model-{:05}-of-{count:05}.safetensors", file + 1),
        }
    }
}

impl Model {
    /// Writes the weights of a whole model into `dir`, in its dtype and with adapters merged.
    pub fn save(&self, dir: &Path) -> Result<()> {
        WeightFiles::new(&self.config, self.dtype, 1)?.write_all(dir, self)
    }
}

/// Divides tensors of these sizes, in order, into files of about equal size, and returns the number of tensors in each.
/// It aims at a multiple of the number of writers, so that all have equal work.
fn tensors_per_file(sizes: &[u64], writers: u64) -> Vec<usize> {
    let total = sizes.iter().sum::<u64>().max(1);
    // Some writers stay idle if the files would otherwise be too small.
    let max_writers = (total / USUAL_FILE).max(FEW_FILES).min(total / SMALLEST_FILE);
    let writers = writers.min(max_writers).max(1);
    let files = total.div_ceil(LARGEST_FILE).next_multiple_of(writers);

    let mut counts = vec![];
    let mut offset = 0;
    let mut current_file = None;
    for size in sizes {
        // A tensor goes to the file that contains its midpoint.
        let file = (offset + size / 2) * files / total;
        match (current_file, counts.last_mut()) {
            (Some((last, bytes)), Some(count)) if last == file && bytes + size <= LARGEST_FILE => {
                *count += 1;
                current_file = Some((file, bytes + size));
            }
            _ => {
                counts.push(1);
                current_file = Some((file, *size));
            }
        }
        offset += size;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file_sizes(sizes: &[u64], writers: u64) -> Vec<u64> {
        let mut sizes_left = sizes.iter();
        let counts = tensors_per_file(sizes, writers);
        assert_eq!(counts.iter().sum::<usize>(), sizes.len());
        counts.into_iter().map(|count| sizes_left.by_ref().take(count).sum()).collect()
    }

    #[test]
    fn weight_files_stay_below_5_gb_for_any_number_of_writers() {
        let layer = [134, 17, 17, 134, 470, 470, 470].map(|megabytes| megabytes * 1_000_000);
        let sizes = [&[2_101_000_000], &layer.repeat(80)[..], &[2_101_000_000]].concat();
        for writers in [1, 8, 128, 1024] {
            let files = file_sizes(&sizes, writers);
            assert!(files.iter().all(|size| *size <= LARGEST_FILE), "{writers}");
            assert!((writers.min(120)..160).contains(&(files.len() as u64)), "{writers}: {}", files.len());
        }
    }

    #[test]
    fn weight_files_are_not_split_for_one_writer_or_a_tiny_model() {
        assert_eq!(file_sizes(&[100_000_000; 40], 1), [4_000_000_000]);
        assert_eq!(file_sizes(&[100_000; 40], 8), [4_000_000]);
        assert_eq!(file_sizes(&[1_000_000; 40], 8), [5_000_000; 8]);
    }
}
