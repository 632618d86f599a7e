//! Loading a checkpoint: maps its tensors to parameters and reads a rank's shard of each.
//!
//! A *whole* parameter or configuration is the unsharded one. A *stack* is a tensor that holds the matrices of all
//! experts of a layer, each of which is a parameter of its own in the model.
//!
//! As in transformers, a stored LM head is used even if the configuration says that the embeddings are tied. A tensor
//! that is missing, unknown, or stored twice with different values is an error. Unlike in transformers, the embedding
//! of `pad_token_id` is not frozen. The unused ids of a padded vocabulary are never sampled.

mod leftovers;
mod untrained;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rlhf_base::progress;
use rlhf_checkpoint::bitsandbytes::DenseMatrices;
use rlhf_checkpoint::parameters::{WRAPPERS, full_name};
use rlhf_checkpoint::{composite, files};
use tch::{Kind, Tensor};

use crate::ModelShard;
use crate::architecture::{SCALAR_HEAD, classification};
use crate::config::Config;
use crate::fault::{Fault, Result};
use crate::io::checkpoint_tensor::{CheckpointTensor, INCOMPLETE};
use crate::io::host_table::HostTable;
use crate::io::rectangle::Rectangle;
use crate::io::tensor_order::read_rectangle;
use crate::io::weight_files::{SavedTensor, TensorSource, WeightFiles};
use crate::lora::peft::PeftAdapter;
use crate::names::Form;
use crate::params::map::ParameterMap;
use crate::params::rounding_loss::RoundingLoss;
use crate::params::weights::{Parameter, StackEntry};
use crate::params::{compact, init};
use crate::{BaseFormat, Buffer, Dtype, HeadKind, Model, ModelPart, Rounding, TowerSource, VisionTower, WeightInit};
pub use leftovers::Leftovers;

/// Name prefix of the value head that TRL saves with a language model.
const VALUE_HEAD: &str = "v_head.";

/// An open checkpoint, with the PEFT adapter on top of it if there is one.
pub struct Checkpoint {
    /// The model's configuration. The head is tied if only one matrix is stored, whatever config.json says.
    pub config: Config,
    dir: PathBuf,
    /// The folder of the tokenizer and the image processor.
    text_folder: PathBuf,
    /// The location of each parameter, by name.
    locations: BTreeMap<String, Location>,
    /// Tensors outside the decoder, such as a vision tower's.
    others: Vec<CheckpointTensor>,
    /// The names of the tensors that are neither read nor saved: multi-token prediction layers and TRL's value head.
    skipped: Vec<String>,
    /// Whether a missing embedding is read from the head's tensor, and the reverse.
    shares_embedding: bool,
    dense_matrices: Arc<DenseMatrices>,
    peft: Option<Arc<PeftAdapter>>,
    /// Whether the adapter is merged into the weights.
    merges: bool,
    remark: Option<Fault>,
}

/// The tensor that holds a parameter.
struct Location {
    tensor: CheckpointTensor,
    /// Whether the tensor stacks all experts of a layer.
    is_stacked: bool,
}

/// The number format of a loaded model.
#[derive(Clone, Copy)]
struct Format {
    dtype: Dtype,
    base: BaseFormat,
    rounding: Rounding,
}

impl Format {
    fn of(dtype: Dtype, part: &ModelPart) -> Format {
        Format { dtype, base: part.base, rounding: part.rounding }
    }
}

impl Location {
    /// The rounding of this tensor in a model with `rounding`. Quantized weights hold no small updates, so they round to nearest.
    fn rounding(&self, rounding: Rounding) -> Rounding {
        if self.tensor.is_quantized() { Rounding::Nearest } else { rounding }
    }

