//! A checkpoint's weights: which tensor of which file each parameter is, and the model that they make.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use rlhf_base::progress;
use rlhf_checkpoint::adapter::STACKED;
use rlhf_checkpoint::composite;
use tch::Tensor;

use crate::fault::{Fault, Result};
use crate::model::architecture::{SCALAR_HEAD, classification};
use crate::model::config::Config;
use crate::model::io::checkpoint_tensor::{CheckpointTensor, INCOMPLETE};
use crate::model::io::rectangle::Rectangle;
use crate::model::io::tensor_order::Order as _;
use crate::model::io::weight_files::{Content, StoredTensor, WeightFiles};
use crate::model::lora::merge_loss::MergeLoss;
use crate::model::lora::peft::PeftAdapter;
use crate::model::parallel::shard::ModelShard;
use crate::model::params::map::ParameterMap;
use crate::model::params::weights::Parameter;
use crate::model::params::{init, nf4};
use crate::model::{BaseFormat, Buffer, Dtype, HeadKind, Model, ModelPart, WeightInit};

/// What wrappers put into the names of the modules in them: PyTorch's compiler, its ways to train on several devices,
/// TRL's models with a value head, models with a vision tower.
const WRAPPERS: [&str; 6] = [
    composite::DECODER,
    "_orig_mod",
    "module",
    "_fsdp_wrapped_module",
    "_checkpoint_wrapped_module",
    "pretrained_model",
];

/// The beginning of what TRL saves beside a language model: its value head.
const VALUE_HEAD: &str = "v_head.";

/// The files of a checkpoint, with the adapter that stands on it.
pub struct Checkpoint {
    /// The shape of its model, whose head is tied if there is but one matrix, whatever config.json says.
    pub config: Config,
    dir: PathBuf,
    /// The tensor of each parameter.
    home: BTreeMap<String, Home>,
    /// The tensors of other parts than the decoder.
    others: Vec<CheckpointTensor>,
    /// Whether the one of embedding and head that is missing is the other.
    twins: bool,
    changes: Option<PeftAdapter>,
    /// Whether the adapter's factors are added to the weights.
    merges: bool,
    remark: Option<Fault>,
}

/// Where a tensor is.
struct Home {
    tensor: CheckpointTensor,
    /// Where experts are stacked, which matrix of the tensor it is, and how many each expert has there.
    block: Option<(usize, i64)>,
}

impl Checkpoint {
    /// Finds the tensors in the files of `dir`, and what an adapter changes.
    ///
    /// Errors name the file and the tensor: no config or weights, an architecture that is not supported, a file that is
    /// cut off, a tensor that is unknown, or stored twice with different numbers.
    pub fn open(dir: &Path, adapter: Option<&Path>) -> Result<Checkpoint> {
        let config = Config::load(dir)?;
        let twins = config.tied;
        let mut checkpoint = Checkpoint::of(dir, config, twins)?;
        checkpoint.settle_head()?;
        checkpoint.read_choice_biases()?;
        if let Some(adapter) = adapter {
            let changes = PeftAdapter::open(adapter, &checkpoint.config)?;
            // What changes one of two tied matrices leaves the other as it is.
            checkpoint.config.tied &= !changes.parts_head(&checkpoint.config);
            checkpoint.changes = Some(changes);
        }
        Ok(checkpoint)
    }

    /// A buffer of a resume state of format 1 or 2: a model of exactly this shape.
    pub(crate) fn of_state(dir: &Path, whole: &Config) -> Result<Checkpoint> {
        // Runs once tied a head that they part now.
        let checkpoint = Checkpoint::of(dir, whole.clone(), true)?;
        checkpoint.check(None)?;
        Ok(checkpoint)
    }

    fn of(dir: &Path, config: Config, twins: bool) -> Result<Checkpoint> {
        let mut checkpoint = Checkpoint {
            config,
            dir: dir.to_path_buf(),
            home: BTreeMap::new(),
            others: vec![],
            twins,
            changes: None,
            merges: true,
            remark: None,
        };
        checkpoint.find_homes()?;
        Ok(checkpoint)
    }

    /// The base as the adapter's training had it, without the factors: see [`Model::continue_from`].
    pub fn unmerged(self) -> Checkpoint {
        Checkpoint {
            merges: false,
            ..self
        }
    }

