//! The copies of each model's weights, one per layout, and the weight sync (reallocation) between them.
//!
//! Calls may run one model under different layouts, say one for training and one for sampling. Each layout has a *copy*
//! of the weights, sharded over the ranks of its mesh. An *exact* copy is synced from the f32 master weights of a bf16
//! model, so that an EMA can follow them.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

use rlhf_comm::World;
use rlhf_graph::{Lora, ModelId, NodeId, NodeKind};
use rlhf_kernels::cuda;
use rlhf_plan::layout::Mesh;
use rlhf_plan::logits::LogitsExchange;
use rlhf_plan::program::{CopyId, Instruction};
use tch::{Device, Tensor};

use super::loading::{model_dtype, model_rounding, towers};
use super::logits::all_to_all_meshes;
use super::messages::{Messages, Topic};
use super::rendezvous::Machines;
use super::reshard::{ReshardPlan, ReshardPlanner};
use crate::fault::{Fault, Result};
use crate::model::{AdamW, AdapterMap, Buffer, Dtype, Ema, EmaTarget, Model, ModelPart, ProcessGroups, Rounding};
use crate::setup::{Setup, origin};

/// This rank's shard of a copy, with its training state.
#[derive(Debug)]
pub struct LocalCopy {
    /// The shard of the weights.
    pub model: Model,
    /// Moments and master weights, if this copy is trained.
    pub optimizer: Option<AdamW>,
    /// The EMA state, if it follows another model.
    pub average: Option<Ema>,
    /// Merged stale weights from a resume state of format 1, which calls read until the adapters are next synced.
    pub interim: Option<Model>,
}

/// This rank's shards of all copies of the run's models.
pub struct WeightCopies<'a> {
    pub(super) setup: &'a Setup<'a>,
    /// This rank's shard and process groups of each copy; none where it is not in the mesh.
    parts: Vec<Option<ModelPart>>,
    /// This rank's process groups in the forward calls whose `cp` is not that of their copy, by node.
    call_groups: BTreeMap<u32, ProcessGroups>,
    local: Vec<Option<LocalCopy>>,
    /// The version of each copy: the iteration after which its weights were taken. Every rank that reshards a copy knows it.
    versions: Vec<usize>,
    /// Resharding plans, each made on first use.
    plans: HashMap<(CopyId, CopyId), ReshardPlan>,
    planner: ReshardPlanner,
    /// Bytes that this rank has sent since [`WeightCopies::take_moved`].
    moved: u64,
}

impl<'a> WeightCopies<'a> {
    /// Creates the process groups of every copy. Nothing is loaded yet.
    pub fn connect(setup: &'a Setup, world: &dyn World, machines: Machines) -> Result<Self> {
        let towers = towers(setup);
        let all_to_all = all_to_all_meshes(setup.job, world)?;
        let parts = setup.program.copies.iter();
        let parts = parts.map(|copy| {
            let rounding = model_rounding(setup, copy.model);
            let f32_residual = setup.graph.model(origin(setup.graph, copy.model)).f32_residual;
            let tower = Some(towers[copy.model.0 as usize].clone());
            let uses_all_to_all = all_to_all
                .iter()
                .any(|mesh| mesh.ranks() == copy.mesh.ranks() && mesh.layout.tp == copy.mesh.layout.tp);
            let logits = if uses_all_to_all { LogitsExchange::AllToAll } else { LogitsExchange::AllGather };
            Ok(ModelPart::of(world, &copy.mesh, setup.device)?.map(|part| ModelPart {
                groups: ProcessGroups { logits, ..part.groups },
                rounding,
                f32_residual,
                tower,
                ..part
            }))
        });
        let parts = parts.collect::<rlhf_comm::Result<Vec<_>>>()?;

        let mut call_groups = BTreeMap::new();
        for (&node, &copy) in &setup.program.copy_of {
            let mut mesh = setup.program.copy(copy).mesh;
            let cp = setup.layout(NodeId(node)).cp;
            let is_forward = matches!(setup.graph.dag.node(NodeId(node)).kind, NodeKind::Forward(_));
            if is_forward && cp != mesh.layout.cp {
                mesh.layout.cp = cp;
                if let Some(groups) = ProcessGroups::new(world, &mesh)? {
                    call_groups.insert(node, groups);
                }
            }
        }

        Ok(WeightCopies {
            setup,
            call_groups,
            local: parts.iter().map(|_| None).collect(),
            versions: vec![0; parts.len()],
            parts,
            plans: HashMap::new(),
            planner: ReshardPlanner::new(setup.rank, setup.device, machines),
            moved: 0,
        })
    }

