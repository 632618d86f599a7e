//! The copies of models' weights that this rank has a part of, and how they follow each other.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use rlhf_comm::World;
use rlhf_lang::graph::{Graph, Lora, ModelId, NodeId};
use rlhf_plan::layout::{Mesh, Offload};
use rlhf_plan::program::{CopyId, Instruction, RankProgram};
use tch::{Device, Tensor};

use super::messages::{Messages, Topic};
use super::reallocation::Route;
use crate::fault::{Fault, Result};
use crate::model::{AdamW, AdapterMap, Buffer, Config, Dtype, Ema, Model, ModelPart};
use crate::rendezvous::Machines;

/// What this rank has of a copy.
#[derive(Debug)]
pub struct Held {
    /// Its part of the weights.
    pub model: Model,
    /// Moments and master weights, where it is trained.
    pub optimizer: Option<AdamW>,
    /// The average behind it, where it follows another model.
    pub average: Option<Ema>,
    /// What calls read until its adapters next follow the trained ones: a state of format 1 has late weights merged.
    pub interim: Option<Model>,
}

/// Where weights are carried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Target {
    Copy(CopyId),
    /// The host of a rank, which gives them to an engine.
    Host(usize),
}

impl Target {
    fn copy(self) -> Option<CopyId> {
        match self {
            Target::Copy(copy) => Some(copy),
            Target::Host(_) => None,
        }
    }
}

/// All copies of the run.
#[derive(Debug)]
pub struct Copies {
    program: RankProgram,
    /// This rank's part of each; none where it is not in the mesh.
    parts: Vec<Option<ModelPart>>,
    held: Vec<Option<Held>>,
    /// The iteration whose end each copy is from. Every rank knows it of every copy it moves.
    ages: Vec<usize>,
    /// The type of each copy's weights.
    dtypes: Vec<Dtype>,
    /// The name and the adapters of each model that is trained through some. Only they move between its copies.
    adapted: HashMap<ModelId, (String, Lora)>,
    /// How weights get from a copy to another, or to a host.
    routes: HashMap<(CopyId, Target, Buffer), Route>,
    machines: Machines,
    /// Where this rank computes.
    device: Device,
    /// Bytes that this rank gave to others since it was last asked.
    moved: u64,
}

impl Copies {
    /// Connects the ranks of every copy. Nothing is loaded yet.
    pub fn connect(
        graph: &Graph,
        program: &RankProgram,
        world: &dyn World,
        dtypes: Vec<Dtype>,
        machines: Machines,
        device: Device,
    ) -> Result<Copies> {
        let parts = program.copies.iter();
        let parts = parts.map(|copy| ModelPart::of(world, &copy.mesh, device));
        let parts = parts.collect::<rlhf_comm::Result<Vec<_>>>()?;
        let models = (0..)
            .map(ModelId)
            .zip(&graph.models)
            .filter(|(id, _)| graph.changes(*id));
        let adapted =
            models.filter_map(|(id, model)| Some((id, (model.name.clone(), model.lora.clone()?))));
        Ok(Copies {
            adapted: adapted.collect(),
            program: program.clone(),
            held: parts.iter().map(|_| None).collect(),
            ages: vec![0; parts.len()],
            parts,
            dtypes,
            routes: HashMap::new(),
            machines,
            device,
            moved: 0,
        })
    }

    /// Frees the gradients on this rank's GPU, which are zeros between updates, so that a KV cache can have their memory.
    pub fn free_gradients(&mut self) {
        if self.device != Device::Cpu {
            self.held
                .iter_mut()
                .flatten()
                .for_each(|held| held.model.free_gradient());
        }
    }

    /// Bytes of weights that this rank gave to others since the last question.
    pub fn take_moved(&mut self) -> u64 {
        std::mem::take(&mut self.moved)
    }

    /// The type of a copy's weights.
    pub fn dtype(&self, id: CopyId) -> Dtype {
        self.dtypes[id.0 as usize]
    }

    /// This rank's part of a copy; none where it is not in the mesh.
    pub fn part(&self, id: CopyId) -> Option<&ModelPart> {
        self.parts[id.0 as usize].as_ref()
    }

    /// Puts loaded weights in their place.
    pub fn put(&mut self, id: CopyId, held: Held) {
        self.held[id.0 as usize] = Some(held);
    }

    /// Takes a copy out of its place.
    pub fn take(&mut self, id: CopyId) -> Result<Held> {
        let held = self.held[id.0 as usize].take();
        held.ok_or_else(|| Fault::new("a copy that is not on this rank"))
    }

    /// The copy that a call reads or changes.
    pub fn id(&self, node: NodeId) -> Result<CopyId> {
        let found = self.program.copy_of.get(&node.0).copied();
        found.ok_or_else(|| Fault::new("a call of a model without weights"))
    }

    /// What this rank has of a copy.
    pub fn get(&self, id: CopyId) -> Result<&Held> {
        let held = self.held[id.0 as usize].as_ref();
        held.ok_or_else(|| Fault::new("a call on a rank without its weights"))
    }

