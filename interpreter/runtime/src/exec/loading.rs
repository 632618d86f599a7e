//! Loads this rank's part of every copy of every model.

use std::path::Path;

use rlhf_checkpoint::continuation::Continuation;
use rlhf_lang::graph::{self, Base, Dtype, Graph, Init, ModelId, ModelKind, NodeKind};
use rlhf_plan::job::{Event, Job};
use rlhf_plan::program::{CopyId, RankProgram};

use super::context::Context;
use super::copies::Held;
use crate::fault::{Fault, Result};
use crate::model::io::stored_state::StoredState;
use crate::model::{self, AdamW, Checkpoint, Config, Ema, HeadKind, Model, ModelPart, WeightInit};

/// The type of each copy's weights, which every rank knows.
pub fn dtypes(job: &Job, program: &RankProgram) -> Vec<model::Dtype> {
    let copies = program.copies.iter();
    copies
        .map(|copy| match (of_model(job, copy.model), copy.exact) {
            // Adapters are exact whatever their base is.
            (model::Dtype::Bf16, true) if job.graph.model(copy.model).lora.is_none() => {
                model::Dtype::F32
            }
            (dtype, _) => dtype,
        })
        .collect()
}

/// A model's own type, else its origin's, else the run's.
fn of_model(job: &Job, id: ModelId) -> model::Dtype {
    let declared = job.graph.model(id);
    let dtype = match (declared.dtype, &declared.kind) {
        (Some(dtype), _) => dtype,
        (None, ModelKind::Frozen(origin)) => return of_model(job, *origin),
        (None, _) => job.dtype,
    };
    if job.exact {
        model::Dtype::F64
    } else {
        dtype.into()
    }
}

impl From<Dtype> for model::Dtype {
    fn from(dtype: Dtype) -> Self {
        match dtype {
            Dtype::F32 => model::Dtype::F32,
            Dtype::Bf16 => model::Dtype::Bf16,
        }
    }
}

impl From<Base> for model::BaseFormat {
    fn from(base: Base) -> Self {
        match base {
            Base::Full => Self::Full,
            Base::Nf4 => Self::Nf4,
        }
    }
}

impl From<graph::Moments> for model::MomentFormat {
    fn from(moments: graph::Moments) -> Self {
        match moments {
            graph::Moments::Full => Self::Full,
            graph::Moments::Bytes => Self::Bytes,
        }
    }
}

impl From<&graph::Lora> for model::LoraConfig {
    fn from(lora: &graph::Lora) -> Self {
        Self {
            rank: lora.rank,
            alpha: lora.alpha,
            targets: lora.targets.clone(),
        }
    }
}

/// The shape of each model, with its head as its weights have it.
pub fn configs(job: &Job) -> Result<Vec<Config>> {
    let mut configs: Vec<Config> = vec![];
    for (index, model) in job.graph.models.iter().enumerate() {
        let dir = Path::new(&job.checkpoints[index]);
        let adapter = job.adapters.get(index).and_then(Option::as_ref);
        let config = match (&model.kind, model.init) {
            // Declared after its origin.
            (ModelKind::Frozen(origin), _) => Ok(configs[origin.0 as usize].clone()),
            (_, Init::Random) => Config::load(dir).map_err(Fault::from),
            (_, Init::Checkpoint) => {
                Checkpoint::open(dir, adapter.map(Path::new)).map(|found| found.config)
            }
        };
        configs.push(config.map_err(|f| f.at(model.span))?);
    }
    Ok(configs)
}

/// The directory of the PEFT adapter that a model with `lora:` starts from, and how it does.
pub fn continuation(job: &Job, id: ModelId) -> Result<Option<(&Path, Continuation)>> {
    let declared = job.graph.model(id);
    let adapter = job.adapters.get(id.0 as usize).and_then(Option::as_deref);
    let (Some(dir), Some(lora), Init::Checkpoint) =
        (adapter.map(Path::new), &declared.lora, declared.init)
    else {
        return Ok(None);
    };
    let found = Continuation::of(dir, lora.rank, &lora.targets);
    Ok(Some((
        dir,
        found.map_err(|e| Fault::from(e).at(declared.span))?,
    )))
}