    fn stack<'p>(&self, parameter: &'p Parameter) -> Option<&'p StackEntry> {
        if self.is_stacked { parameter.stack.as_ref() } else { None }
    }

    /// Whether stacked experts are stored `[experts, in, out]`, as Qwen3-VL's are. As in transformers, the shape tells.
    fn is_transposed(&self, parameter: &Parameter) -> bool {
        let shape = self.stack(parameter).filter(|_| parameter.form == Form::Plain).map(|stack| &stack.shape[..]);
        matches!(shape, Some(&[experts, outputs, inputs]) if outputs != inputs && self.tensor.shape() == [experts, inputs, outputs])
    }

    /// The layout of a parameter in this tensor. bitsandbytes undoes a family's transposition.
    fn form(&self, parameter: &Parameter) -> Form {
        if parameter.form == Form::Transposed && self.tensor.is_nf4() { Form::Plain } else { parameter.form }
    }

    /// The shape of the tensor that holds a parameter.
    fn shape(&self, parameter: &Parameter) -> Vec<i64> {
        if self.is_transposed(parameter) {
            return self.tensor.shape();
        }
        let alone = || self.form(parameter).shape(&parameter.extent.whole);
        self.stack(parameter).map_or_else(alone, |stack| stack.shape.clone())
    }
}

impl Checkpoint {
    /// Reads the headers of the checkpoint in `dir` and of its adapter.
    ///
    /// Errors name the file and the tensor: no config or weights, an unsupported architecture, a truncated file, a tensor that is
    /// unknown, or stored twice with different values.
    pub fn open(dir: &Path, adapter: Option<&Path>) -> Result<Checkpoint> {
        let config = Config::load(dir)?;
        let shares_embedding = config.tied;
        let mut checkpoint = Checkpoint::of(dir, config, shares_embedding)?;
        checkpoint.untie_differing_head()?;
        checkpoint.read_selection_biases()?;
        checkpoint.dense_matrices = DenseMatrices::of(dir, &checkpoint.config)?.into();
        if !checkpoint.config.frozen_tables().is_empty() {
            checkpoint.config.tables_checkpoint = Some(dir.into());
            HostTable::open_all(&checkpoint.config)?;
        }

        if let Some(adapter) = adapter {
            let peft = PeftAdapter::open(adapter, &checkpoint.config)?;
            peft.check_base(dir, &checkpoint.config)?;
            // An adapter on one of two tied matrices unties them.
            checkpoint.config.tied &= !peft.unties_head(&checkpoint.config);
            checkpoint.peft = Some(peft.into());
            checkpoint.text_folder = files::text_folder(dir, Some(adapter)).into();
        }
        Ok(checkpoint)
    }

    /// Opens one buffer of a resume state of format 1 or 2, which holds a model of exactly this shape.
    pub(crate) fn of_state(dir: &Path, whole: &Config) -> Result<Checkpoint> {
        // Older runs tied a head that is untied now.
        let checkpoint = Checkpoint::of(dir, whole.clone(), true)?;
        checkpoint.check(None)?;
        Ok(checkpoint)
    }

    fn of(dir: &Path, config: Config, shares_embedding: bool) -> Result<Checkpoint> {
        let mut checkpoint = Checkpoint {
            config,
            dir: dir.to_path_buf(),
            text_folder: dir.to_path_buf(),
            locations: BTreeMap::new(),
            others: vec![],
            skipped: vec![],
            shares_embedding,
            dense_matrices: Arc::default(),
            peft: None,
            merges: true,
            remark: None,
        };
        checkpoint.locate_parameters()?;
        Ok(checkpoint)
    }

    /// Selects the base that the adapter was trained on, without merging: see [`Model::continue_from`].
    pub fn unmerged(self) -> Checkpoint {
        Checkpoint { merges: false, ..self }
    }

    /// Whether the adapter was trained on an NF4 base (QLoRA), in which case the base is quantized here too.
    pub fn is_on_nf4(&self) -> bool {
        self.peft.as_ref().is_some_and(|peft| peft.adapter.is_on_nf4())
    }

