//! The tensors of a PEFT adapter, assigned to the parameters that they change. `rlhf check` and the ranks both open adapters here.
//!
//! Modules of the decoder have their family's names, and those of a vision tower their [`tower_name`].

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};

use super::{
    Adapter, AdapterInit, EXPERTS, INNER, LM_HEAD, MERGE_HELP, PREFIX, ROUTER, STACKED, Scale, TOKEN_ADAPTER,
    TOKEN_ROWS,
};
use crate::composite::{Composite, module_name};
use crate::header::{self, TensorEntry};
use crate::names::Form;
use crate::parameters::{WholeParameter, full_name, tower_name};
use crate::{Config, Error, Result, files};

/// Name segments of PEFT's wrappers around fully trained and around adapted modules.
const WRAPPERS: [&str; 3] = ["modules_to_save", TOKEN_ADAPTER, INNER];

/// The changes that an adapter makes to a model.
pub struct AdapterContents {
    pub adapter: Adapter,
    /// The weight file.
    pub path: PathBuf,
    /// The adapted modules, by name.
    pub low_rank: BTreeMap<String, LowRank>,
    /// Tensors that replace a parameter (`modules_to_save`), by the parameter's name.
    pub replacements: BTreeMap<String, TensorEntry>,
    /// Tensors that replace rows of a table, with the token of each row, by the parameter's name.
    pub rows: BTreeMap<String, (TensorEntry, Vec<u32>)>,
    /// The names of the tensors of modules that the model never runs.
    pub unused: Vec<String>,
    /// Whether the head is tied to the embedding, and changes with it.
    pub(super) is_tied: bool,
    composite: Option<&'static Composite>,
}

/// The tensors of an adapted module.
pub struct LowRank {
    pub scale: Scale,
    /// The module's block of A and B, if those adapt the stacked experts of a layer.
    pub block: Option<ExpertBlock>,
    /// `[rank, in]`; of an embedding `[rank, vocabulary]`.
    pub a: Option<TensorEntry>,
    /// `[out, rank]`.
    pub b: Option<TensorEntry>,
    /// `[out]`, added to the bias.
    pub bias: Option<TensorEntry>,
    /// `[out]`: DoRA's norm of each row of the adapted weight.
    pub magnitude: Option<TensorEntry>,
    pub is_embedding: bool,
}

/// One matrix of a stack, whose A is `[experts · rank, in]` and whose B is `[parts · out, rank · experts]`.
#[derive(Clone, Copy)]
pub struct ExpertBlock {
    pub expert: i64,
    pub experts: i64,
    pub part: i64,
    pub parts: i64,
}

impl AdapterContents {
    /// Reads the header of the adapter in `dir`. Fails unless its tensors fit a decoder of this shape; see also
    /// [`AdapterContents::check_base`] and [`AdapterContents::check_head`].
    pub fn open(dir: &Path, config: &Config) -> Result<AdapterContents> {
        let mut contents = AdapterContents {
            adapter: Adapter::load(dir)?,
            path: dir.join(files::ADAPTER_WEIGHTS),
            low_rank: BTreeMap::new(),
            replacements: BTreeMap::new(),
            rows: BTreeMap::new(),
            unused: vec![],
            is_tied: false,
            composite: config.composite,
        };

        let parameters = WholeParameter::all(config);
        let names: HashSet<&str> = parameters.iter().map(|parameter| parameter.name.as_str()).collect();
        for tensor in header::of_adapter(dir)?.values() {
            contents.add_tensor(tensor, config, &names)?;
        }
        contents.tie_head(config);
        contents.remove_untrained_tower_factors();

        contents
            .check_parameters(contents.changed_parameters().filter(|name| !contents.is_in_tower(name)), &parameters)?;
        Ok(contents)
    }

    /// Whether the adapter replaces a parameter.
    pub fn replaces(&self, parameter: &str) -> bool {
        self.replacements.contains_key(parameter)
    }

    /// Whether the adapter unties embedding and head.
    pub fn unties_head(&self, config: &Config) -> bool {
        let names = config.family.names;
        let tables = [names.embed, names.head].map(|module| format!("{module}.weight"));
        !self.is_tied && tables.iter().any(|table| self.changes(table) || self.replaces(table))
    }

    /// Whether a parameter has LoRA factors.
    pub fn adapts(&self, parameter: &str) -> bool {
        parameter.strip_suffix(".weight").is_some_and(|module| self.low_rank.contains_key(module))
    }

    /// Whether merging changes a parameter: by LoRA factors, by trained rows, or by the bias of B.
    pub fn changes(&self, parameter: &str) -> bool {
        let biased = parameter.strip_suffix(".bias").and_then(|module| self.low_rank.get(module));
        self.adapts(parameter)
            || self.rows.contains_key(parameter)
            || biased.is_some_and(|change| change.bias.is_some())
    }

    /// Whether a module or a parameter is outside the decoder.
    pub fn is_in_tower(&self, name: &str) -> bool {
        self.composite.is_some_and(|class| class.is_other(name))
    }