/// The directory of the PEFT adapter that a model's `lora:` continues.
fn continued(job: &Job, id: ModelId) -> Result<Option<&Path>> {
    let found = continuation(job, id)?;
    Ok(found.and_then(|(dir, way)| (way == Continuation::Continued).then_some(dir)))
}

impl Context<'_> {
    /// Loads everything that this rank needs, with what is `stored` of it. All ranks take part.
    pub fn load_models(&mut self, stored: Option<&StoredState>) -> Result<()> {
        let graph = &self.job.graph;
        let mut ids: Vec<CopyId> = (0..self.program.copies.len() as u32).map(CopyId).collect();
        // A frozen model is declared after its origin, whose weights it may take.
        ids.sort_by_key(|id| (self.program.copy(*id).model, *id));
        for (index, &id) in ids.iter().enumerate() {
            let copy = *self.program.copy(id);
            let (declared, part, shape) = (
                graph.model(copy.model),
                self.copies.part(id).cloned(),
                self.shape(copy.model),
            );
            let donor = self.donor(id, &ids[..index]);
            let blank = part
                .as_ref()
                .filter(|_| donor.is_some() || self.is_restored(copy.model));
            let blank = blank
                .map(|part| Model::blank(&shape, self.copies.dtype(id), part))
                .transpose()
                .map_err(|f| f.at(declared.span))?;
            if let Some(donor) = donor {
                self.copies
                    .copy_base((donor, id), blank.as_ref(), &shape, &mut self.messages)?;
            }
            let Some(part) = part else {
                continue;
            };
            let mut model = match blank {
                Some(blank) if self.is_restored(copy.model) => blank,
                base => self.load(id, &part, base)?,
            };
            if let (Some(routing), Some(weight)) = (&mut model.config.routing, declared.balance) {
                routing.balance = weight;
            }
            let changed = |kind: &dyn Fn(&NodeKind) -> bool| {
                let of = self.program.copy_of.iter().filter(|(_, c)| **c == id);
                let mut nodes = of.map(|(node, _)| &graph.dag.node(graph::NodeId(*node)).kind);
                nodes.any(kind)
            };
            let trained = changed(&|kind| matches!(kind, NodeKind::Train(_)));
            let follows = changed(&|kind| matches!(kind, NodeKind::Blend { .. }));
            let optim = declared.optim.as_ref().filter(|_| trained);
            let mut held = Held {
                optimizer: optim.map(|optim| {
                    let betas = (optim.beta1, optim.beta2);
                    AdamW::with_moments(
                        &model,
                        betas,
                        optim.eps,
                        optim.weight_decay,
                        optim.moments.into(),
                    )
                }),
                average: follows.then(|| Ema::new(&model)),
                interim: None,
                model,
            };
            if let Some(stored) = stored.filter(|_| self.is_restored(copy.model)) {
                self.restore(stored, (id, &part), &mut held)?;
            }
            self.copies.put(id, held);
            if copy.mesh.layout.offload.is_some() {
                // The next model may need its place.
                self.copies.offload(id)?;
            }
        }
        // Adapters come last: frozen models are made from them as they were at the start.
        for id in ids {
            let part = self
                .copies
                .part(id)
                .filter(|_| !self.is_restored(self.program.copy(id).model))
                .cloned();
            if let Some((stored, part)) = stored.zip(part) {
                let mut held = self.copies.take(id)?;
                self.restore(stored, (id, &part), &mut held)?;
                self.copies.put(id, held);
            }
        }
        Ok(())
    }

    /// Whether a model gets all its weights from the resume state.
    fn is_restored(&self, model: ModelId) -> bool {
        self.job.resume.is_some() && self.is_stored_whole(model)
    }

    /// The copy among those `loaded` from which another one gets its checkpoint's weights, so that the files are read once. All
    /// ranks find the same.
    fn donor(&self, id: CopyId, loaded: &[CopyId]) -> Option<CopyId> {
        let graph = &self.job.graph;
        let origin = |model: ModelId| match graph.model(model).kind {
            ModelKind::Frozen(origin) => origin,
            _ => model,
        };
        let (copy, dtype) = (self.program.copy(id), self.copies.dtype(id));
        let (root, declared) = (origin(copy.model), graph.model(origin(copy.model)));
        let is_read = declared.init == Init::Checkpoint
            && origin(root) == root
            && declared
                .lora
                .as_ref()
                .is_none_or(|lora| lora.base == Base::Full);
        if !is_read || self.is_restored(copy.model) || dtype != of_model(self.job, root) {
            return None;
        }
        let holds_base = |other: &&CopyId| {
            let model = self.program.copy(**other).model;
            // A frozen copy may have the adapters merged.
            let has_base = model == root || (origin(model) == root && declared.lora.is_none());
            has_base && !self.is_restored(model) && self.copies.dtype(**other) == dtype
        };
        let mut donors = loaded.iter().filter(holds_base);
        let lies_alike = |other: &CopyId| {
            self.program.copy(*other).model == root
                && self.program.copy(*other).mesh.shards_like(&copy.mesh)
        };
        // Then `load` takes or shares the weights that are on this rank.
        let is_here =
            (copy.model != root || declared.lora.is_some()) && donors.clone().any(lies_alike);
        donors.next().copied().filter(|_| !is_here)
    }

    /// Makes a copy from its `base`, if that has come from another copy, else from the copies on this rank or from the checkpoint.
    fn load(&mut self, id: CopyId, part: &ModelPart, base: Option<Model>) -> Result<Model> {
        let graph = &self.job.graph;
        let copy = *self.program.copy(id);
        let dtype = self.copies.dtype(id);
        let declared = graph.model(copy.model);
        let ModelKind::Frozen(origin) = declared.kind else {
            let Some(lora) = declared.lora.as_ref().filter(|_| graph.changes(copy.model)) else {
                let base = base.map_or_else(|| self.read(copy.model, dtype, part), Ok)?;
                return self.with_first_adapters(copy.model, base);
            };
            let mut model = match self.copies.lying(copy.model, &copy.mesh) {
                Some(other) => other.anchor(dtype).with_groups(&part.groups),
                None => base.map_or_else(|| self.read(copy.model, dtype, part), Ok)?,
            };
            let draws = WeightInit {
                seed: self.job.seed,
                model: &declared.name,
            };
            model
                .adapt(&self.shape(copy.model), &lora.into(), &draws)
                .map_err(|f| f.at(declared.span))?;
            if let Some(dir) = continued(self.job, copy.model)? {
                model.continue_from(dir).map_err(|f| f.at(declared.span))?;
            }
            return Ok(model);
        };
        let here = |mut model: Model| -> Result<Model> {
            // The origin may be on the host.
            model.place(part.device, true);
            Ok(model)
        };
        match self
            .copies
            .lying(origin, &copy.mesh)
            .filter(|_| !self.is_restored(origin))
        {
            Some(first) if graph.changes(copy.model) || first.dtype() != dtype => {
                here(first.snapshot_in(dtype))
            }
            Some(first) => self.with_first_adapters(origin, here(first.anchor(dtype))?),
            // The origin lies otherwise, or has the weights of the resume state.
            None => {
                let read =
                    base.map_or_else(|| self.read(origin, of_model(self.job, origin), part), Ok)?;
                let read = self.with_first_adapters(origin, read)?;
                let serves =
                    read.dtype() == dtype && (read.is_plain() || !graph.changes(copy.model));
                Ok(if serves {
                    read
                } else {
                    read.snapshot_in(dtype)
                })
            }
        }
    }

    /// A model as it starts, frozen, given its base: with the adapter that its `lora:` continues, if there is one.
    fn with_first_adapters(&self, id: ModelId, mut base: Model) -> Result<Model> {
        let declared = self.job.graph.model(id);
        if let (Some(dir), Some(lora)) = (continued(self.job, id)?, &declared.lora) {
            base.adapt_frozen(&self.shape(id), &lora.into(), &declared.name, dir)
                .map_err(|f| f.at(declared.span))?;
        }
        Ok(base)
    }

    /// Reads or draws a part of a model as it is declared, without the adapters of its `lora:`.
    pub(super) fn read(
        &mut self,
        id: ModelId,
        dtype: model::Dtype,
        part: &ModelPart,
    ) -> Result<Model> {
        let index = id.0 as usize;
        let declared = self.job.graph.model(id);
        let (checkpoint, head, span) = match &declared.kind {
            ModelKind::Causal { checkpoint, span } => (checkpoint, HeadKind::Language, *span),
            ModelKind::Scalar {
                checkpoint, span, ..
            } => (checkpoint, HeadKind::Scalar, *span),
            ModelKind::Frozen(origin) => return self.read(*origin, dtype, part),
        };
        let draws = WeightInit {
            seed: self.job.seed,
            model: &declared.name,
        };
        let dir = Path::new(&self.job.checkpoints[index]);
        let note = |context: &mut Self, text: String| {
            if context.world.rank() == 0 {
                (context.emit)(Event::Note { text });
            }
        };
        let trained = self.job.graph.changes(id);
        let adapter = self.job.adapters.get(index).and_then(Option::as_deref);
        let base = declared
            .lora
            .as_ref()
            .map(|lora| lora.base)
            .unwrap_or_default();
        let part = &ModelPart {
            base: base.into(),
            ..part.clone()
        };
        let model = match declared.init {
            Init::Random => {
                note(self, format!("drawing {} from {checkpoint}", declared.name));
                Model::draw_part(dir, head, dtype, &draws, part)
            }
            Init::Checkpoint => {
                let stored = Checkpoint::open(dir, adapter.map(Path::new));
                let mut stored = stored.map_err(|f| f.at(span))?;
                let mut text = format!("loading {} from {checkpoint}", declared.name);
                if stored.is_on_nf4() {
                    text += ", on its base in NF4";
                }
                match continuation(self.job, id)? {
                    Some((_, Continuation::Continued)) => stored = stored.unmerged(),
                    Some((_, Continuation::Merged(why))) => {
                        text += &format!(", merged since {why}")
                    }
                    None => {}
                }
                note(self, text);
                if part.groups.all.place() == 0
                    && let Some(lost) = stored
                        .merge_loss(dtype, base.into())
                        .map_err(|f| f.at(span))?
                {
                    let warning = rounded_away(checkpoint, lost, base).at(span);
                    self.warn_once_on_rank(warning.diagnostic.message.clone(), warning);
                }
                if let Some(remark) = stored.remark() {
                    self.warn_once(remark.at(span));
                }
                match head {
                    HeadKind::Language => stored.language(dtype, part),
                    HeadKind::Scalar => stored.scalar(dtype, &draws, part),
                }
            }
        };
        let model = model.map_err(|f| f.at(span))?;
        let read = self.configs[index].head == HeadKind::Scalar || adapter.is_some();
        if head == HeadKind::Scalar && !read && !trained && !is_origin(&self.job.graph, index) {
            let name = &declared.name;
            let message = format!(
                "`{name}` gives random numbers: `{checkpoint}` has no scalar head and nothing trains one"
            );
            let help =
                "a trained reward model or critic is named instead, such as `runs/reward/judge`";
            self.warn(Fault::new(message).at(span).help(help));
        }
        Ok(model)
    }
}

/// The warning that merging the adapter `checkpoint` loses a share of its change.
fn rounded_away(checkpoint: &str, lost: f64, base: Base) -> Fault {
    let (format, wider) = match base {
        Base::Full => ("bf16", "`dtype: f32` merges it exactly"),
        Base::Nf4 => ("NF4", "without `bits: 4` less is lost"),
    };
    let percent = 100.0 * lost;
    Fault::new(format!("merging `{checkpoint}` into {format} rounds away {percent:.0} % of its change"))
        .help(format!("a `lora:` with its rank and targets keeps a plain LoRA adapter apart from its base; {wider}"))
}

/// Whether another model is the frozen copy of this one.
fn is_origin(graph: &Graph, index: usize) -> bool {
    let of = |m: &graph::Model| matches!(m.kind, ModelKind::Frozen(of) if of.0 as usize == index);
    graph.models.iter().any(of)
}