    /// Whether its adapter was trained on a base in NF4, which is then rounded here too.
    pub fn is_on_nf4(&self) -> bool {
        self.changes
            .as_ref()
            .is_some_and(|changes| changes.adapter.is_on_nf4())
    }

    /// The share of the adapter's change that merged weights lose in a model of this type and base, where that matters.
    pub fn merge_loss(&self, dtype: Dtype, base: BaseFormat) -> Result<Option<f64>> {
        let rounds = dtype == Dtype::Bf16 || base == BaseFormat::Nf4;
        let Some(changes) = self.changes.as_ref().filter(|_| self.merges && rounds) else {
            return Ok(None);
        };
        let (layout, mut loss) = (
            ParameterMap::new(&self.config, &ModelShard::WHOLE),
            MergeLoss::default(),
        );
        let adapted = layout.parameters.iter().filter(|p| changes.adapts(&p.name));
        for parameter in MergeLoss::sample(adapted.collect()) {
            let Some(before) = self.base_parameter(parameter, dtype, base)? else {
                continue;
            };
            let after = changes.merged(parameter, before.shallow_clone(), dtype)?;
            let exact = &after - before.to_kind(dtype.kind());
            let held = |whole| {
                self.held_in(base, parameter, whole, dtype)
                    .to_kind(dtype.kind())
            };
            loss.add(&exact, &held(before), &held(after));
        }
        Ok(loss.share())
    }

    /// What its user should know, though it loads.
    pub fn remark(&self) -> Option<Fault> {
        self.remark.clone()
    }

    /// The language model, or a part of it.
    pub fn language(self, dtype: Dtype, part: &ModelPart) -> Result<Model> {
        if self.config.head == HeadKind::Scalar {
            let class = classification(self.config.family);
            let dir = self.dir.display();
            let message = format!("`{dir}` is a {class}, without a language head");
            return Err(Fault::new(message).help("`scalar(…)` reads it"));
        }
        self.model(dtype, part)
    }

    /// The scalar model, or a part of it. The head of a sequence classifier is read; on the body of a language model a
    /// new one is drawn, unless the adapter has one. The language head is left out.
    pub fn scalar(mut self, dtype: Dtype, draws: &WeightInit, part: &ModelPart) -> Result<Model> {
        let stored = std::mem::replace(&mut self.config.head, HeadKind::Scalar);
        let head = format!("{SCALAR_HEAD}.weight");
        let is_changed = self.changes.as_ref().is_some_and(|c| c.replaces(&head));
        if stored == HeadKind::Scalar || is_changed {
            return self.model(dtype, part);
        }
        let model = self.filled(dtype, part, Some(&head))?;
        init::fill_head(&model, draws);
        Ok(model)
    }

    /// The files of this checkpoint with another decoder, of shape `whole`, whose tensors keep the names that they have here.
    pub fn weight_files(self, whole: &Config, dtype: Dtype, writers: usize) -> Result<WeightFiles> {
        let stored_name = |name: &str| match self.home.get(name) {
            Some(home) => {
                let parts = home
                    .tensor
                    .name
                    .split('.')
                    .filter(|part| *part == composite::DECODER || !WRAPPERS.contains(part));
                parts.collect::<Vec<_>>().join(".")
            }
            None => composite::module_name(self.config.within, name),
        };
        let layout = ParameterMap::new(whole, &ModelShard::WHOLE);
        let mut tensors: Vec<StoredTensor> = vec![];
        for mut tensor in StoredTensor::of_decoder(whole, &layout, dtype) {
            let stack = self
                .home
                .get(&tensor.name)
                .filter(|home| home.block.is_some());
            tensor.name = stored_name(&tensor.name);
            if let (Some(home), Content::Parameters(own)) = (stack, &tensor.content) {
                // Experts lie in the model as they do in a stack.
                if let Some(StoredTensor {
                    content: Content::Parameters(earlier),
                    ..
                }) = tensors.last_mut().filter(|last| last.name == tensor.name)
                {
                    earlier.extend(own);
                    continue;
                }
                tensor.shape = self.shape(&layout.parameters[own[0]], home);
            }
            tensors.push(tensor);
        }
        for tensor in self.others {
            tensors.push(StoredTensor {
                name: tensor.name.clone(),
                kind: tensor.saved_kind(dtype.kind())?,
                shape: tensor.shape(),
                content: Content::Copied(tensor),
            });
        }
        Ok(WeightFiles::of(layout, tensors, writers))
    }

