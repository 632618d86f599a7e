//! Reading a PEFT adapter (LoRA, DoRA, PiSSA, OLoRA, trainable tokens), to merge it into its base or to continue training it.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};

use rlhf_checkpoint::adapter::{
    Adapter, AdapterInit, EXPERTS, INNER, PREFIX, ROUTER, STACKED, Scale, TOKEN_ADAPTER, TOKEN_ROWS,
};
use rlhf_checkpoint::composite::module_name;
use rlhf_checkpoint::files;
use rlhf_checkpoint::layers::Role;
use rlhf_checkpoint::names::Form;
use rlhf_checkpoint::targets::Table;
use tch::{Kind, Tensor};

use crate::ModelShard;
use crate::config::Config;
use crate::fault::{Fault, Result};
use crate::io::load::full_name;
use crate::io::tensor_file::{RawTensor, SafetensorsFile};
use crate::io::tensor_order::from_stored;
use crate::lora::tables::LM_HEAD;
use crate::params::map::ParameterMap;
use crate::params::weights::Parameter;
use crate::{Adapters, Dtype};

/// Name segments of PEFT's wrappers around fully trained and around adapted modules.
const WRAPPERS: [&str; 3] = ["modules_to_save", TOKEN_ADAPTER, INNER];

/// An open PEFT adapter.
pub(crate) struct PeftAdapter {
    pub(crate) adapter: Adapter,
    /// The weight file.
    pub(crate) path: PathBuf,
    /// The adapted modules, by their names in the model.
    low_rank: BTreeMap<String, LowRank>,
    /// Tensors that replace a parameter (`modules_to_save`), by the parameter's name.
    replacements: BTreeMap<String, RawTensor>,
    /// Tensors that replace rows of a table, with the token of each row, by the parameter's name.
    rows: BTreeMap<String, (RawTensor, Vec<u32>)>,
    /// Whether the head is tied to the embedding, and changes with it.
    is_tied: bool,
    /// Cache of the last A and B read, in f32, with A's name. The experts of a stack share them and are read consecutively.
    cached_factors: RefCell<Option<(String, [Tensor; 2])>>,
}

/// The tensors of an adapted module.
struct LowRank {
    scale: Scale,
    /// The module's block of A and B, if those adapt the stacked experts of a layer.
    block: Option<ExpertBlock>,
    /// `[rank, in]`; of an embedding `[rank, vocabulary]`.
    a: Option<RawTensor>,
    /// `[out, rank]`.
    b: Option<RawTensor>,
    /// `[out]`, added to the bias.
    bias: Option<RawTensor>,
    /// `[out]`: DoRA's norm of each row of the adapted weight.
    magnitude: Option<RawTensor>,
    is_embedding: bool,
}

/// One matrix of a stack, whose A is `[experts · rank, in]` and whose B is `[parts · out, rank · experts]`.
#[derive(Clone, Copy)]
struct ExpertBlock {
    expert: i64,
    experts: i64,
    part: i64,
    parts: i64,
}

impl PeftAdapter {
    /// Reads the header of the adapter in `dir` and assigns its tensors to the modules of a model of this shape.
    pub(crate) fn open(dir: &Path, config: &Config) -> Result<PeftAdapter> {
        let adapter = Adapter::load(dir)?;
        let path = dir.join(files::ADAPTER_WEIGHTS);
        if !path.is_file() {
            let message = format!("no adapter weights `{}`", path.display());
            return Err(Fault::new(message).help("save the adapter again as safetensors"));
        }

        let tensors = SafetensorsFile::open(&path)?.tensors();
        let mut peft = PeftAdapter {
            adapter,
            cached_factors: RefCell::default(),
            low_rank: BTreeMap::new(),
            replacements: BTreeMap::new(),
            rows: BTreeMap::new(),
            is_tied: false,
            path,
        };

        let layout = ParameterMap::new(config, &ModelShard::WHOLE);
        let names = parameter_names(&layout);
        let is_known = |name: &str| names.contains(name);
        for tensor in tensors {
            let name = &tensor.name;
            if config.composite.is_some_and(|class| class.is_other(name)) {
                peft.expect_zero(&tensor)?;
            } else {
                peft.add_tensor(tensor, config, &is_known)?;
            }
        }
        peft.tie_head(config);
        Ok(peft)
    }

