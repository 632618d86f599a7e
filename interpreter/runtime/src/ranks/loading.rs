//! Loads this rank's shard of every copy of every model.
//!
//! A *copy* is a model's weights under one parallel layout. Its weights come from the resume state, from an already
//! loaded copy, or from the checkpoint. A *donor* is a loaded copy whose weights are resharded into another. The
//! *origin* of a frozen model is the model that it is a snapshot of, and a model's *base* is its weights without LoRA
//! adapters.

use std::path::Path;
use std::sync::Arc;

use rlhf_checkpoint::continuation::Continuation;
use rlhf_graph::{self as graph, Base, Init, ModelId, ModelKind, NodeKind};
use rlhf_plan::job::{Event, Job};
use rlhf_plan::program::CopyId;
use rlhf_plan::shared_base;

use super::copies::{LocalCopy, WeightCopies};
use super::messages::Messages;
use crate::events;
use crate::fault::{Fault, Result};
use crate::model::{
    self, AdamW, BaseFormat, Checkpoint, Ema, HeadKind, Model, ModelPart, TowerSource, VisionTower, WeightInit,
};
use crate::setup::{Setup, adapter, continuation, initial_adapter, origin, text_folder};
use crate::sizes::SIZES;

/// A model's own dtype, else its origin's, else the run's.
pub(super) fn model_dtype(job: &Job, id: ModelId) -> model::Dtype {
    let declared = job.graph.model(id);
    let dtype = match (declared.dtype, &declared.kind) {
        (Some(dtype), _) => dtype,
        (None, ModelKind::Frozen(origin)) => return model_dtype(job, *origin),
        (None, _) => job.dtype,
    };
    if job.exact { model::Dtype::F64 } else { dtype.into() }
}

/// A model's declared rounding, else the run's.
pub(super) fn model_rounding(setup: &Setup, id: ModelId) -> model::Rounding {
    match setup.graph.rounding(id).unwrap_or(setup.job.rounding) {
        graph::Rounding::Stochastic => model::Rounding::Stochastic { seed: setup.rounding_seed },
        graph::Rounding::Nearest => model::Rounding::Nearest,
    }
}

/// Whether a model's base may keep a checkpoint's bf16 although it computes in f32, which halves what decoding reads.
///
/// Such a base can be neither resharded nor divided by ZeRO-3, so it is for runs on one rank.
fn may_keep_bf16(setup: &Setup, id: ModelId) -> bool {
    // In a run that only evaluates, all weights are as frozen as the base of an adapter.
    let lora = setup.graph.model(id).lora.as_ref();
    let has_unquantized_base = lora.map_or(setup.graph.only_evaluates(), |lora| lora.base == Base::Full);
    let is_supported = rlhf_kernels::product::reads_bf16_as_f32(setup.device) && setup.world_size == 1;
    has_unquantized_base && is_supported && model_dtype(setup.job, id) == model::Dtype::F32
}

/// The model whose frozen base a model, or the origin of a frozen one, can read.
fn lender(setup: &Setup, id: ModelId) -> Option<ModelId> {
    match setup.graph.model(id).kind {
        ModelKind::Frozen(origin) => lender(setup, origin),
        _ if SIZES.is_exhaustive || adapter(setup.job, id).is_some() => None,
        _ => shared_base::lender(setup.graph, id),
    }
}

/// The vision tower of each model. Models of one checkpoint and dtype share theirs.
pub(super) fn towers(setup: &Setup) -> Vec<Arc<VisionTower>> {
    let mut per_model: Vec<Arc<VisionTower>> = vec![];
    for (id, checkpoint) in (0..).map(ModelId).zip(&setup.job.checkpoints) {
        let source = TowerSource {
            checkpoint: checkpoint.into(),
            adapter: initial_adapter(setup.job, id).map(Into::into),
            text_folder: text_folder(setup.job, id).into(),
            dtype: model_dtype(setup.job, id),
            device: setup.device,
        };
        let shared = per_model.iter().find(|tower| tower.source == source).cloned();
        per_model.push(shared.unwrap_or_else(|| VisionTower::new(source)));
    }
    per_model
}

