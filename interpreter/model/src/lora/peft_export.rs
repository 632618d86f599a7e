//! Trained adapters as the files that PEFT loads.
//!
//! transformers 5 holds the experts of a layer in two stacked parameters and its router in a third, which PEFT adapts through
//! `target_parameters`. Where PEFT can convert them, experts are written as modules instead, which older tools read too.
//!
//! Qwen3.5 is always written with `target_parameters`, and so is a model whose targets include `gate_proj` but not
//! `up_proj`. The tokens of `tokens:` are written as `trainable_token_indices`, and `embed_tokens` and `lm_head` as
//! `target_modules`.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;

use rlhf_checkpoint::adapter::{EXPERTS, INNER, PREFIX, ROUTER, STACKED, TOKEN_ADAPTER, TOKEN_ROWS, Training};
use rlhf_checkpoint::composite::{DECODERS, module_name};
use rlhf_checkpoint::files;
use rlhf_checkpoint::targets::Table;
use serde_json::{Value, json};
use tch::Tensor;

use crate::architecture::SCALAR_HEAD;
use crate::fault::{Fault, Result};
use crate::io::save::{self, LazyTensor};
use crate::io::tensor_order::to_stored;
use crate::lora::adapters::{AdapterMap, Adapters, TargetModule, linears};
use crate::lora::base::{AdapterBase, TowerFactors};
use crate::lora::tables::{TableUpdate, peft_name};
use crate::names::Form;
use crate::{BaseFormat, ModelShard, ParameterMap};

/// The role of an adapted matrix in an MoE layer. `layer` is the layer's name prefix, with its dot.
#[derive(Clone, Copy)]
enum MoeRole<'t> {
    Router { layer: &'t str },
    Expert { layer: &'t str, expert: i64, projection: usize },
}

/// The adapted matrices of one stacked parameter, each with its expert and its index among that expert's matrices.
type StackedTargets<'t> = Vec<(&'t TargetModule, i64, i64)>;

/// The targets as PEFT will see them.
#[derive(Default)]
struct PeftTargets<'t> {
    modules: Vec<&'t TargetModule>,
    /// Routers that are parameters, by layer.
    routers: BTreeMap<&'t str, &'t TargetModule>,
    /// Stacked experts by layer and index into [`STACKED`].
    stacks: BTreeMap<(&'t str, usize), StackedTargets<'t>>,
}

impl Adapters {
    /// Writes the adapters into `dir`.
    pub fn save(&self, dir: &Path, base: &AdapterBase) -> Result<()> {
        let map = &self.map;
        if !map.shard.is_whole() {
            return Err(Fault::internal("saving adapters: this rank holds only a shard of them"));
        }

        let targets = self.map.peft_targets();
        let tensor_name = |module: &str, part: &str| format!("{PREFIX}{module}.{part}weight");

        let routers = targets.routers.iter().map(|(layer, target)| (format!("{layer}{ROUTER}"), *target));
        let mut tensors = Vec::new();
        let modules = targets.modules.iter().map(|target| (target.module.clone(), *target));
        for (module, target) in modules.chain(routers) {
            let b = target.b.view(&self.flat);
            // The rows of B are reordered like those of the weight W. Storing W transposed does not change A or B.
            let b = match target.form {
                Form::Transposed => b,
                form => to_stored(form, &b),
            };
            let a = target.a.view(&self.flat);
            tensors.push((tensor_name(&module, "lora_A."), LazyTensor::of(a)));
            tensors.push((tensor_name(&module, "lora_B."), LazyTensor::of(b)));
        }

        for (&(layer, index), stack) in &targets.stacks {
            // PEFT wraps the experts' module once per adapted parameter, so the earlier of two is in the inner wrapper.
            let is_inner = targets.stacks.contains_key(&(layer, index + 1));
            let module = if is_inner { format!("{layer}{EXPERTS}.{INNER}") } else { format!("{layer}{EXPERTS}") };
            let [a, b] = self.stacked(stack, STACKED[index].1.len() as i64);
            tensors.push((tensor_name(&module, "lora_A."), a));
            tensors.push((tensor_name(&module, "lora_B."), b));
        }

        if let Some(slot) = &map.head {
            let head = LazyTensor::of(slot.view(&self.flat));
            tensors.push((tensor_name(SCALAR_HEAD, ""), head));
        }
        tensors.extend(self.table_tensors());
        for TowerFactors { module, a, b, .. } in &base.tower {
            tensors.push((tensor_name(module, "lora_A."), LazyTensor::of(a.whole()?)));
            tensors.push((tensor_name(module, "lora_B."), LazyTensor::of(b.whole()?)));
        }
        save::write_tensors(Some(dir), files::ADAPTER_WEIGHTS, tensors)?;

        if base.format == BaseFormat::Nf4 || !targets.stacks.is_empty() || self.changes_tables() {
            let training = Training {
                rank: map.lora.rank,
                targets: map.lora.targets.clone(),
                is_on_nf4: base.format == BaseFormat::Nf4,
            };
            save::write_text(dir, files::ADAPTER_TRAINING, &training.to_json())?;
        }
        save::write_text(dir, files::ADAPTER_CONFIG, &map.adapter_config(base, &targets))
    }