    /// Frees the gradients on this rank's GPU, which are zeros between updates, so that a KV cache can have their memory.
    pub fn free_gradients(&mut self) {
        if self.setup.device != Device::Cpu {
            for local in self.local.iter_mut().flatten() {
                local.model.free_gradient();
            }
        }
    }

    /// Bytes of weights that this rank has sent to others since the last call.
    pub fn take_moved(&mut self) -> u64 {
        std::mem::take(&mut self.moved)
    }

    /// The dtype of a copy's weights, which every rank knows.
    pub fn dtype(&self, id: CopyId) -> Dtype {
        let copy = self.setup.program.copy(id);
        match model_dtype(self.setup.job, copy.model) {
            // Adapters are exact whatever their base is.
            Dtype::Bf16 if copy.exact && self.setup.graph.model(copy.model).lora.is_none() => Dtype::F32,
            dtype => dtype,
        }
    }

    /// This rank's shard and process groups of a copy; none if it is not in the mesh.
    pub fn part(&self, id: CopyId) -> Option<&ModelPart> {
        self.parts[id.0 as usize].as_ref()
    }

    /// Stores a loaded copy.
    pub(super) fn put(&mut self, id: CopyId, local: LocalCopy) {
        self.local[id.0 as usize] = Some(local);
    }

    /// Removes a copy.
    pub(super) fn take(&mut self, id: CopyId) -> Result<LocalCopy> {
        let local = self.local[id.0 as usize].take();
        local.ok_or_else(|| Fault::internal("this rank does not hold the requested copy of the weights"))
    }

    /// The copy that a call reads or changes.
    pub fn id(&self, node: NodeId) -> Result<CopyId> {
        let copy = self.setup.program.copy_of.get(&node.0).copied();
        copy.ok_or_else(|| Fault::internal("the plan assigns no copy of the weights to this call"))
    }

    /// This rank's shard of a copy.
    pub fn get(&self, id: CopyId) -> Result<&LocalCopy> {
        let local = self.local[id.0 as usize].as_ref();
        local.ok_or_else(|| Fault::internal("this rank does not hold the weights of this call"))
    }

    /// This rank's shard of a copy, mutable.
    pub fn get_mut(&mut self, id: CopyId) -> Result<&mut LocalCopy> {
        let local = self.local[id.0 as usize].as_mut();
        local.ok_or_else(|| Fault::internal("this rank does not hold the weights of this call"))
    }

    /// The weights that a call reads.
    pub fn model(&self, node: NodeId) -> Result<&Model> {
        let local = self.get(self.id(node)?)?;
        Ok(local.interim.as_ref().unwrap_or(&local.model))
    }

    /// The weights of one of the models that a `generate` call samples with.
    pub fn sampler(&self, node: NodeId, model: ModelId) -> Result<&Model> {
        let program = &self.setup.program;
        let other =
            program.other_copies.get(&node.0).into_iter().flatten().find(|copy| program.copy(**copy).model == model);
        other.map_or_else(|| self.model(node), |copy| Ok(&self.get(*copy)?.model))
    }

    /// This rank's process groups in a call.
    pub fn groups(&self, node: NodeId) -> Result<&ProcessGroups> {
        let of_copy = &self.model(node)?.groups;
        Ok(self.call_groups.get(&node.0).unwrap_or(of_copy))
    }

    /// Any loaded copy of a model in the model's own dtype that is sharded like `mesh`. Valid before training begins.
    pub(super) fn sharded_like(&self, model: ModelId, mesh: &Mesh) -> Option<&Model> {
        let program = &self.setup.program;
        let loaded = (0..).map(CopyId).zip(&self.local).filter(|(id, _)| !program.transient.contains(id));
        let copies = loaded.map(|(id, local)| (program.copy(id), local));
        let of_model = copies
            .filter(|(copy, _)| copy.model == model && (!copy.exact || trained_lora(self.setup, model).is_some()));
        let mut alike = of_model.filter(|(copy, _)| copy.mesh.shards_like(mesh));
        alike.find_map(|(_, local)| Some(&local.as_ref()?.model))
    }