    fn model(&self, dtype: Dtype, part: &ModelPart) -> Result<Model> {
        self.filled(dtype, part, None)
    }

    /// The model with all that is stored; `drawn` is still to be made. Every other parameter is there in its shape.
    fn filled(&self, dtype: Dtype, part: &ModelPart, drawn: Option<&str>) -> Result<Model> {
        self.check(drawn)?;
        let model = Model::blank(&self.config, dtype, part)?;
        if part.base == BaseFormat::Full {
            self.fill(&model, Buffer::Weights, &model.flat)?;
            return Ok(model);
        }
        for parameter in &model.layout.parameters {
            if let Some(whole) = self.parameter(parameter, dtype, part.base)? {
                model.put(parameter, &whole);
            }
            progress::advance();
        }
        Ok(model)
    }

    /// Fills a buffer of a model that is not in four bits: see [`Model::fill`]. A parameter that the adapter changes is read whole.
    pub(crate) fn fill(&self, model: &Model, buffer: Buffer, numbers: &Tensor) -> Result<()> {
        let is_changed = |name: &str| {
            let changes = self.changes.as_ref();
            self.is_on_nf4()
                || changes.is_some_and(|changes| {
                    changes.replaces(name) || (self.merges && changes.adapts(name))
                })
        };
        // The rectangles of a parameter follow each other.
        let mut last: (String, Option<Tensor>) = Default::default();
        model.fill(buffer, numbers, &mut |parameter, wanted| {
            if !is_changed(&parameter.name) {
                return self
                    .home(&parameter.name)
                    .map(|home| self.read(parameter, home, wanted))
                    .transpose();
            }
            if last.0 != parameter.name {
                last = (
                    parameter.name.clone(),
                    self.parameter(parameter, model.dtype, BaseFormat::Full)?,
                );
            }
            Ok(last.1.as_ref().map(|whole| wanted.of(whole)))
        })
    }

    /// A whole parameter with the adapter's change, for a model that holds its layers as `base`.
    fn parameter(
        &self,
        parameter: &Parameter,
        dtype: Dtype,
        base: BaseFormat,
    ) -> Result<Option<Tensor>> {
        let stored = self.base_parameter(parameter, dtype, base)?;
        match self.changes.as_ref().filter(|_| self.merges) {
            Some(changes) => stored
                .map(|stored| changes.merged(parameter, stored, dtype))
                .transpose(),
            None => Ok(stored),
        }
    }

    /// A whole parameter before the adapter's factors are added, for a model that holds its layers as `base`.
    fn base_parameter(
        &self,
        parameter: &Parameter,
        dtype: Dtype,
        base: BaseFormat,
    ) -> Result<Option<Tensor>> {
        let replaced = self
            .changes
            .as_ref()
            .map(|changes| changes.replacement(parameter));
        let stored = match (replaced.transpose()?.flatten(), self.home(&parameter.name)) {
            (Some(replaced), _) => replaced,
            (None, Some(home)) => {
                let shape = &parameter.extent.whole[..];
                self.read(parameter, home, &Rectangle::whole(shape))?
                    .reshape(shape)
            }
            (None, None) => return Ok(None),
        };
        // A model in four bits rounds the stored numbers itself.
        let rounds_here = self.is_on_nf4() && (self.merges || base == BaseFormat::Full);
        Ok(Some(if rounds_here {
            self.held_in(BaseFormat::Nf4, parameter, stored, dtype)
        } else {
            stored
        }))
    }

    /// The values of a whole parameter in a model that holds its layers as `base`.
    fn held_in(
        &self,
        base: BaseFormat,
        parameter: &Parameter,
        whole: Tensor,
        dtype: Dtype,
    ) -> Tensor {
        if base == BaseFormat::Nf4 && parameter.name.starts_with(self.config.family.names.layer) {
            nf4::rounded(parameter, whole, dtype.kind())
        } else {
            whole
        }
    }