    /// Whether the layers' matrices are stored in bf16, and no adapter changes them as they load.
    pub fn is_bf16(&self) -> bool {
        let is_stored_in_bf16 = |parameter: &Parameter| {
            let kind = self.location(&parameter.name).and_then(|location| location.tensor.saved_kind(Kind::Float).ok());
            kind == Some(Kind::BFloat16) && !self.is_changed_by_adapter(&parameter.name)
        };
        let layout = ParameterMap::new(&self.config, &ModelShard::WHOLE);
        layout.parameters.iter().filter(|parameter| self.is_compact(parameter)).all(is_stored_in_bf16)
    }

    /// The fraction of the adapter's update that merging loses to rounding to nearest, in bf16 or NF4, if significant.
    pub fn merge_loss(&self, dtype: Dtype, part: &ModelPart) -> Result<Option<f64>> {
        let base = part.base;
        let rounds = (dtype == Dtype::Bf16 && part.rounding == Rounding::Nearest) || base == BaseFormat::Nf4;
        if !rounds {
            return Ok(None);
        }
        let Some(peft) = self.adapter_to_merge() else {
            return Ok(None);
        };

        let layout = ParameterMap::new(&self.config, &ModelShard::WHOLE);
        let mut loss = RoundingLoss::default();
        let adapted = layout.parameters.iter().filter(|p| peft.adapts(&p.name));
        for parameter in RoundingLoss::sample(adapted.collect()) {
            let Some(before) = self.base_parameter(parameter, Format::of(dtype, part))? else {
                continue;
            };
            let after = peft.merged(&parameter.name, parameter.form, before.shallow_clone(), dtype)?;
            let exact_update = &after - before.to_kind(dtype.kind());
            let round = |whole| self.rounded_as(base, parameter, whole, dtype).to_kind(dtype.kind());
            loss.add(&exact_update, &round(before), &round(after));
        }
        Ok(loss.share())
    }

    /// A warning about a checkpoint that loads nevertheless.
    pub fn remark(&self) -> Option<Fault> {
        self.remark.clone()
    }

    /// Loads a shard of the language model.
    pub fn language(self, dtype: Dtype, part: &ModelPart) -> Result<Model> {
        if self.config.head == HeadKind::Scalar {
            let class = classification(self.config.family);
            let dir = self.dir.display();
            let message = format!("`{dir}` is a {class}, without a language-model head");
            return Err(Fault::new(message).help("load it with `scalar(…)`"));
        }
        self.load(dtype, part, None)
    }

    /// Whether the checkpoint or its adapter holds a scalar head.
    pub fn has_scalar_head(&self) -> bool {
        let is_in_adapter = self.peft.as_ref().is_some_and(|peft| peft.replaces(&format!("{SCALAR_HEAD}.weight")));
        self.config.head == HeadKind::Scalar || is_in_adapter
    }

    /// Loads a shard of the scalar model, without the LM head. A sequence classifier's head is read; on a language model a new one
    /// is initialized, unless the adapter has one.
    pub fn scalar(mut self, dtype: Dtype, draws: &WeightInit, part: &ModelPart) -> Result<Model> {
        let has_head = self.has_scalar_head();
        self.config.head = HeadKind::Scalar;
        if has_head {
            return self.load(dtype, part, None);
        }

        let model = self.load(dtype, part, Some(&format!("{SCALAR_HEAD}.weight")))?;
        init::fill_head(&model, draws);
        Ok(model)
    }