    /// Keeps a tied head tied where PEFT does. The file's tensors of the head then only repeat those of the embedding.
    fn tie_head(&mut self, config: &Config) {
        let names = config.family.names;
        let [embed, head] = [names.embed, names.head].map(|module| format!("{module}.weight"));
        let shares_rows = self.rows.contains_key(&embed) && !self.rows.contains_key(&head);
        let shares_adapter = self.adapter.ensures_tying && (self.adapts(&embed) || self.replaces(&embed));
        self.is_tied = config.tied && (shares_rows || shares_adapter);

        if self.is_tied && self.adapts(&embed) {
            self.low_rank.remove(names.head);
        }
        if self.is_tied && self.replaces(&embed) {
            self.replacements.remove(&head);
        }
    }

    /// Leaves out the changes of the LM head, for a model that has a scalar head in its place.
    pub(crate) fn remove_lm_head(&mut self, config: &Config) {
        let head = config.family.names.head;
        self.low_rank.remove(head);
        self.replacements.remove(&format!("{head}.weight"));
        self.rows.remove(&format!("{head}.weight"));
    }

    /// The modules that the configuration lists, and of which the file has no tensor.
    pub(crate) fn unfilled(&self, config: &Config) -> Vec<String> {
        let experts = config.family.names.experts.as_ref();

        let mut unfilled = vec![];
        for parameter in &ParameterMap::new(config, &ModelShard::WHOLE).parameters {
            let is_filled = self.changes(&parameter.name) || self.replaces(&parameter.name);
            let Some(module) = parameter.name.strip_suffix(".weight").filter(|_| !is_filled) else { continue };
            let module = module_name(config.composite, parameter.stack.as_ref().map_or(module, |stack| &stack.name));

            // In transformers 5 experts and routers are parameters, which `target_modules` need not select.
            let is_listed = if parameter.stack.is_some() {
                self.adapter.is_target_parameter(&module)
            } else if experts.is_some_and(|names| module.ends_with(names.router)) {
                self.adapter.is_target_parameter(&format!("{module}.weight"))
            } else {
                let is_adaptable = parameter.role == Role::Linear || Table::named(&module).is_some();
                (is_adaptable && self.adapter.is_target(&module)) || self.adapter.tokens_of(&module).is_some()
            };
            if is_listed || self.adapter.saves_whole(&module) {
                unfilled.push(module);
            }
        }
        unfilled.dedup();
        unfilled
    }

    /// Fails if an adapter's tensor outside the decoder, such as in a vision tower, changes the model: the saved model
    /// would lack that change. Training on text leaves such a B at zero, and A then has no effect.
    fn expect_zero(&self, tensor: &RawTensor) -> Result<()> {
        let name = &tensor.name;
        if name.contains(".lora_A.") || tensor.whole()?.count_nonzero(None).int64_value(&[]) == 0 {
            return Ok(());
        }
        Err(self.unreadable(format!("changes `{name}`, which is outside the decoder")))
    }