/// The directory of the PEFT adapter that a model's `lora:` continues.
fn continued_adapter(job: &Job, id: ModelId) -> Result<Option<&Path>> {
    let adapter = continuation(job, id)?;
    Ok(adapter.and_then(|(dir, mode)| (mode == Continuation::Continued).then_some(dir)))
}

/// The source of the changed models of a run that resumes.
#[derive(Clone, Copy)]
pub struct Restore<'r> {
    /// Fills this rank's shard of a copy from the resume state.
    pub fill: &'r dyn Fn(CopyId, &ModelPart, &mut LocalCopy) -> Result<()>,
    /// Names of the models that the state has as checkpoints instead. They get new optimizers.
    pub exported_models: &'r [String],
}

impl WeightCopies<'_> {
    /// Loads all copies, with `restore` if the run resumes. All ranks take part.
    pub fn load_models(&mut self, restore: Option<Restore>, messages: &mut Messages) -> Result<()> {
        let graph = self.setup.graph;
        let program = &self.setup.program;
        for id in &program.transient {
            self.create_released(*id)?;
        }

        let mut ids: Vec<CopyId> = (0..program.copies.len() as u32).map(CopyId).collect();
        ids.retain(|id| !program.transient.contains(id));
        // A frozen model is declared after its origin, whose weights it may take. Borrowers come after lenders.
        ids.sort_by_key(|id| {
            let model = self.setup.program.copy(*id).model;
            (lender(self.setup, model).is_some(), model, *id)
        });

        for (index, &id) in ids.iter().enumerate() {
            let copy = *self.setup.program.copy(id);
            let declared = graph.model(copy.model);
            let part = self.part(id).cloned();
            let shape = self.setup.model_shape(copy.model);
            let donor = self.donor(id, &ids[..index]);
            let is_exported = self.is_restored(copy.model)
                && restore.is_some_and(|restore| restore.exported_models.contains(&declared.name));
            let is_filled = self.is_restored(copy.model) && !is_exported;

            // Weights from a donor or from the resume state are written into a blank model.
            let blank = match &part {
                Some(part) if donor.is_some() || is_filled => {
                    Some(Model::blank(&shape, self.dtype(id), part).map_err(|fault| fault.at(declared.span))?)
                }
                _ => None,
            };
            if let Some(donor) = donor {
                self.copy_base((donor, id), blank.as_ref(), messages)?;
            }

            // A rank outside the mesh has nothing to load, though it may have sent weights above.
            let Some(part) = part else {
                continue;
            };

            let mut model = match blank {
                Some(blank) if is_filled => blank,
                _ if is_exported => self.load_exported(id, &part).map_err(|fault| fault.at(declared.span))?,
                // The model may come from a copy with another context-parallel size, so its process groups are
                // replaced.
                base => self.load(id, &part, base)?.with_groups(&part.groups),
            };
            set_balance(&mut model, declared);

            let is_used_by = |kind: &dyn Fn(&NodeKind) -> bool| {
                let uses = self.setup.program.copy_of.iter().filter(|(_, used)| **used == id);
                let mut nodes = uses.map(|(node, _)| &graph.dag.node(graph::NodeId(*node)).kind);
                nodes.any(kind)
            };
            let is_trained = is_used_by(&|kind| matches!(kind, NodeKind::Train(_)));
            let is_ema = is_used_by(&|kind| matches!(kind, NodeKind::EmaUpdate { .. }));
            let optim = if is_trained { declared.optim.as_ref() } else { None };
            let mut local = LocalCopy {
                optimizer: optim.map(|optim| {
                    let betas = (optim.beta1, optim.beta2);
                    AdamW::with_moments(&model, betas, optim.eps, optim.weight_decay, optim.moments.into())
                }),
                average: is_ema.then(|| Ema::new(&model)),
                interim: None,
                model,
            };
            if is_filled && let Some(restore) = restore {
                (restore.fill)(id, &part, &mut local)?;
            }

            self.put(id, local);
            if program.is_offloaded(id) {
                // The next model may need its memory.
                self.offload(id)?;
            }
        }

        // Adapters come last: frozen models must be made from the initial adapters, not the restored ones.
        for id in ids {
            let is_done = self.is_restored(self.setup.program.copy(id).model);
            if !is_done
                && let Some(restore) = restore
                && let Some(part) = self.part(id).cloned()
            {
                let mut local = self.take(id)?;
                (restore.fill)(id, &part, &mut local)?;
                self.put(id, local);
            }
        }
        Ok(())
    }

    /// Creates this rank's shard of a transient copy, if it has one. Its first reallocation gives it weights.
    fn create_released(&mut self, id: CopyId) -> Result<()> {
        let Some(part) = self.part(id) else { return Ok(()) };
        let model_id = self.setup.program.copy(id).model;
        let declared = self.setup.graph.model(model_id);

        let model = Model::blank(&self.setup.model_shape(model_id), self.dtype(id), part);
        let mut model = model.map_err(|fault| fault.at(declared.span))?;
        model.release_weights();
        set_balance(&mut model, declared);
        self.put(id, LocalCopy { model, optimizer: None, average: None, interim: None });
        Ok(())
    }

    /// Reads a copy from the checkpoint with which the run had completed before it was extended.
    fn load_exported(&self, id: CopyId, part: &ModelPart) -> Result<Model> {
        let job = self.setup.job;
        let model = self.setup.program.copy(id).model;
        let name = &job.graph.model(model).name;
        let mut checkpoint = Checkpoint::open(&Path::new(job.resume.as_deref().unwrap_or_default()).join(name), None)?;
        // A later save replaces this one, so the frozen tables are read from their source.
        checkpoint.config.tables_checkpoint.clone_from(&self.setup.config(model).tables_checkpoint);
        match self.setup.model_shape(model).head {
            HeadKind::Language => checkpoint.language(self.dtype(id), part),
            HeadKind::Scalar => checkpoint.scalar(self.dtype(id), &WeightInit { seed: job.seed, model: name }, part),
        }
    }

    /// Whether a model gets all its weights from the resume state.
    fn is_restored(&self, model: ModelId) -> bool {
        self.setup.inherits(&self.setup.graph.model(model).name) && self.setup.is_stored_whole(model)
    }

    /// The copy among those `loaded` from which another is resharded, so that the checkpoint is read once. All ranks choose the same one.
    fn donor(&self, id: CopyId, loaded: &[CopyId]) -> Option<CopyId> {
        let graph = self.setup.graph;
        let origin = |model| origin(graph, model);
        let copy = self.setup.program.copy(id);
        let dtype = self.dtype(id);
        let root = origin(copy.model);
        let declared = graph.model(origin(copy.model));
        let is_plain_checkpoint = declared.init == Init::Checkpoint
            && origin(root) == root
            && declared.lora.as_ref().is_none_or(|lora| lora.base == Base::Full)
            && lender(self.setup, root).is_none()
            && !may_keep_bf16(self.setup, root);
        if !is_plain_checkpoint || self.is_restored(copy.model) || dtype != model_dtype(self.setup.job, root) {
            return None;
        }

        let holds_base = |other: &&CopyId| {
            let model = self.setup.program.copy(**other).model;
            // A frozen copy may have the adapters merged.
            let has_base = model == root || (origin(model) == root && declared.lora.is_none());
            has_base && !self.is_restored(model) && self.dtype(**other) == dtype
        };
        let mut donors = loaded.iter().filter(holds_base);

        let is_sharded_alike = |other: &CopyId| {
            self.setup.program.copy(*other).model == root
                && self.setup.program.copy(*other).mesh.shards_like(&copy.mesh)
        };
        // No donor is needed if `load` can copy or share weights that are already on this rank.
        let has_local_source = (copy.model != root || declared.lora.is_some()) && donors.clone().any(is_sharded_alike);
        if has_local_source { None } else { donors.next().copied() }
    }

    /// Makes a copy from its `base`, if that has come from another copy, else from the copies on this rank or from the checkpoint.
    fn load(&self, id: CopyId, part: &ModelPart, base: Option<Model>) -> Result<Model> {
        let graph = self.setup.graph;
        let copy = *self.setup.program.copy(id);
        let dtype = self.dtype(id);
        let declared = graph.model(copy.model);
        let base_of = |id, dtype| base.map_or_else(|| read_model(self.setup, id, dtype, part), Ok);

        // A model that is not frozen is its base, with adapters if it has `lora:`.
        let ModelKind::Frozen(origin) = declared.kind else {
            let trained_lora = if graph.changes(copy.model) { declared.lora.as_ref() } else { None };
            let Some(lora) = trained_lora else {
                return self.with_initial_adapters(copy.model, base_of(copy.model, dtype)?);
            };
            let init = WeightInit { seed: self.setup.job.seed, model: &declared.name };
            let mut model = match self.sharded_like(copy.model, &copy.mesh) {
                Some(other) => other.anchor(dtype),
                None => self.borrow_base(id, part, &init).map_or_else(|| base_of(copy.model, dtype), Ok)?,
            };
            let lora = self.setup.lora_config(copy.model, lora)?;
            model.adapt(&self.setup.model_shape(copy.model), &lora, &init).map_err(|fault| fault.at(declared.span))?;
            if let Some(dir) = continued_adapter(self.setup.job, copy.model)? {
                model.continue_from(dir).map_err(|fault| fault.at(declared.span))?;
            }
            return Ok(model);
        };

        // From here on the model is frozen, and starts from its origin's initial weights.
        let on_device = |mut model: Model| -> Result<Model> {
            // The origin may be on the host.
            model.place(part.device, true);
            Ok(model)
        };
        let local_origin = if self.is_restored(origin) { None } else { self.sharded_like(origin, &copy.mesh) };
        match local_origin {
            Some(source) if graph.changes(copy.model) || source.dtype() != dtype => {
                on_device(source.snapshot_in(dtype))
            }
            Some(source) => self.with_initial_adapters(origin, on_device(source.anchor(dtype))?),
            // The origin is sharded differently, or has the weights of the resume state.
            None => {
                let initial = base_of(origin, model_dtype(self.setup.job, origin))?;
                let initial = self.with_initial_adapters(origin, initial)?;
                let is_usable = initial.dtype() == dtype && (initial.is_plain() || !graph.changes(copy.model));
                Ok(if is_usable { initial } else { initial.snapshot_in(dtype) })
            }
        }
    }

    /// A copy without its adapters, on the base of another model that this rank holds in the same sharding.
    fn borrow_base(&self, id: CopyId, part: &ModelPart, init: &WeightInit) -> Option<Model> {
        let setup = self.setup;
        let copy = setup.program.copy(id);
        let lender = lender(setup, copy.model)?;
        let base = self.sharded_like(lender, &copy.mesh)?;

        let shape = setup.model_shape(copy.model);
        let new_head = (shape.head != setup.config(copy.model).head).then_some(init);
        if setup.rank == 0 {
            let head = new_head.map_or("", |_| ", with a new `score.weight`");
            let text = format!("loading {} on the frozen base of {}{head}", init.model, setup.graph.model(lender).name);
            events::emit(Event::Note { text });
        }
        Some(base.lend_base(&shape, part, new_head))
    }

    /// A model's initial weights, frozen, given its base: with the adapter that its `lora:` continues, if there is one.
    fn with_initial_adapters(&self, id: ModelId, mut base: Model) -> Result<Model> {
        let declared = self.setup.graph.model(id);
        if let (Some(dir), Some(lora)) = (continued_adapter(self.setup.job, id)?, &declared.lora) {
            base.adapt_frozen(&self.setup.model_shape(id), &self.setup.lora_config(id, lora)?, &declared.name, dir)
                .map_err(|fault| fault.at(declared.span))?;
        }
        Ok(base)
    }
}