    /// The files for saving this checkpoint with a trained decoder of shape `whole`, under the tensor names that it has here.
    pub fn weight_files(self, whole: &Config, dtype: Dtype, writers: usize) -> Result<WeightFiles> {
        let stored_name = |name: &str| match self.locations.get(name) {
            Some(location) => {
                let parts = location.tensor.name.split('.');
                let is_kept = |part: &&str| composite::DECODERS.contains(part) || !WRAPPERS.contains(part);
                parts.filter(is_kept).collect::<Vec<_>>().join(".")
            }
            None => composite::module_name(self.config.composite, name),
        };

        let layout = ParameterMap::new(whole, &ModelShard::WHOLE);
        let is_stacked = |name: &str| self.locations.get(name).is_some_and(|location| location.is_stacked);
        let mut tensors = SavedTensor::of_decoder(whole, &layout, dtype, is_stacked)?;
        for tensor in &mut tensors {
            if let TensorSource::Parameters(indices) = &tensor.source
                && let parameter = &layout.parameters[indices[0]]
                && self.location(&parameter.name).is_some_and(|location| location.is_transposed(parameter))
            {
                tensor.shape.swap(1, 2);
            }
            tensor.name = match &tensor.source {
                TensorSource::Parameters(indices) => stored_name(&layout.parameters[indices[0]].name),
                _ => stored_name(&tensor.name),
            };
        }

        for tensor in self.others {
            tensors.push(SavedTensor::outside_decoder(tensor, self.peft.as_ref(), dtype)?);
        }
        Ok(WeightFiles::of(layout, tensors, writers))
    }

    /// Reads a whole parameter as a model in `dtype` holds it by default.
    pub fn whole_parameter(&self, parameter: &Parameter, dtype: Dtype) -> Result<Tensor> {
        let format = Format { dtype, base: BaseFormat::Full, rounding: Rounding::default() };
        self.parameter(parameter, format)?.ok_or_else(|| {
            Fault::new(format!("`{}` has no tensor `{}`", self.dir.display(), parameter.name)).help(INCOMPLETE)
        })
    }

    /// Loads all stored parameters. Only the one named `new_parameter` may be missing: the caller initializes it.
    fn load(&self, dtype: Dtype, part: &ModelPart, new_parameter: Option<&str>) -> Result<Model> {
        self.check(new_parameter)?;
        let part = &ModelPart { dense_matrices: self.dense_matrices.clone(), ..part.clone() };
        let mut model = Model::blank(&self.config, dtype, part)?;
        let source = TowerSource {
            checkpoint: self.dir.clone(),
            adapter: self.peft.as_ref().and_then(|peft| peft.path.parent()).map(PathBuf::from),
            text_folder: self.text_folder.clone(),
            dtype,
            device: part.device,
        };
        model.tower.get_or_insert_with(|| VisionTower::new(source));

        if part.base == BaseFormat::Full {
            self.fill(&model, Buffer::Weights, &model.flat)?;
            return Ok(model);
        }

        for parameter in &model.layout.parameters {
            if let Some(whole) = self.parameter(parameter, Format::of(dtype, part))? {
                model.put(parameter, &whole);
            }
            progress::advance();
        }
        Ok(model)
    }

    /// Fills a buffer of a model without compact layers: see [`Model::fill`]. A parameter that the adapter changes is read whole.
    pub(crate) fn fill(&self, model: &Model, buffer: Buffer, destination: &Tensor) -> Result<()> {
        // The rectangles of a parameter are requested consecutively.
        let mut cached_name = String::new();
        let mut cached_whole = None;
        model.fill(buffer, destination, &mut |parameter, wanted| {
            if !self.is_changed_by_adapter(&parameter.name) {
                let Some(location) = self.location(&parameter.name) else {
                    return Ok(None);
                };
                let stored = self.read(parameter, location, wanted)?;
                return Ok(Some(match destination.kind() {
                    kind @ Kind::BFloat16 => {
                        location.rounding(model.rounding).round_to(&parameter.name, wanted, &stored, kind)
                    }
                    _ => stored,
                }));
            }

            if cached_name != parameter.name {
                let format = Format { dtype: model.dtype, base: BaseFormat::Full, rounding: model.rounding };
                cached_whole = self.parameter(parameter, format)?;
                cached_name.clone_from(&parameter.name);
            }
            Ok(cached_whole.as_ref().map(|whole| wanted.of(whole)))
        })
    }