    /// Classifies a tensor of the file by its name, and records it: as trained token rows, as the replacement of a
    /// parameter, or as a part of a module's LoRA (A, B, bias or DoRA magnitudes).
    fn add_tensor(&mut self, tensor: RawTensor, config: &Config, is_known: &dyn Fn(&str) -> bool) -> Result<()> {
        let name = &tensor.name;
        let wrapped = name.strip_prefix(PREFIX).unwrap_or(name);
        let parts = wrapped.split('.').filter(|part| !WRAPPERS.contains(part));
        let parts = parts.map(|part| if part == LM_HEAD { config.family.names.head } else { part });
        let plain = parts.collect::<Vec<_>>().join(".");
        if plain.contains(".original_module.") {
            // PEFT's frozen copy of a fully trained module.
            return Ok(());
        }

        let canonical_name = |parameter: &str| {
            full_name(parameter, config.family.names.body, is_known).unwrap_or_else(|| parameter.to_string())
        };
        if let Some((module, TOKEN_ROWS)) = plain.rsplit_once('.') {
            return self.add_rows(canonical_name(&format!("{module}.weight")), module, &tensor, config);
        }
        let Some((module, part)) = plain.split_once(".lora_") else {
            return match self.replacements.insert(canonical_name(&plain), tensor.clone()) {
                Some(other) if !other.is_same(&tensor)? => {
                    Err(self.unreadable(format!("has different values in `{}` and `{name}`", other.name)))
                }
                _ => Ok(()),
            };
        };

        let parameter = wrapped.split_once(".lora_").and_then(|(module, _)| self.adapter.parameter(module));
        if parameter.is_some() && config.family.names.matrices == Form::Transposed {
            return Err(self.unreadable(format!("adapts the transposed `{module}` through `target_parameters`")));
        }
        let parameter_scale = parameter.as_ref().map(|name| self.adapter.scale(name));
        for (module, block) in matrices(config, module, parameter.as_deref()) {
            let weight = canonical_name(&format!("{module}.weight"));
            let module = weight.strip_suffix(".weight").unwrap_or(&module);
            let low_rank = self.low_rank.entry(module.to_string()).or_insert_with(|| LowRank {
                scale: parameter_scale.unwrap_or_else(|| self.adapter.scale(&module_name(config.composite, module))),
                block,
                a: None,
                b: None,
                bias: None,
                magnitude: None,
                is_embedding: part.starts_with("embedding"),
            });

            // Only the first segment counts: the adapter's name may follow, as in `lora_A.default.weight`.
            let slot = match part.split('.').next() {
                Some("A" | "embedding_A") => &mut low_rank.a,
                Some("B") if part.ends_with(".bias") => &mut low_rank.bias,
                Some("B" | "embedding_B") => &mut low_rank.b,
                Some("magnitude_vector") => &mut low_rank.magnitude,
                _ => {
                    return Err(self.unreadable(format!("contains `{name}`, which is not supported")));
                }
            };
            if let Some(RawTensor { name: other, .. }) = slot.replace(tensor.clone()) {
                return Err(self.unreadable(format!("contains two adapters: `{other}` belongs to one of them")));
            }
        }
        Ok(())
    }

    fn add_rows(&mut self, parameter: String, module: &str, tensor: &RawTensor, config: &Config) -> Result<()> {
        let Some(tokens) = self.adapter.tokens_of(module) else {
            return Err(
                self.unreadable(format!("has rows of `{module}`, for which `trainable_token_indices` lists no tokens"))
            );
        };
        if let Some(token) = tokens.iter().find(|token| **token as usize >= config.vocab) {
            return Err(self.unreadable(format!("trains token {token}, and the base has {} tokens", config.vocab)));
        }

        tensor.expect_shape(&tensor.shape(), &[tokens.len() as i64, config.hidden as i64])?;
        self.rows.insert(parameter, (tensor.clone(), tokens.to_vec()));
        Ok(())
    }

    /// Reads the trained rows of a parameter, each with its token.
    fn token_rows(&self, parameter: &str) -> Result<Vec<(u32, Tensor)>> {
        let Some((rows, tokens)) = self.rows.get(parameter) else {
            return Ok(vec![]);
        };
        Ok(tokens.iter().copied().zip(rows.read(&rows.shape())?.unbind(0)).collect())
    }

    fn unreadable(&self, why: String) -> Fault {
        let path = self.path.display();
        let fault = Fault::new(format!("`{path}` {why}"));
        fault.help("merge it with PEFT's `merge_and_unload()` and name the merged checkpoint")
    }

    /// Whether the adapter replaces a parameter.
    pub(crate) fn replaces(&self, parameter: &str) -> bool {
        self.replacements.contains_key(parameter)
    }