    /// A rectangle of a parameter in the decoder's order.
    fn read(&self, parameter: &Parameter, home: &Home, wanted: &Rectangle) -> Result<Tensor> {
        let whole = &parameter.extent.whole;
        home.tensor.expect(&self.shape(parameter, home))?;
        let first = home
            .block
            .map_or(0, |(index, _)| index as i64 * whole.iter().product::<i64>());
        parameter
            .form
            .read_rectangle(whole, wanted, |columns, stored| {
                home.tensor.rectangle((first, columns), stored)
            })
    }

    /// The shape of the tensor that holds a parameter.
    fn shape(&self, parameter: &Parameter, home: &Home) -> Vec<i64> {
        match (
            home.block,
            &self.config.routing,
            &parameter.extent.whole[..],
        ) {
            (Some((_, each)), Some(routing), &[rows, columns]) => {
                vec![routing.experts as i64, each * rows, columns]
            }
            (.., shape) => parameter.form.shape(shape),
        }
    }

    fn read_choice_biases(&mut self) -> Result<()> {
        let named = self.config.choice_biases();
        let Some(routing) = &mut self.config.routing else {
            return Ok(());
        };
        for (layer, name) in named {
            let home = self.home.get(&name).ok_or_else(|| {
                Fault::new(format!("`{}` has no tensor `{name}`", self.dir.display()))
                    .help(INCOMPLETE)
            })?;
            home.tensor.expect(&[routing.experts as i64])?;
            routing.biases[layer] = home.tensor.whole()?.to_kind(tch::Kind::Float).try_into()?;
        }
        Ok(())
    }

    /// What a tensor holds, each with the name that it would have by itself: itself, or the matrices of all experts.
    fn contents(&self, tensor: &CheckpointTensor) -> Vec<(String, Home)> {
        let name = tensor.name.as_str();
        let home = |block| Home {
            tensor: tensor.clone(),
            block,
        };
        let stacked = || {
            let (names, routing) = self
                .config
                .family
                .names
                .experts
                .as_ref()
                .zip(self.config.routing.as_ref())?;
            let (start, own) = STACKED
                .iter()
                .find_map(|(end, own)| Some((name.strip_suffix(end)?, *own)))?;
            let all = (0..routing.experts).flat_map(|e| {
                own.iter()
                    .map(move |p| format!("{start}{e}.{}.weight", names.projections[*p]))
            });
            Some(
                all.zip(0..)
                    .map(|(name, i)| (name, home(Some((i, own.len() as i64)))))
                    .collect(),
            )
        };
        stacked().unwrap_or_else(|| vec![(name.into(), home(None))])
    }

    /// The tensor that a parameter is.
    fn home(&self, name: &str) -> Option<&Home> {
        let names = self.config.family.names;
        let twin = match name.strip_suffix(".weight") {
            Some(module) if module == names.embed => Some(names.head),
            Some(module) if module == names.head => Some(names.embed),
            _ => None,
        };
        let own = self.home.get(name);
        own.or_else(|| {
            let twin = twin.filter(|_| self.twins)?;
            self.home.get(&format!("{twin}.weight"))
        })
    }

    fn find_homes(&mut self) -> Result<()> {
        let names = self.config.family.names;
        let layout = ParameterMap::new(&self.config, &ModelShard::WHOLE);
        let parameters = layout.parameters.iter().map(|p| p.name.clone());
        // A head that is not needed may be stored.
        let spare = format!("{}.weight", names.head);
        let known: HashSet<String> = parameters
            .chain([spare])
            .chain(
                self.config
                    .choice_biases()
                    .into_iter()
                    .map(|(_, name)| name),
            )
            .collect();
        let mut unknown = vec![];
        for tensor in CheckpointTensor::list(&self.dir)? {
            let name = &tensor.name;
            if self.config.within.is_some_and(|class| class.is_other(name)) {
                self.others.push(tensor);
                continue;
            }
            for (own, home) in self.contents(&tensor) {
                let Some(full) = full_name(&own, names.body, |name| known.contains(name)) else {
                    let ignored = names.ignored.iter().any(|end| name.ends_with(end))
                        || self.config.is_ahead(name);
                    if !ignored && !name.starts_with(VALUE_HEAD) {
                        unknown.push(name.clone());
                    }
                    break;
                };
                match self.home.get(&full) {
                    Some(first) => expect_same(&full, &first.tensor, &tensor)?,
                    None => drop(self.home.insert(full, home)),
                }
            }
        }
        let Some(first) = unknown.first() else {
            return Ok(());
        };
        let (dir, more) = (self.dir.display(), more(unknown.len()));
        let architecture = self.config.family.architecture;
        let message =
            format!("`{dir}` holds a tensor `{first}`{more} that {architecture} does not have");
        Err(Fault::new(message))
    }