    fn is_changed_by_adapter(&self, name: &str) -> bool {
        let peft = self.peft.as_ref();
        self.is_on_nf4() || peft.is_some_and(|peft| peft.replaces(name) || (self.merges && peft.changes(name)))
    }

    fn adapter_to_merge(&self) -> Option<&PeftAdapter> {
        if self.merges { self.peft.as_deref() } else { None }
    }

    /// Reads a whole parameter with the adapter merged.
    fn parameter(&self, parameter: &Parameter, format: Format) -> Result<Option<Tensor>> {
        match (self.base_parameter(parameter, format)?, self.adapter_to_merge()) {
            (Some(stored), Some(peft)) => {
                let merged = peft.merged(&parameter.name, parameter.form, stored, format.dtype)?;
                Ok(Some(self.narrowed(parameter, merged, format)))
            }
            (stored, _) => Ok(stored),
        }
    }

    /// Reads a whole parameter without merging the adapter.
    fn base_parameter(&self, parameter: &Parameter, mut format: Format) -> Result<Option<Tensor>> {
        let replacement = self.peft.as_ref().map(|peft| peft.replacement(&parameter.name, parameter.form));
        let replacement = replacement.transpose()?.flatten();
        let mut stored = match (replacement, self.location(&parameter.name)) {
            (Some(replacement), _) => replacement,
            (None, Some(location)) => {
                format.rounding = location.rounding(format.rounding);
                let shape = &parameter.extent.whole[..];
                self.read(parameter, location, &Rectangle::whole(shape))?.reshape(shape)
            }
            (None, None) => return Ok(None),
        };

        // A QLoRA adapter was trained on weights rounded to NF4, so they are rounded here too. The exception is an
        // unmerged NF4 model, which quantizes the stored values itself.
        if self.is_on_nf4() && (self.merges || format.base == BaseFormat::Full) {
            stored = self.rounded_as(BaseFormat::Nf4, parameter, stored, format.dtype);
        }
        Ok(Some(self.narrowed(parameter, stored, format)))
    }

    /// Converts a whole parameter to the model's dtype, unless the model quantizes it.
    fn narrowed(&self, parameter: &Parameter, whole: Tensor, format: Format) -> Tensor {
        if self.is_nf4(format.base, parameter) {
            return whole;
        }
        format.rounding.round_to(&parameter.name, &Rectangle::whole(&whole.size()), &whole, format.dtype.kind())
    }

    /// Rounds a whole parameter as a model whose layers are stored as `base` does.
    fn rounded_as(&self, base: BaseFormat, parameter: &Parameter, whole: Tensor, dtype: Dtype) -> Tensor {
        if self.is_nf4(base, parameter) { compact::rounded_to_nf4(whole, dtype.kind()) } else { whole }
    }

    fn is_nf4(&self, base: BaseFormat, parameter: &Parameter) -> bool {
        base == BaseFormat::Nf4 && self.is_compact(parameter)
    }

    fn is_compact(&self, parameter: &Parameter) -> bool {
        compact::is_compact(parameter, &self.dense_matrices)
    }

    /// Reads a rectangle of a parameter, in the decoder's layout.
    fn read(&self, parameter: &Parameter, location: &Location, wanted: &Rectangle) -> Result<Tensor> {
        let whole = &parameter.extent.whole;
        location.tensor.expect(&location.shape(parameter))?;
        let index = location.stack(parameter).map_or(0, |stack| stack.index);

        if location.is_transposed(parameter) {
            // The tensor is `[experts, in, out]`, so the wanted rows are columns of one expert's matrix. `first_output`
            // counts the output features of all parameters before this one in the stack.
            let outputs = location.tensor.shape()[2];
            let first_output = index as i64 * whole[0];
            let columns = first_output % outputs + wanted.rows.start..first_output % outputs + wanted.rows.end;
            let stored = Rectangle { rows: wanted.columns.clone(), columns };
            let expert_start = first_output / outputs * outputs * whole[1];
            return Ok(location.tensor.rectangle((expert_start, outputs), &stored)?.tr());
        }

        let first = index as i64 * whole.iter().product::<i64>();
        read_rectangle(location.form(parameter), whole, wanted, |columns, stored| {
            location.tensor.rectangle((first, columns), stored)
        })
    }