    /// Whether the adapter unties embedding and head.
    pub(crate) fn unties_head(&self, config: &Config) -> bool {
        let names = config.family.names;
        let tables = [names.embed, names.head].map(|module| format!("{module}.weight"));
        !self.is_tied && tables.iter().any(|table| self.changes(table) || self.replaces(table))
    }

    /// Fails if the adapter changes a parameter that the model does not have.
    pub(crate) fn check(&self, layout: &ParameterMap) -> Result<()> {
        let weights = self.low_rank.keys().map(|module| format!("{module}.weight"));
        let with_bias = self.low_rank.iter().filter(|(_, change)| change.bias.is_some());
        let biases = with_bias.map(|(module, _)| format!("{module}.bias"));
        let changed = weights.chain(biases).chain(self.replacements.keys().chain(self.rows.keys()).cloned());

        let model_names = parameter_names(layout);
        for name in changed {
            if !model_names.contains(name.as_str()) {
                let path = self.path.display();
                let message = format!("`{path}` adapts `{name}`, which this model does not have");
                return Err(Fault::new(message));
            }
        }
        Ok(())
    }

    /// Whether a parameter has LoRA factors.
    pub(crate) fn adapts(&self, parameter: &str) -> bool {
        parameter.strip_suffix(".weight").is_some_and(|module| self.low_rank.contains_key(module))
    }

    /// Whether merging changes a parameter: by LoRA factors, by trained rows, or by the bias of B.
    pub(crate) fn changes(&self, parameter: &str) -> bool {
        let biased = parameter.strip_suffix(".bias").and_then(|module| self.low_rank.get(module));
        self.adapts(parameter)
            || self.rows.contains_key(parameter)
            || biased.is_some_and(|change| change.bias.is_some())
    }

    /// Reads the tensor that replaces a parameter, whole and in the decoder's layout.
    pub(crate) fn replacement(&self, parameter: &Parameter) -> Result<Option<Tensor>> {
        let read = |tensor: &RawTensor| tensor.read(&parameter.form.shape(&parameter.extent.whole));
        let stored = self.replacements.get(&parameter.name).map(read).transpose()?;
        Ok(stored.map(|stored| from_stored(parameter.form, &stored)))
    }

    /// Merges the adapter into the `stored` parameter. Both are whole and in the decoder's layout; the result is not yet rounded to
    /// `dtype`.
    pub(crate) fn merged(&self, parameter: &Parameter, stored: Tensor, dtype: Dtype) -> Result<Tensor> {
        let rows = self.token_rows(&parameter.name)?;
        let stored = if rows.is_empty() { stored } else { stored.to_dtype(dtype.wide().kind(), false, true) };
        for (token, row) in rows {
            stored.get(token.into()).copy_(&row);
        }

        let shape = &parameter.extent.whole;
        let changed = parameter.name.rsplit_once('.').and_then(|(module, kind)| {
            let change = self.low_rank.get(module)?;
            Some((module, kind, change))
        });
        let changed = changed.filter(|(_, kind, change)| *kind != "bias" || change.bias.is_some());
        let Some((module, _, change)) = changed else {
            return Ok(stored);
        };

        // The base is in the model's dtype, whatever the file's is.
        let stored = stored.to_kind(dtype.kind()).to_kind(Kind::Float);
        let factor = change.scale.factor;
        if shape.len() == 1
            && let Some(bias) = &change.bias
        {
            let bias = from_stored(parameter.form, &bias.read(shape)?);
            return Ok(stored + bias.to_kind(Kind::Float) * factor);
        }

        let [a, b] = self.factors(module, change, parameter)?;
        let product = b.mm(&a) * factor;
        let base = self.base(change.scale, stored, dtype);
        let Some(magnitude) = &change.magnitude else {
            return if self.adapter.is_dora {
                Err(self.unreadable(format!("has no magnitudes for `{module}`")))
            } else {
                Ok(base + product)
            };
        };

        // DoRA rescales each row to its learned magnitude.
        let sum = base + product;
        let row_norms = sum.linalg_norm(2.0, [1i64].as_slice(), true, Kind::Float);
        let magnitudes = magnitude.read(&shape[..1])?;
        let magnitudes = from_stored(parameter.form, &magnitudes.to_kind(Kind::Float));
        Ok(sum * (magnitudes.unsqueeze(1) / row_norms))
    }