    /// Runs the EMA update of a node.
    pub fn update_ema(&mut self, node: NodeId, rate: f64) -> Result<()> {
        let follower = self.id(node)?;
        let toward = self.setup.program.toward.get(&node.0);
        let toward =
            *toward.ok_or_else(|| Fault::internal("EMA update: the plan has no copy of the model to follow"))?;
        let average = self.get_mut(follower)?.average.take();
        let mut average = average.ok_or_else(|| Fault::internal("EMA update: the updated model has no EMA buffer"))?;

        let target = ema_target(self.setup, self.setup.program.copy(toward).model);
        for (offset, piece) in self.get(toward)?.exact() {
            average.step_from(offset, &self.get(follower)?.model, &piece, target, rate);
        }
        self.get_mut(follower)?.average = Some(average);
        Ok(())
    }

    /// Whether a copy has the weights of the end of an iteration.
    pub fn has_version(&self, id: CopyId, iteration: usize) -> bool {
        self.versions[id.0 as usize] == iteration
    }

    /// Waits until the ranks to which this one sends in a weight sync have reached it. All ranks of both copies take part.
    pub fn await_receivers(&mut self, (from, to): (CopyId, CopyId), messages: &mut Messages) -> Result<()> {
        self.plan(from, to)?.await_receivers(messages)
    }

    /// Weight sync: reshards the copy `from`, as of the end of an iteration, into the copy `to`.
    pub fn reallocate(
        &mut self,
        (from, to): (CopyId, CopyId),
        iteration: usize,
        messages: &mut Messages,
    ) -> Result<()> {
        let target = to.0 as usize;
        let local = self.local[target].as_ref();
        let weights = local.map(|local| local.tensor(Buffer::Weights));
        let source = self.get(from).ok().map(|local| local.tensor(self.buffer(from, to)));
        self.moved += self.plan(from, to)?.execute(Topic::Weights(to), (source, weights), messages)?;

        self.versions[target] = iteration;
        if let Some(local) = self.local[target].as_mut().filter(|local| local.model.adapters().is_some()) {
            local.model.after_step();
            local.interim = None;
        }
        Ok(())
    }

    /// Gives this rank's shard of a transient copy its memory. Other copies have theirs already.
    pub fn allocate(&mut self, id: CopyId) -> Result<()> {
        if self.setup.program.transient.contains(&id) && self.local[id.0 as usize].is_some() {
            // The gradients are zeros until the next update, so the copy can have their memory.
            self.free_gradients();
            self.get_mut(id)?.model.allocate_weights()?;
        }
        Ok(())
    }

    /// Frees the weights of a transient copy.
    pub fn release(&mut self, id: CopyId) -> Result<()> {
        self.get_mut(id)?.model.release_weights();
        Ok(())
    }

    /// Offloads a copy to the host, with its training state. Does nothing on a CPU.
    pub fn offload(&mut self, id: CopyId) -> Result<()> {
        self.place(id, Device::Cpu)
    }

    /// Brings an offloaded copy back to the device.
    pub fn reload(&mut self, id: CopyId) -> Result<()> {
        self.place(id, self.setup.device)
    }

    fn place(&mut self, id: CopyId, device: Device) -> Result<()> {
        let syncs_copy =
            |instruction: &Instruction| matches!(instruction, Instruction::Reallocate { to, .. } if *to == id);
        let is_synced = self.setup.program.instructions().any(syncs_copy);
        let local = self.get_mut(id)?;
        let is_mutable = is_synced || local.optimizer.is_some() || local.average.is_some();

        if let Some(optimizer) = &mut local.optimizer {
            optimizer.place(device);
        }
        local.model.place(device, is_mutable);
        if let Some(average) = &mut local.average {
            average.place(device);
        }
        Ok(())
    }

    /// Reshards the weights that `from` was loaded with, without adapters, into `base`: this rank's shard of the copy `to`, if it
    /// has one.
    pub(super) fn copy_base(
        &self,
        (from, to): (CopyId, CopyId),
        base: Option<&Model>,
        messages: &mut Messages,
    ) -> Result<()> {
        let [source, target] = [from, to].map(|id| &self.setup.program.copy(id).mesh);
        let config = self.setup.model_shape(self.setup.program.copy(to).model);
        let plan = self.planner.sharded(&config, (source, Buffer::Weights), target)?;
        if self.setup.device != Device::Cpu {
            plan.warm_up(Topic::Weights(to), messages)?;
        }

        let flat = |model: Option<&Model>| Some(model?.flat().shallow_clone());
        let buffers = (flat(self.get(from).ok().map(|local| &local.model)), flat(base));
        plan.execute(Topic::Weights(to), buffers, messages)?;
        Ok(())
    }