    fn read_selection_biases(&mut self) -> Result<()> {
        let bias_names = self.config.selection_biases();
        let Some(routing) = &mut self.config.routing else {
            return Ok(());
        };
        for (layer, name) in bias_names {
            let location = self.locations.get(&name).ok_or_else(|| {
                Fault::new(format!("`{}` has no tensor `{name}`", self.dir.display())).help(INCOMPLETE)
            })?;
            location.tensor.expect(&[routing.experts as i64])?;
            let biases = location.tensor.whole()?;
            routing.biases[layer] = biases.to_kind(tch::Kind::Float).try_into()?;
        }
        Ok(())
    }

    /// The location of a parameter; for a tied embedding or head, of the other one if only that is stored.
    fn location(&self, name: &str) -> Option<&Location> {
        let names = self.config.family.names;
        let tied_module = match name.strip_suffix(".weight") {
            Some(module) if module == names.embed => Some(names.head),
            Some(module) if module == names.head => Some(names.embed),
            _ => None,
        };
        self.locations.get(name).or_else(|| {
            let tied_module = tied_module.filter(|_| self.shares_embedding)?;
            self.locations.get(&format!("{tied_module}.weight"))
        })
    }

    /// Sorts the checkpoint's tensors into `locations`, `others` and `skipped`. Fails for an unknown tensor.
    fn locate_parameters(&mut self) -> Result<()> {
        let names = self.config.family.names;
        let layout = ParameterMap::new(&self.config, &ModelShard::WHOLE);
        // An unused head may be stored.
        let head_name = format!("{}.weight", names.head);
        let biases = self.config.selection_biases();
        let unstacked =
            layout.parameters.iter().map(|p| &p.name).chain([&head_name]).chain(biases.iter().map(|(_, name)| name));

        // The parameters in each tensor that a checkpoint may have.
        let mut contents: HashMap<&str, Vec<&str>> = unstacked.map(|name| (&name[..], vec![&name[..]])).collect();
        for parameter in &layout.parameters {
            if let Some(stack) = &parameter.stack {
                contents.entry(&stack.name).or_default().push(&parameter.name);
            }
        }

        let tables = self.config.frozen_tables();
        let mut unknown = vec![];
        for tensor in CheckpointTensor::list(&self.dir)? {
            let name = &tensor.name;
            if self.config.composite.is_some_and(|class| class.is_other(name)) || self.config.is_unused_kv_tensor(name)
            {
                self.others.push(tensor);
                continue;
            }
            if let Some(name) = full_name(name, names.body, |name| tables.iter().any(|table| table.owns(name))) {
                self.locations.insert(name, Location { tensor, is_stacked: false });
                continue;
            }
            let Some(canonical_name) = full_name(name, names.body, |name| contents.contains_key(name)) else {
                // The ignored tensors are buffers that follow from the configuration.
                if self.config.is_mtp(name) || name.starts_with(VALUE_HEAD) {
                    self.skipped.push(name.clone());
                } else if !names.ignored.iter().any(|suffix| name.ends_with(suffix)) {
                    unknown.push(name.clone());
                }
                continue;
            };

            for &parameter in &contents[&canonical_name[..]] {
                let location = Location { tensor: tensor.clone(), is_stacked: parameter != canonical_name };
                match self.locations.get(parameter) {
                    Some(first) => expect_same(parameter, &first.tensor, &tensor)?,
                    None => drop(self.locations.insert(parameter.into(), location)),
                }
            }
        }

        let Some(first) = unknown.first() else {
            return Ok(());
        };
        let dir = self.dir.display();
        let more = more(unknown.len());
        let architecture = self.config.family.architecture;
        let message = format!("`{dir}` holds a tensor `{first}`{more} that {architecture} does not have");
        Err(Fault::new(message))
    }