    /// Parts head and embedding where both are stored and differ, as transformers 5 does.
    fn settle_head(&mut self) -> Result<()> {
        let names = self.config.family.names;
        let home = |name: &str| self.home.get(&format!("{name}.weight"));
        let (Some(embed), Some(head)) = (home(names.embed), home(names.head)) else {
            return Ok(());
        };
        let is_tied = self.config.tied && self.config.head == HeadKind::Language;
        if !is_tied || embed.tensor.is_same(&head.tensor)? {
            return Ok(());
        }
        self.config.tied = false;
        let message = format!(
            "`{}` says that the head is the embedding, and holds a `{}.weight` of its own, which is taken",
            self.dir.display(),
            names.head
        );
        let help = "`tie_word_embeddings: false` in config.json says so to all tools; transformers 4 leaves that head out";
        self.remark = Some(Fault::new(message).help(help));
        Ok(())
    }

    /// An error unless every parameter but `drawn` is there in its shape.
    fn check(&self, drawn: Option<&str>) -> Result<()> {
        let layout = ParameterMap::new(&self.config, &ModelShard::WHOLE);
        if let Some(changes) = &self.changes {
            changes.check(&layout)?;
        }
        let mut missing = vec![];
        for parameter in &layout.parameters {
            let name = parameter.name.as_str();
            let is_replaced = self.changes.as_ref().is_some_and(|c| c.replaces(name));
            match self.home(name) {
                Some(home) => home.tensor.expect(&self.shape(parameter, home))?,
                None if is_replaced || drawn == Some(name) => {}
                None => missing.push(name),
            }
        }
        let Some(first) = missing.first() else {
            return Ok(());
        };
        let (dir, more) = (self.dir.display(), more(missing.len()));
        let fault = Fault::new(format!("`{dir}` has no tensor `{first}`{more}"));
        Err(if first.starts_with(self.config.family.names.head) {
            fault.help(
                "`tie_word_embeddings: true` in config.json says that the head is the embedding",
            )
        } else {
            fault.help(INCOMPLETE)
        })
    }
}

impl Model {
    /// Reads a language model from a Hugging Face directory: `config.json` and its safetensors, whole or
    /// in shards.
    pub fn load(dir: &Path, dtype: Dtype) -> Result<Model> {
        Model::load_part(dir, dtype, &ModelPart::whole())
    }

    /// Reads a part of a language model.
    pub fn load_part(dir: &Path, dtype: Dtype, part: &ModelPart) -> Result<Model> {
        Checkpoint::open(dir, None)?.language(dtype, part)
    }

    /// Reads a scalar model.
    pub fn load_scalar(dir: &Path, dtype: Dtype, draws: &WeightInit) -> Result<Model> {
        Checkpoint::open(dir, None)?.scalar(dtype, draws, &ModelPart::whole())
    }
}

/// The name that a tensor has in the family's class: without what wrappers put in, and with what all names of the body
/// begin with, which files of the bare body leave out and some write twice.
pub(crate) fn full_name(name: &str, body: &str, is_known: impl Fn(&str) -> bool) -> Option<String> {
    let parts = name.split('.').filter(|part| !WRAPPERS.contains(part));
    let plain = parts.collect::<Vec<_>>().join(".");
    let longer = format!("{body}{plain}");
    let shorter = plain.strip_prefix(body).unwrap_or(&plain).to_string();
    let mut names = [plain, longer, shorter].into_iter();
    names.find(|name| is_known(name))
}

/// Fails for a parameter that is stored twice, unless both tensors are identical.
fn expect_same(full: &str, first: &CheckpointTensor, second: &CheckpointTensor) -> Result<()> {
    if first.is_same(second)? {
        return Ok(());
    }
    let message = format!(
        "`{full}` is stored twice with different numbers: as {} and as {}",
        first.raw, second.raw
    );
    Err(Fault::new(message).help("remove the one that is out of date"))
}

fn more(count: usize) -> String {
    match count {
        0 | 1 => String::new(),
        n => format!(" (and {} more)", n - 1),
    }
}