    /// Copies this adapter into the newly initialized `adapters`, whose B are 0. If this adapter has a lower LoRA rank,
    /// it fills the first rows of A and the first columns of B, and the rest keep their initial values. Of the experts, only
    /// those in the `local` shard of the model are read.
    pub(crate) fn continue_in(&self, adapters: &Adapters, local: &ParameterMap) -> Result<()> {
        let Adapters { map, flat } = adapters;
        for (table, slot) in map.token_rows() {
            for (token, row) in self.token_rows(&table.weight)? {
                let index = map.lora.tokens.binary_search(&token);
                let index = index
                    .map_err(|_| self.unreadable(format!("trains token {token}, which `lora:` does not cover")))?;
                slot.view(flat).get(index as i64).copy_(&row);
            }
        }

        let targets: HashMap<&str, _> = map.low_rank_modules().map(|target| (target.weight.as_str(), target)).collect();
        let whole = ParameterMap::new(&map.whole, &ModelShard::WHOLE);
        let replicated = whole.parameters.iter().filter(|parameter| parameter.stack.is_none());
        let experts = local.parameters.iter().filter(|parameter| parameter.stack.is_some());
        for parameter in replicated.chain(experts) {
            let module = parameter.name.strip_suffix(".weight");
            let Some((module, change)) = module.and_then(|module| self.low_rank.get_key_value(module)) else {
                continue;
            };

            let [a, b] = self.factors(module, change, parameter)?;
            // Matrices that are stacked in one tensor share A and B. Columns of B that belong to another matrix are
            // zero here, and are left out.
            let used_ranks = b.ne(0.0).any_dim(0, false).nonzero().view(-1);
            let rank = used_ranks.size()[0];
            match targets.get(parameter.name.as_str()) {
                _ if rank == 0 => {}
                Some(target) if rank <= map.rank => {
                    let b = b.index_select(1, &used_ranks) * (change.scale.factor / map.scale());
                    target.a.view(flat).narrow(0, 0, rank).copy_(&a.index_select(0, &used_ranks));
                    target.b.view(flat).narrow(1, 0, rank).copy_(&b);
                }
                _ => {
                    let path = self.path.display();
                    let message = format!("`{path}` changes `{module}` with rank {rank}, which `lora:` does not cover");
                    let file = files::ADAPTER_TRAINING;
                    return Err(
                        Fault::new(message).help(format!("if another program has trained it since, remove its {file}"))
                    );
                }
            }
        }
        Ok(())
    }