    /// Unties head and embedding if both are stored and differ, as transformers 5 does.
    fn untie_differing_head(&mut self) -> Result<()> {
        let names = self.config.family.names;
        let location = |name: &str| self.locations.get(&format!("{name}.weight"));
        let (Some(embed), Some(head)) = (location(names.embed), location(names.head)) else {
            return Ok(());
        };
        let is_tied = self.config.tied && self.config.head == HeadKind::Language;
        if !is_tied || embed.tensor.is_same(&head.tensor)? {
            return Ok(());
        }

        self.config.tied = false;
        let message = format!(
            "`{}` declares tied embeddings, but has its own `{}.weight`, which is used",
            self.dir.display(),
            names.head
        );
        let help = "`tie_word_embeddings: false` in config.json makes all tools use it; transformers 4 otherwise ignores \
            that head";
        self.remark = Some(Fault::new(message).help(help));
        Ok(())
    }

    /// Fails unless every parameter but `new_parameter` is stored in its expected shape.
    fn check(&self, new_parameter: Option<&str>) -> Result<()> {
        let layout = ParameterMap::new(&self.config, &ModelShard::WHOLE);
        if let Some(peft) = &self.peft {
            peft.check_head(&self.config, self.config.head)?;
        }

        let mut missing = vec![];
        for parameter in &layout.parameters {
            let name = parameter.name.as_str();
            let is_replaced = self.peft.as_ref().is_some_and(|peft| peft.replaces(name));
            match self.location(name) {
                Some(location) => location.tensor.expect(&location.shape(parameter))?,
                None if is_replaced || new_parameter == Some(name) => {}
                None => missing.push(match &parameter.stack {
                    Some(stack) if stack.is_required => &stack.name,
                    _ => name,
                }),
            }
        }
        missing.dedup();

        let Some(first) = missing.first() else {
            return Ok(());
        };
        let dir = self.dir.display();
        let more = more(missing.len());
        let fault = Fault::new(format!("`{dir}` has no tensor `{first}`{more}"));
        Err(if first.starts_with(self.config.family.names.head) {
            fault.help("`tie_word_embeddings: true` in config.json ties the head to the embedding")
        } else {
            fault.help(INCOMPLETE)
        })
    }
}

impl Model {
    /// Loads a language model from a Hugging Face directory: `config.json` and one or more safetensors files.
    pub fn load(dir: &Path, dtype: Dtype) -> Result<Model> {
        Model::load_part(dir, dtype, &ModelPart::whole())
    }

    /// Loads a shard of a language model.
    pub fn load_part(dir: &Path, dtype: Dtype, part: &ModelPart) -> Result<Model> {
        Checkpoint::open(dir, None)?.language(dtype, part)
    }

    /// Loads a scalar model.
    pub fn load_scalar(dir: &Path, dtype: Dtype, draws: &WeightInit) -> Result<Model> {
        Checkpoint::open(dir, None)?.scalar(dtype, draws, &ModelPart::whole())
    }
}

/// Fails for a parameter that is stored twice, unless both tensors are identical.
fn expect_same(name: &str, first: &CheckpointTensor, second: &CheckpointTensor) -> Result<()> {
    if first.is_same(second)? {
        return Ok(());
    }
    let message = format!("`{name}` is stored twice with different values: as {} and as {}", first.raw, second.raw);
    Err(Fault::new(message).help("remove the one that is out of date"))
}

/// The suffix of a message that names only the first of `count` tensors.
fn more(count: usize) -> String {
    match count {
        0 | 1 => String::new(),
        n => format!(" (and {} more)", n - 1),
    }
}