    /// The canonical name of a checkpoint's tensor, if it is outside the decoder and the adapter changes or replaces it.
    pub fn changed_in_tower(&self, tensor: &str) -> Option<String> {
        tower_name(self.composite, tensor).filter(|name| self.changes(name) || self.replaces(name))
    }

    /// The error for an adapter that PEFT can merge, but that cannot be used here. `why` follows the file's name.
    pub fn unreadable(&self, why: String) -> Error {
        Error::new(format!("`{}` {why}", self.path.display())).help(MERGE_HELP)
    }

    /// The names of all parameters that it changes or replaces.
    pub(super) fn changed_parameters(&self) -> impl Iterator<Item = String> {
        let weights = self.low_rank.keys().map(|module| format!("{module}.weight"));
        let with_bias = self.low_rank.iter().filter(|(_, change)| change.bias.is_some());
        let biases = with_bias.map(|(module, _)| format!("{module}.bias"));
        weights.chain(biases).chain(self.replacements.keys().chain(self.rows.keys()).cloned())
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

    /// Training on text leaves the B of a tower at zero, and A then has no effect.
    fn remove_untrained_tower_factors(&mut self) {
        if self.adapter.is_dora || self.adapter.init != AdapterInit::Zero {
            return;
        }
        let Some(class) = self.composite else { return };
        let is_untrained = |change: &LowRank| change.b.iter().chain(&change.bias).all(TensorEntry::is_zero);
        self.low_rank.retain(|module, change| !(class.is_other(module) && is_untrained(change)));
    }

    /// Classifies a tensor of the file by its name, and records it: as trained token rows, as the replacement of a
    /// parameter, or as a part of a module's LoRA (A, B, bias or DoRA magnitudes).
    fn add_tensor(&mut self, tensor: &TensorEntry, config: &Config, known: &HashSet<&str>) -> Result<()> {
        let name = &tensor.name;
        let wrapped = name.strip_prefix(PREFIX).unwrap_or(name);
        let parts = wrapped.split('.').filter(|part| !WRAPPERS.contains(part));
        let parts = parts.map(|part| if part == LM_HEAD { config.family.names.head } else { part });
        let plain = parts.collect::<Vec<_>>().join(".");
        if plain.contains(".original_module.") {
            // PEFT's frozen copy of a fully trained module.
            return Ok(());
        }
        if config.is_unused_kv_tensor(&plain) {
            // Earlier versions of transformers had these modules, so PEFT adapted them.
            self.unused.push(name.clone());
            return Ok(());
        }

        let canonical_name = |parameter: &str| {
            let in_decoder = || full_name(parameter, config.family.names.body, |name| known.contains(name));
            tower_name(config.composite, parameter).or_else(in_decoder).unwrap_or_else(|| parameter.to_string())
        };
        if let Some((module, TOKEN_ROWS)) = plain.rsplit_once('.') {
            return self.add_rows(canonical_name(&format!("{module}.weight")), module, tensor, config);
        }
        let Some((peft_module, part)) = plain.split_once(".lora_") else {
            return match self.replacements.insert(canonical_name(&plain), tensor.clone()) {
                Some(other) if !other.is_same(tensor) => {
                    Err(self.unreadable(format!("has different values in `{}` and `{name}`", other.name)))
                }
                _ => Ok(()),
            };
        };

        let parameter = wrapped.split_once(".lora_").and_then(|(module, _)| self.adapter.parameter(module));
        if parameter.is_some() && config.family.names.matrices == Form::Transposed {
            return Err(self.unreadable(format!("adapts the transposed `{peft_module}` through `target_parameters`")));
        }
        // Parameters and modules of a tower have no other name than the file's for patterns to match.
        let pattern_name = parameter.as_deref().or(self.is_in_tower(peft_module).then_some(peft_module));
        let scale = pattern_name.map(|name| self.adapter.scale(name));

        for (module, block) in matrices(config, peft_module, parameter.as_deref()) {
            let weight = canonical_name(&format!("{module}.weight"));
            let module = weight.strip_suffix(".weight").unwrap_or(&module);
            let low_rank = self.low_rank.entry(module.to_string()).or_insert_with(|| LowRank {
                scale: scale.unwrap_or_else(|| self.adapter.scale(&module_name(config.composite, module))),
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
                _ => return Err(self.unreadable(format!("contains `{name}`, which is not supported"))),
            };
            if let Some(TensorEntry { name: other, .. }) = slot.replace(tensor.clone()) {
                return Err(self.unreadable(format!("contains two adapters: `{other}` belongs to one of them")));
            }
        }
        Ok(())
    }

    fn add_rows(&mut self, parameter: String, module: &str, tensor: &TensorEntry, config: &Config) -> Result<()> {
        let Some(tokens) = self.adapter.tokens_of(module) else {
            return Err(
                self.unreadable(format!("has rows of `{module}`, for which `trainable_token_indices` lists no tokens"))
            );
        };
        if let Some(token) = tokens.iter().find(|token| **token as usize >= config.vocab) {
            return Err(self.unreadable(format!("trains token {token}, and the base has {} tokens", config.vocab)));
        }

        self.expect_shape(tensor, &[tokens.len() as i64, config.hidden as i64])?;
        self.rows.insert(parameter, (tensor.clone(), tokens.to_vec()));
        Ok(())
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
