//! Reading a PEFT adapter (LoRA, DoRA, PiSSA, OLoRA, trainable tokens), to merge it into its base or to continue training it.

use std::collections::HashMap;
use std::ops::Deref;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rlhf_checkpoint::adapter::contents::{AdapterContents, ExpertBlock, LowRank};
use rlhf_checkpoint::adapter::{AdapterInit, Scale};
use rlhf_checkpoint::composite::module_name;
use rlhf_checkpoint::files;
use rlhf_checkpoint::header::TensorEntry;
use rlhf_checkpoint::layers::Role;
use rlhf_checkpoint::names::Form;
use rlhf_checkpoint::targets::Table;
use tch::{Kind, Tensor};

use crate::config::Config;
use crate::fault::{Fault, Result};
use crate::io::checkpoint_tensor::CheckpointTensor;
use crate::io::tensor_file::{RawTensor, SafetensorsFile};
use crate::io::tensor_order::from_stored;
use crate::params::map::ParameterMap;
use crate::{Adapters, Dtype, ModelShard, Rectangle, Rounding};

/// An open PEFT adapter, whose tensors are known to fit the decoder.
pub struct PeftAdapter {
    contents: AdapterContents,
    file: Arc<SafetensorsFile>,
    /// Cache of the last A and B read, in f32, with A's name. The experts of a stack share them and are read consecutively.
    cached_factors: Mutex<Option<(String, [Tensor; 2])>>,
}

impl Deref for PeftAdapter {
    type Target = AdapterContents;

    fn deref(&self) -> &AdapterContents {
        &self.contents
    }
}

impl PeftAdapter {
    /// Opens the adapter in `dir` for a model of this shape.
    pub(crate) fn open(dir: &Path, config: &Config) -> Result<PeftAdapter> {
        let contents = AdapterContents::open(dir, config)?;
        Ok(PeftAdapter { file: SafetensorsFile::open(&contents.path)?, contents, cached_factors: Mutex::default() })
    }

    /// The tensor of an entry of the header.
    pub(crate) fn tensor(&self, entry: &TensorEntry) -> Result<RawTensor> {
        self.file.get(&entry.name).ok_or_else(|| Fault::new(format!("{entry} was removed while it was read")))
    }

    fn read(&self, entry: &TensorEntry) -> Result<Tensor> {
        self.tensor(entry)?.read(&entry.shape)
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

    /// Reads the trained rows of a parameter, each with its token.
    fn token_rows(&self, parameter: &str) -> Result<Vec<(u32, Tensor)>> {
        let Some((rows, tokens)) = self.rows.get(parameter) else {
            return Ok(vec![]);
        };
        Ok(tokens.iter().copied().zip(self.read(rows)?.unbind(0)).collect())
    }

    /// Reads the tensor that replaces a parameter, whole and in the decoder's layout.
    pub(crate) fn replacement(&self, parameter: &str, form: Form) -> Result<Option<Tensor>> {
        self.replacements.get(parameter).map(|tensor| Ok(from_stored(form, &self.read(tensor)?))).transpose()
    }

    /// Reads a tensor outside the decoder in `dtype`, with the adapter merged.
    pub(crate) fn merged_in_tower(&self, tensor: &CheckpointTensor, dtype: Dtype) -> Result<Tensor> {
        let Some(name) = self.changed_in_tower(&tensor.name) else {
            return Ok(tensor.whole()?.to_kind(dtype.kind()));
        };
        let stored = self.replacement(&name, Form::Plain)?.map_or_else(|| tensor.whole(), Ok)?;
        // A convolution is merged as a matrix with one row per output channel.
        let matrix = if stored.dim() > 2 { stored.flatten(1, -1) } else { stored.atleast_1d() };
        let merged = self.merged(&name, Form::Plain, matrix, dtype)?;

        // Models with any `rounding:` share a tower, so it takes the default.
        let rounded = Rounding::default().round_to(&name, &Rectangle::whole(&merged.size()), &merged, dtype.kind());
        Ok(rounded.reshape(tensor.shape()))
    }

    /// Merges the adapter into the `stored` parameter. Both are whole and in the decoder's layout; the result is not yet rounded to
    /// `dtype`.
    pub(crate) fn merged(&self, parameter: &str, form: Form, stored: Tensor, dtype: Dtype) -> Result<Tensor> {
        let rows = self.token_rows(parameter)?;
        let stored = if rows.is_empty() { stored } else { stored.to_dtype(dtype.wide().kind(), false, true) };
        for (token, row) in rows {
            stored.get(token.into()).copy_(&row);
        }

        let changed = parameter.rsplit_once('.').and_then(|(module, kind)| {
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
        if stored.dim() == 1
            && let Some(bias) = &change.bias
        {
            let bias = from_stored(form, &self.read(bias)?);
            return Ok(stored + bias.to_kind(Kind::Float) * factor);
        }

        let [a, b] = self.read_factors(module, change, form)?;
        let product = b.mm(&a) * factor;
        let base = self.base(change.scale, stored, dtype);
        let Some(magnitude) = &change.magnitude else {
            return Ok(base + product);
        };

        // DoRA rescales each row to its learned magnitude.
        let sum = base + product;
        let row_norms = sum.linalg_norm(2.0, [1i64].as_slice(), true, Kind::Float);
        let magnitudes = self.read(magnitude)?.view(-1);
        let magnitudes = from_stored(form, &magnitudes.to_kind(Kind::Float));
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

            let [a, b] = self.read_factors(module, change, parameter.form)?;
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
    fn read_factors(&self, module: &str, change: &LowRank, form: Form) -> Result<[Tensor; 2]> {
        let [a, b] = self.factors(module, change)?;
        let read = |factor| -> Result<Tensor> { Ok(self.read(factor)?.to_kind(Kind::Float).flatten(1, -1)) };
        if change.is_embedding {
            return Ok([read(b)?.tr(), read(a)?.tr()]);
        }

        let mut cached = self.cached_factors.lock().unwrap_or_else(PoisonError::into_inner);
        let [stored_a, stored_b] = match cached.take().filter(|(name, _)| *name == a.name) {
            Some((_, factors)) => factors,
            None => [read(a)?, read(b)?],
        };

        let rank = change.scale.rank as i64;
        let module_factors = match (change.block, form) {
            (Some(ExpertBlock { expert, experts, part, parts }), _) => [
                stored_a.narrow(0, expert * rank, rank),
                stored_b.view([parts, -1, rank, experts]).get(part).select(2, expert),
            ],
            // A matrix that is stored transposed has untransposed A and B.
            (None, Form::Transposed) => [stored_a.shallow_clone(), stored_b.shallow_clone()],
            (None, form) => [stored_a.shallow_clone(), from_stored(form, &stored_b)],
        };
        *cached = Some((a.name.clone(), [stored_a, stored_b]));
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