/// Reads or randomly initializes a shard of a model as it is declared, without the adapters of its `lora:`.
pub fn read_model(setup: &Setup, id: ModelId, dtype: model::Dtype, part: &ModelPart) -> Result<Model> {
    let index = id.0 as usize;
    let declared = setup.graph.model(id);
    let (checkpoint, head, span) = match &declared.kind {
        ModelKind::Causal { checkpoint, span } => (checkpoint, HeadKind::Language, *span),
        ModelKind::Scalar { checkpoint, span, .. } => (checkpoint, HeadKind::Scalar, *span),
        ModelKind::Frozen(origin) => return read_model(setup, *origin, dtype, part),
    };

    let init = WeightInit { seed: setup.job.seed, model: &declared.name };
    let dir = Path::new(&setup.job.checkpoints[index]);
    let note = |text: String| {
        if setup.rank == 0 {
            events::emit(Event::Note { text });
        }
    };
    let adapter = adapter(setup.job, id);
    let base = declared.lora.as_ref().map_or(Base::Full, |lora| lora.base);
    let part = &ModelPart { base: base.into(), rounding: model_rounding(setup, id), ..part.clone() };

    let model = match declared.init {
        Init::Random => {
            note(format!("initialising {} randomly from {checkpoint}", declared.name));
            Model::draw_part(dir, head, dtype, &init, part)
        }
        Init::Checkpoint => {
            let stored = Checkpoint::open(dir, adapter);
            let mut stored = stored.map_err(|fault| fault.at(span))?;

            let mut text = format!("loading {} from {checkpoint}", declared.name);
            if stored.is_on_nf4() {
                text += ", on its base in NF4";
            }
            match continuation(setup.job, id)? {
                Some((_, Continuation::Continued)) => stored = stored.unmerged(),
                Some((_, Continuation::Merged(reason))) => text += &format!(", merged since {reason}"),
                None => {}
            }
            if head == HeadKind::Scalar && !stored.has_scalar_head() {
                text += ", with a new `score.weight`";
            }
            note(text);

            if part.groups.all.group_rank() == 0
                && let Some(lost) = stored.merge_loss(dtype, part).map_err(|fault| fault.at(span))?
            {
                let warning = merge_loss_warning(checkpoint, lost, base).at(span);
                setup.warn_once_on_rank(warning.diagnostic.message.clone(), warning);
            }
            if let Some(remark) = stored.remark() {
                setup.warn_once(remark.at(span));
            }

            let keeps_bf16 = dtype == model::Dtype::F32 && may_keep_bf16(setup, id) && stored.is_bf16();
            let part = &ModelPart { base: if keeps_bf16 { BaseFormat::Bf16 } else { part.base }, ..part.clone() };
            match head {
                HeadKind::Language => stored.language(dtype, part),
                HeadKind::Scalar => stored.scalar(dtype, &init, part),
            }
        }
    };
    model.map_err(|fault| fault.at(span))
}

/// The warning that merging the adapter `checkpoint` loses a share of its change.
fn merge_loss_warning(checkpoint: &str, lost: f64, base: Base) -> Fault {
    let (format, wider) = match base {
        Base::Full => ("bf16", "`dtype: f32` merges it exactly"),
        Base::Nf4 => ("NF4", "without `bits: 4` less is lost"),
    };
    let percent = 100.0 * lost;
    Fault::new(format!("merging `{checkpoint}` into {format} rounds away {percent:.0} % of its change"))
        .help(format!("a `lora:` with its rank and targets keeps a plain LoRA adapter separate from its base; {wider}"))
}

/// Gives an MoE the weight of the load-balancing loss that its declaration asks for.
fn set_balance(model: &mut Model, declared: &graph::Model) {
    if let (Some(routing), Some(weight)) = (&mut model.config.routing, declared.balance) {
        routing.balance = weight;
    }
}