    /// The rows and factors of the embedding and the LM head.
    fn table_tensors(&self) -> Vec<(String, LazyTensor<'_>)> {
        let mut tensors = vec![];
        let mut add = |table: Table, part: &str, values: Tensor| {
            let module = peft_name(table, &self.map.whole);
            tensors.push((format!("{PREFIX}{module}.{part}"), LazyTensor::of(values.contiguous())));
        };

        for (adapted, rows) in self.map.token_rows() {
            add(adapted.table, &format!("{TOKEN_ADAPTER}.{TOKEN_ROWS}"), rows.view(&self.flat));
        }
        for (table, target) in self.map.low_rank_tables() {
            let [a, b] = [&target.a, &target.b].map(|factor| factor.view(&self.flat));
            let factors = match table {
                Table::Embedding => [("lora_embedding_A", b.tr()), ("lora_embedding_B", a.tr())],
                Table::Head => [("lora_A.weight", a), ("lora_B.weight", b)],
            };
            factors.into_iter().for_each(|(part, values)| add(table, part, values));
        }
        tensors
    }

    /// A `[experts · r, in]` and B `[parts · out, r · experts]` of a stack with `parts` matrices per expert, where r is `parts`
    /// times the rank. An expert's B is block-diagonal; matrices that are not targets get zeros.
    fn stacked<'s>(&'s self, stack: &'s StackedTargets, parts: i64) -> [LazyTensor<'s>; 2] {
        let routing = self.map.whole.routing.as_ref();
        let experts = routing.map_or(0, |routing| routing.experts as i64);
        let rank = self.map.rank;
        let first = stack[0].0;
        let inputs = first.a.shape[1];
        let outputs = first.b.shape[0];
        let options = (self.flat.kind(), tch::Device::Cpu);

        let a = move || {
            let stacked = Tensor::zeros([experts, parts, rank, inputs], options);
            for (target, expert, part) in stack {
                stacked.get(*expert).get(*part).copy_(&target.a.view(&self.flat));
            }
            stacked
        };
        let b = move || {
            let stacked = Tensor::zeros([parts, outputs, parts, rank, experts], options);
            for (target, expert, part) in stack {
                let mut block = stacked.select(4, *expert).select(2, *part).get(*part);
                block.copy_(&target.b.view(&self.flat));
            }
            stacked
        };

        let ranks = experts * parts * rank;
        [LazyTensor::new(options.0, &[ranks, inputs], a), LazyTensor::new(options.0, &[parts * outputs, ranks], b)]
    }
}

impl AdapterMap {
    /// The tables that are among PEFT's targets. A tied head repeats the embedding's factors.
    fn low_rank_tables(&self) -> Vec<(Table, &TargetModule)> {
        let mut tables = vec![];
        for adapted in &self.tables {
            if let TableUpdate::LowRank(target) = &adapted.update {
                tables.push((adapted.table, target));
                if self.has_tied_head() {
                    tables.push((Table::Head, target));
                }
            }
        }
        tables
    }

    fn has_tied_head(&self) -> bool {
        self.whole.tied && self.head.is_none()
    }