    /// Reads A `[rank, in]` and B `[out, rank]` of a parameter, f32 and in the decoder's layout.
    fn factors(&self, module: &str, change: &LowRank, parameter: &Parameter) -> Result<[Tensor; 2]> {
        let (Some(a), Some(b)) = (&change.a, &change.b) else {
            let present = change.a.as_ref().or(change.b.as_ref());
            let present = present.map_or(module, |tensor| &tensor.name);
            return Err(self.unreadable(format!("has no pair for `{present}`")));
        };

        let (experts, parts) = change.block.map_or((1, 1), |block| (block.experts, block.parts));
        let rank = change.scale.rank as i64;
        let ranks = rank.saturating_mul(experts);
        if let Some(stored_rank) = a.shape().first().filter(|rows| **rows != ranks) {
            let stored_rank = *stored_rank as f64 / experts as f64;
            let config = files::ADAPTER_CONFIG;
            return Err(self.unreadable(format!("has rank {stored_rank} in `{}`; {config} says {rank}", a.name)));
        }
        let &[outputs, inputs] = &parameter.extent.whole[..] else {
            return Err(self.unreadable(format!("adapts `{module}`, which is not a matrix")));
        };

        let read =
            |tensor: &RawTensor, shape: [i64; 2]| -> Result<Tensor> { Ok(tensor.read(&shape)?.to_kind(Kind::Float)) };
        if change.is_embedding {
            return Ok([read(b, [inputs, rank])?.tr(), read(a, [rank, outputs])?.tr()]);
        }

        let cached = self.cached_factors.take().filter(|(name, _)| *name == a.name);
        let [stored_a, stored_b] = match cached {
            Some((_, factors)) => factors,
            None => [read(a, [ranks, inputs])?, read(b, [parts * outputs, ranks])?],
        };
        let module_factors = match (change.block, parameter.form) {
            (Some(ExpertBlock { expert, part, .. }), _) => [
                stored_a.narrow(0, expert * rank, rank),
                stored_b.view([parts, outputs, rank, experts]).get(part).select(2, expert),
            ],
            // A matrix that is stored transposed has untransposed A and B.
            (None, Form::Transposed) => [stored_a.shallow_clone(), stored_b.shallow_clone()],
            (None, form) => [stored_a.shallow_clone(), from_stored(form, &stored_b)],
        };
        self.cached_factors.replace(Some((a.name.clone(), [stored_a, stored_b])));
        Ok(module_factors)
    }

    /// The residual base that the adapter was trained on, f32 `[out, in]`: for PiSSA and OLoRA, PEFT subtracts the initial adapter
    /// from the weights and rounds them to their dtype.
    fn base(&self, scale: Scale, stored: Tensor, dtype: Dtype) -> Tensor {
        let rank = scale.rank as i64;
        let initial_update = match self.adapter.init {
            AdapterInit::Zero => return stored,
            AdapterInit::Pissa => {
                let (u, s, v) = stored.svd(true, true);
                let rank = rank.min(s.size()[0]);
                let root = (s.narrow(0, 0, rank) / scale.factor).sqrt();
                let b = u.narrow(1, 0, rank) * &root;
                let a = v.narrow(1, 0, rank) * &root;
                b.mm(&a.tr())
            }
            AdapterInit::Olora => {
                let (q, r) = Tensor::linalg_qr(&stored, "reduced");
                let rank = rank.min(r.size()[0]);
                q.narrow(1, 0, rank).mm(&r.narrow(0, 0, rank))
            }
        };

        let residual = stored - initial_update * scale.factor;
        residual.to_kind(dtype.kind()).to_kind(Kind::Float)
    }
}

/// The modules, by the family's names, that the factors of PEFT's `module` adapt. `parameter` is [`Adapter::parameter`].
fn matrices(config: &Config, module: &str, parameter: Option<&str>) -> Vec<(String, Option<ExpertBlock>)> {
    let (Some(names), Some(routing)) = (&config.family.names.experts, &config.routing) else {
        return vec![(module.into(), None)];
    };
    if let Some(layer) = module.strip_suffix(ROUTER) {
        return vec![(format!("{layer}{}", names.router), None)];
    }
    let stack = STACKED.iter().find(|(name, _)| parameter.is_some_and(|parameter| parameter.ends_with(name)));
    let Some((layer, (_, projections))) = module.strip_suffix(EXPERTS).zip(stack) else {
        return vec![(module.into(), None)];
    };

    let experts = routing.experts as i64;
    let parts = projections.len() as i64;
    let expert_matrices = |expert| {
        (0..).zip(*projections).map(move |(part, projection)| {
            let prefix = names.expert;
            let name = names.projections[*projection];
            let block = ExpertBlock { expert, experts, part, parts };
            (format!("{layer}{prefix}{expert}.{name}"), Some(block))
        })
    };
    (0..experts).flat_map(expert_matrices).collect()
}

fn parameter_names(layout: &ParameterMap) -> HashSet<&str> {
    layout.parameters.iter().map(|p| p.name.as_str()).collect()
}