    fn plan(&mut self, from: CopyId, to: CopyId) -> Result<&ReshardPlan> {
        let buffer = self.buffer(from, to);
        Ok(match self.plans.entry((from, to)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let [source, target] = [from, to].map(|id| &self.setup.program.copy(id).mesh);
                let model = self.setup.program.copy(from).model;
                let config = &self.setup.model_shape(model);
                let name = &self.setup.graph.model(model).name;
                unknown.insert(match trained_lora(self.setup, model) {
                    Some(lora) => {
                        let map = AdapterMap::new(config, &self.setup.lora_config(model, lora)?, name)?;
                        self.planner.adapters(&map, source, target)?
                    }
                    None => self.planner.sharded(config, (source, buffer), target)?,
                })
            }
        })
    }

    /// Sends a message over every connection between GPUs that will be used. NCCL connects on first use, which might hang amid
    /// work that waits for other ranks.
    pub fn warm_up(&mut self, messages: &mut Messages) -> Result<()> {
        let Device::Cuda(gpu) = self.setup.device else {
            return Ok(());
        };

        let widths = self.setup.program.copies.iter().map(|copy| self.setup.config(copy.model).hidden);
        let hidden = widths.max().unwrap_or(0);
        let of_copies = self.parts.iter().flatten().map(|part| &part.groups);
        for groups in of_copies.chain(self.call_groups.values()) {
            groups.warm_up(self.setup.device, hidden)?;
        }
        // Release the buffers of those messages, or the later measurement of free GPU memory would count them as used.
        cuda::gpu(gpu)?.empty_cache();

        for instruction in self.setup.program.instructions() {
            let Instruction::Reallocate { from, to } = *instruction else {
                continue;
            };
            self.plan(from, to)?.warm_up(Topic::Weights(to), messages)?;
        }
        Ok(())
    }

    /// The buffer that is synced from a copy: an EMA follows the master weights, which an optimizer keeps for bf16 models.
    fn buffer(&self, from: CopyId, to: CopyId) -> Buffer {
        let is_bf16 = self.dtype(from) == Dtype::Bf16;
        if self.setup.program.copy(to).exact && is_bf16 { Buffer::Master } else { Buffer::Weights }
    }
}

/// The `lora:` of a model that is trained through adapters. Only these move between its copies.
fn trained_lora<'a>(setup: &Setup<'a>, model: ModelId) -> Option<&'a Lora> {
    let lora = setup.graph.model(model).lora.as_ref();
    if setup.graph.changes(model) { lora } else { None }
}

/// The kind of a model's weights at their highest precision.
fn ema_target(setup: &Setup, id: ModelId) -> EmaTarget {
    let model = setup.graph.model(id);
    let is_fully_trained = setup.graph.changes(id) && model.optim.is_some() && model.lora.is_none();
    match (model_dtype(setup.job, id), model_rounding(setup, id)) {
        (Dtype::Bf16, Rounding::Stochastic { .. }) if is_fully_trained => EmaTarget::WithOffsets,
        _ => EmaTarget::Plain,
    }
}

impl LocalCopy {
    /// The weights at their highest precision, in pieces, each with its offset in a plain [`Model::flat`]. All replicas take part.
    fn exact(&self) -> Box<dyn Iterator<Item = (i64, Tensor)> + '_> {
        if !self.model.is_plain() {
            return Box::new(self.model.merged_pieces());
        }
        let master = self.optimizer.as_ref().and_then(|optimizer| optimizer.master());
        let weights = master.map_or(self.model.flat().shallow_clone(), |shard| self.model.all_gather_master(shard));
        Box::new(std::iter::once((0, weights)))
    }

    /// The buffer that has the weights at their highest precision, and its tensor.
    pub fn exact_buffer(&self) -> (Buffer, Tensor) {
        let master = self.optimizer.as_ref().and_then(AdamW::master);
        match (master, self.average.as_ref().and_then(Ema::exact)) {
            (Some(master), _) => (Buffer::Master, master.shallow_clone()),
            (_, Some(ema)) => (Buffer::Ema, ema.shallow_clone()),
            _ => (Buffer::Weights, self.model.trained().shallow_clone()),
        }
    }

    /// The master weights if these are asked for and exist, else the trained parameters: the weights, or the adapters.
    fn tensor(&self, buffer: Buffer) -> Tensor {
        let master = self.optimizer.as_ref().and_then(AdamW::master);
        let master = if buffer == Buffer::Master { master } else { None };
        master.unwrap_or(self.model.trained()).shallow_clone()
    }
}