    fn peft_targets(&self) -> PeftTargets<'_> {
        let mut targets = PeftTargets::default();
        let keeps_modules = self.peft_converts();
        for target in &self.targets {
            let role = if keeps_modules { None } else { self.moe_role(&target.module) };
            match role {
                None => targets.modules.push(target),
                Some(MoeRole::Router { layer }) => {
                    targets.routers.insert(layer, target);
                }
                Some(MoeRole::Expert { layer, expert, projection }) => {
                    for (index, (_, projections)) in STACKED.iter().enumerate() {
                        if let Some(part) = projections.iter().position(|p| *p == projection) {
                            let stack = targets.stacks.entry((layer, index)).or_default();
                            stack.push((target, expert, part as i64));
                        }
                    }
                }
            }
        }
        targets
    }

    fn moe_role<'t>(&self, module: &'t str) -> Option<MoeRole<'t>> {
        let names = self.whole.family.names.experts.as_ref()?;
        if let Some(layer) = module.strip_suffix(names.router) {
            return Some(MoeRole::Router { layer });
        }
        let (layer, rest) = module.split_once(names.expert)?;
        let (expert, projection) = rest.split_once('.')?;
        Some(MoeRole::Expert {
            layer,
            expert: expert.parse().ok()?,
            projection: names.projections.iter().position(|name| *name == projection)?,
        })
    }

    /// Whether the adapted experts and routers can be written as ordinary modules, which PEFT converts to stacked
    /// parameters when it loads them. For that, `target_modules` must list each by the last segment of its name, such
    /// as `up_proj`, and must list both or neither of the gate and up projections.
    fn peft_converts(&self) -> bool {
        let Some(names) = &self.whole.family.names.experts else {
            return true;
        };

        let listed = self.target_modules(self.targets.iter());
        let is_listed = |name: &str| listed.contains(name);
        let mut moe_targets = self.targets.iter().filter(|t| self.moe_role(&t.module).is_some());
        names.peft_converts
            && is_listed(names.projections[0]) == is_listed(names.projections[1])
            && moe_targets.all(|target| suffixes(&target.module).next().is_some_and(is_listed))
    }

    /// The shortest names that select these modules and no other linear layer.
    fn target_modules<'t>(&self, modules: impl Iterator<Item = &'t TargetModule>) -> BTreeSet<&'t str> {
        let modules: HashSet<&str> = modules.map(|target| target.module.as_str()).collect();
        let layout = ParameterMap::new(&self.whole, &ModelShard::WHOLE);
        let linear_modules = linears(&layout).into_iter();
        let linear_modules: Vec<String> =
            linear_modules.map(|(module, _)| module_name(self.whole.composite, module)).collect();
        let others = linear_modules.iter().filter(|module| !modules.contains(module.as_str()));
        let ambiguous: HashSet<&str> = others.flat_map(|module| suffixes(module)).collect();

        let shortest = |module: &'t str| {
            // A vision tower has modules with the same last names.
            let unique = suffixes(module)
                .find(|suffix| !ambiguous.contains(suffix) && !DECODERS.iter().any(|decoder| module.contains(decoder)));
            unique.unwrap_or(module)
        };
        modules.iter().copied().map(shortest).collect()
    }

    /// `target_parameters`: one suffix for all MoE layers, or else full names.
    fn target_parameters(&self, targets: &PeftTargets) -> Vec<String> {
        let moe_layers = (0..self.whole.layers).filter(|i| self.whole.experts(*i).is_some()).count();
        let routers = targets.routers.keys().map(|layer| (format!("{ROUTER}.weight"), *layer));
        let stacks = targets.stacks.keys();
        let stacks = stacks.map(|(layer, index)| (format!("{EXPERTS}.{}", STACKED[*index].0), *layer));
        let mut layers: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (name, layer) in routers.chain(stacks) {
            layers.entry(name).or_default().push(layer);
        }

        let mut names = vec![];
        for (name, layers) in layers {
            if layers.len() == moe_layers {
                names.push(name);
            } else {
                names.extend(layers.iter().map(|layer| format!("{layer}{name}")));
            }
        }
        names
    }

    /// `adapter_config.json`.
    fn adapter_config(&self, base: &AdapterBase, targets: &PeftTargets) -> Value {
        let (task, modules_to_save) = match self.head {
            Some(_) => ("SEQ_CLS", json!([SCALAR_HEAD])),
            None => ("CAUSAL_LM", Value::Null),
        };
        let tables = Vec::from_iter(self.low_rank_tables().iter().map(|(table, _)| peft_name(*table, &self.whole)));
        let mut modules = self.target_modules(targets.modules.iter().copied());
        modules.extend(tables.iter().map(String::as_str));
        modules.extend(base.tower.iter().map(|factors| factors.module.as_str()));

        let mut config = json!({
            "peft_type": "LORA",
            "task_type": task,
            "base_model_name_or_path": base.name,
            "r": self.rank,
            "lora_alpha": self.lora.alpha,
            "lora_dropout": 0.0,
            "target_modules": modules,
            "modules_to_save": modules_to_save,
            "bias": "none",
            "fan_in_fan_out": self.targets.iter().any(|t| t.form == Form::Transposed),
            "init_lora_weights": true,
            "use_rslora": false,
            "use_dora": false,
            "inference_mode": true,
        });

        if let Some(revision) = &base.revision {
            config["revision"] = revision.as_str().into();
        }
        if self.has_tied_head() && !tables.is_empty() {
            config["ensure_weight_tying"] = true.into();
        }
        for (adapted, _) in self.token_rows() {
            config["trainable_token_indices"][peft_name(adapted.table, &self.whole)] = json!(self.lora.tokens);
        }

        let parameters = self.target_parameters(targets);
        if !parameters.is_empty() {
            config["target_parameters"] = parameters.into();
        }
        // The first kind of stack holds the gate and the up projection, so its factors have twice the rank.
        let has_gate_up_stack = targets.stacks.keys().any(|(_, index)| *index == 0);
        if has_gate_up_stack {
            let gate_up = format!("experts.{}", STACKED[0].0);
            config["rank_pattern"] = json!({ &gate_up: 2 * self.rank });
            config["alpha_pattern"] = json!({ &gate_up: 2.0 * self.lora.alpha });
        }

        for TowerFactors { module, scale, .. } in &base.tower {
            if scale.rank != self.lora.rank || scale.factor != self.scale() {
                config["rank_pattern"][module] = scale.rank.into();
                config["alpha_pattern"][module] = (scale.factor * scale.rank as f64).into();
            }
        }
        config
    }
}

/// The suffixes of a name after each dot, shortest first.
fn suffixes(module: &str) -> impl Iterator<Item = &str> {
    module.rmatch_indices('.').map(|(dot, _)| &module[dot + 1..])
}