    /// The same, to be changed.
    pub fn get_mut(&mut self, id: CopyId) -> Result<&mut Held> {
        let held = self.held[id.0 as usize].as_mut();
        held.ok_or_else(|| Fault::new("a call on a rank without its weights"))
    }

    /// The weights that a call reads.
    pub fn model(&self, node: NodeId) -> Result<&Model> {
        let held = self.get(self.id(node)?)?;
        Ok(held.interim.as_ref().unwrap_or(&held.model))
    }

    /// Any copy of a model in its own type on this rank that lies in a mesh, before anything is trained.
    pub fn lying(&self, model: ModelId, mesh: &Mesh) -> Option<&Model> {
        let copies = self.program.copies.iter().zip(&self.held);
        let own = copies
            .filter(|(c, _)| c.model == model && (!c.exact || self.adapted.contains_key(&model)));
        let mut alike = own.filter(|(c, _)| c.mesh.shards_like(mesh));
        alike.find_map(|(_, held)| Some(&held.as_ref()?.model))
    }

    /// The copy that a blend moves towards.
    fn toward(&self, node: NodeId) -> Result<CopyId> {
        let found = self.program.toward.get(&node.0).copied();
        found.ok_or_else(|| Fault::new("an average without a model to follow"))
    }

    /// Moves the average of a blend towards what it follows.
    pub fn blend(&mut self, node: NodeId, rate: f64) -> Result<()> {
        let (moved, toward) = (self.id(node)?, self.toward(node)?);
        let average = self.get_mut(moved)?.average.take();
        let mut average =
            average.ok_or_else(|| Fault::new("an average without a model that moves"))?;
        for (at, piece) in self.get(toward)?.exact() {
            average.step_from(at, &self.get(moved)?.model, &piece, rate);
        }
        self.get_mut(moved)?.average = Some(average);
        Ok(())
    }

    /// Whether a copy has the weights of the end of an iteration.
    pub fn is_of(&self, id: CopyId, iteration: usize) -> bool {
        self.ages[id.0 as usize] == iteration
    }

    /// Gives the copy `to` what `from` was at the end of an iteration.
    pub fn reallocate(
        &mut self,
        (from, to): (CopyId, CopyId),
        iteration: usize,
        config: &Config,
        messages: &mut Messages,
    ) -> Result<()> {
        let target = to.0 as usize;
        let taken = self.held[target].as_ref();
        let taken = taken.map(|held| held.numbers(Buffer::Weights));
        let buffer = self.buffer(from, to);
        self.moved += self.carry((from, Target::Copy(to)), buffer, config, taken, messages)?;
        self.ages[target] = iteration;
        if let Some(held) = self.held[target]
            .as_mut()
            .filter(|held| held.model.adapters().is_some())
        {
            held.model.after_step();
            held.interim = None;
        }
        Ok(())
    }

    /// Moves to the host what of a copy leaves the device between calls. Where the processor computes all stays.
    pub fn offload(&mut self, id: CopyId) -> Result<()> {
        self.place(id, Device::Cpu)
    }

    /// Brings it back.
    pub fn reload(&mut self, id: CopyId) -> Result<()> {
        self.place(id, self.device)
    }

    fn place(&mut self, id: CopyId, device: Device) -> Result<()> {
        let whole = self.program.copy(id).mesh.layout.offload == Some(Offload::Host);
        let follows =
            |i: &Instruction| matches!(i, Instruction::Reallocate { to, .. } if *to == id);
        let lists = std::iter::once(&self.program.step).chain(&self.program.evals);
        let follows = lists.flatten().any(follows);
        let held = self.get_mut(id)?;
        let changed = follows || held.optimizer.is_some() || held.average.is_some();
        if let Some(optimizer) = &mut held.optimizer {
            optimizer.place(device);
        }
        if whole {
            held.model.place(device, changed);
            if let Some(average) = &mut held.average {
                average.place(device);
            }
        }
        Ok(())
    }

    /// Gives `base`, this rank's part of the copy `to` if it has one, the weights that `from` was loaded with, without adapters.
    pub fn copy_base(
        &self,
        (from, to): (CopyId, CopyId),
        base: Option<&Model>,
        config: &Config,
        messages: &mut Messages,
    ) -> Result<()> {
        let [source, target] = [from, to].map(|id| &self.program.copy(id).mesh);
        let route = Route::new(config, (source, Buffer::Weights), target, &self.machines)?;
        if self.device != Device::Cpu {
            route.warm_up(Topic::Weights(to), self.device, messages)?;
        }
        let [sent, taken] = [self.get(from).ok().map(|held| &held.model), base]
            .map(|model| Some(model?.flat().shallow_clone()));
        route
            .carry(Topic::Weights(to), (sent, taken), self.device, messages)
            .map(drop)
    }

    /// The weights that a call reads, on the first rank of its mesh; none on other ranks, and where [`Copies::model`] is whole.
    pub fn joined(
        &mut self,
        node: NodeId,
        config: &Config,
        messages: &mut Messages,
    ) -> Result<Option<Model>> {
        let id = self.id(node)?;
        let Mesh { first, layout, .. } = self.program.copy(id).mesh;
        if layout.tp * layout.pp == 1 && layout.zero < 3 {
            return Ok(None);
        }
        let all = (self.program.rank == first)
            .then(|| Model::blank(config, self.dtype(id), &ModelPart::whole()))
            .transpose()?;
        let taken = all.as_ref().map(|all| all.flat().shallow_clone());
        self.carry(
            (id, Target::Host(first)),
            Buffer::Weights,
            config,
            taken,
            messages,
        )?;
        Ok(all)
    }

    /// Moves a copy's weights to where another lies, or to a rank. Gives the bytes that this rank sent.
    fn carry(
        &mut self,
        (from, target): (CopyId, Target),
        buffer: Buffer,
        config: &Config,
        taken: Option<Tensor>,
        messages: &mut Messages,
    ) -> Result<u64> {
        let (held, to) = (self.held[from.0 as usize].as_ref(), target.copy());
        // An engine gets the weights from the host, with adapters merged.
        let sent = held.map(|held| match to {
            None if !held.model.is_plain() => held.model.merged(held.model.dtype(), Device::Cpu),
            _ => held.numbers(buffer),
        });
        let on = to.map_or(Device::Cpu, |_| self.device);
        let route = self.route((from, target, buffer), config)?;
        route.carry(
            Topic::Weights(to.unwrap_or(from)),
            (sent, taken),
            on,
            messages,
        )
    }

    fn route(
        &mut self,
        (from, to, buffer): (CopyId, Target, Buffer),
        config: &Config,
    ) -> Result<&Route> {
        Ok(match self.routes.entry((from, to, buffer)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let source = &self.program.copy(from).mesh;
                let target = match to {
                    Target::Copy(to) => self.program.copy(to).mesh,
                    Target::Host(first) => Mesh {
                        first,
                        ..Mesh::default()
                    },
                };
                let adapted = to
                    .copy()
                    .and(self.adapted.get(&self.program.copy(from).model));
                unknown.insert(match adapted {
                    Some((name, lora)) => {
                        let count = AdapterMap::new(config, &lora.into(), name)?.count;
                        Route::whole(count as u64, source, &target, &self.machines)?
                    }
                    None => Route::new(config, (source, buffer), &target, &self.machines)?,
                })
            }
        })
    }

    /// Sends a number along every way that tensors will take between GPUs. They connect then, which they might not in the
    /// midst of work that waits for others.
    pub fn warm_up(
        &mut self,
        shape: impl Fn(ModelId) -> Config,
        messages: &mut Messages,
    ) -> Result<()> {
        if self.device == Device::Cpu {
            return Ok(());
        }
        for part in self.parts.iter().flatten() {
            part.groups.warm_up(self.device)?;
        }
        let lists = std::iter::once(&self.program.step).chain(&self.program.evals);
        let moves = lists.flatten().filter_map(|instruction| match instruction {
            Instruction::Reallocate { from, to } => Some((*from, *to)),
            _ => None,
        });
        for (from, to) in moves.collect::<Vec<_>>() {
            let (config, on) = (shape(self.program.copy(to).model), self.device);
            let buffer = self.buffer(from, to);
            let route = self.route((from, Target::Copy(to), buffer), &config)?;
            route.warm_up(Topic::Weights(to), on, messages)?;
        }
        Ok(())
    }

    /// What of a copy another one follows: an average follows the exact weights, which an optimizer keeps where
    /// the model's own are narrower.
    fn buffer(&self, from: CopyId, to: CopyId) -> Buffer {
        let narrow = self.dtypes[from.0 as usize] == Dtype::Bf16;
        if self.program.copy(to).exact && narrow {
            Buffer::Master
        } else {
            Buffer::Weights
        }
    }
}

impl Held {
    /// The weights as exactly as they are known, in pieces, each with its place in a plain [`Model::flat`]. All replicas take part.
    fn exact(&self) -> Box<dyn Iterator<Item = (i64, Tensor)> + '_> {
        if !self.model.is_plain() {
            return Box::new(self.model.merged_pieces());
        }
        let master = self.optimizer.as_ref().and_then(|o| o.master());
        let all = master.map_or(self.model.flat().shallow_clone(), |m| self.model.exact(m));
        Box::new(std::iter::once((0, all)))
    }

    /// The buffer in which its weights are as exact as they are known, with its numbers.
    pub fn exact_buffer(&self) -> (Buffer, Tensor) {
        let master = self
            .optimizer
            .as_ref()
            .and_then(AdamW::master)
            .map(|numbers| (Buffer::Master, numbers));
        let average = self
            .average
            .as_ref()
            .and_then(Ema::exact)
            .map(|numbers| (Buffer::Ema, numbers));
        let (buffer, numbers) = master
            .or(average)
            .unwrap_or((Buffer::Weights, self.model.trained()));
        (buffer, numbers.shallow_clone())
    }

    /// The master weights where these are asked for and exist, else the trained numbers: the weights, or the adapters.
    fn numbers(&self, buffer: Buffer) -> Tensor {
        let master = self
            .optimizer
            .as_ref()
            .and_then(AdamW::master)
            .filter(|_| buffer == Buffer::Master);
        master.unwrap_or(self.model.trained()).shallow_clone()
    }
}
