//! A rank's shard of a decoder: its flat parameter buffer, and everything that computes with it or stores it.
//!
//! `rlhf_checkpoint::layers` describes the layers, [`executors`] run that description, and [`ops`] are their operators.
//! [`generate`] samples from a model. Of a program, the crate knows only the settings in `declared.rs`.

pub mod batch;
pub mod counts;
mod declared;
pub mod executors;
pub mod fault;
pub mod generate;
pub mod io;
mod lora;
pub mod ops;
mod optim;
mod parallel;
pub mod params;
mod passes;
mod routing_replay;
pub mod sizes;
mod vision;

use std::any::Any;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use rlhf_checkpoint::bitsandbytes::DenseMatrices;
use rlhf_comm::World;
use rlhf_plan::layout::Mesh;
use tch::{Device, Kind, Tensor};

use fault::{Code, Fault, FaultKind, Result};
use io::host_table::HostTable;
use lora::adapted::LocalAdapters;
use ops::linear::{Matrix, Weight};
use parallel::pipeline::HeldGradient;
use parallel::zero::{Storage, ZeroShards};
use params::compact::CompactLayers;
use params::offload::OffloadBuffer;
use params::weights::Slot;

pub use ops::{linear_backward, logits, times, wide};
pub use rlhf_checkpoint::{Config, HeadKind, architecture, config, names};

pub use io::fingerprint::fingerprint;
pub use io::load::{Checkpoint, Leftovers};
pub use io::rectangle::Rectangle;
pub use io::save::{LazyTensor, write_tensors};
pub use io::weight_files::WeightFiles;
pub use lora::adapters::{AdapterMap, Adapters, BaseFormat, LoraConfig};
pub use lora::base::AdapterBase;
pub use ops::lm_head::TokenScores;
pub use ops::router::RouterStats;
pub use optim::adamw::{AdamW, MomentFormat};
pub use optim::ema::{Ema, EmaTarget};
pub use parallel::ownership::{ADAPTERS, OwnedPart, Replicas, WeightForm};
pub use parallel::process_groups::{ProcessGroups, unwind_if_lost};
pub use parallel::shard_map::{Buffer, ShardMap};
pub use parallel::vote;
pub use params::init::WeightInit;
pub use params::map::{ParameterMap, parameter_count};
pub use params::rounding::Rounding;
pub use params::weights::Weights;
pub use passes::language::{LivePass, Softmax};
pub use passes::pack::{Packed, PrefixSharing};
pub use passes::scalar::{ScalarPass, ScalarValues, ValuedStates};
pub use rlhf_checkpoint::shard::ModelShard;
pub use routing_replay::{NO_RECORD, RoutingDetail, RoutingRecords};
pub use vision::{TowerAttention, TowerSource, VisionTower};

/// The dtype of parameters and GEMMs. Norms, softmax and losses are in f32 at least.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dtype {
    /// 64-bit floating point, in which plans can be compared: nothing but the order of sums differs.
    F64,
    /// 32-bit floating point.
    F32,
    /// bfloat16.
    Bf16,
}

impl Dtype {
    /// The dtype in libtorch.
    pub fn kind(self) -> Kind {
        match self {
            Dtype::F64 => Kind::Double,
            Dtype::F32 => Kind::Float,
            Dtype::Bf16 => Kind::BFloat16,
        }
    }

    /// The dtype of optimizer moments and master weights: f32 at least.
    pub fn wide(self) -> Dtype {
        match self {
            Dtype::F64 => Dtype::F64,
            _ => Dtype::F32,
        }
    }

    /// Bytes of one element.
    pub fn bytes(self) -> usize {
        match self {
            Dtype::F64 => 8,
            Dtype::F32 => 4,
            Dtype::Bf16 => 2,
        }
    }
}

/// CUDA graphs, which hold the weights' addresses. The model only drops them when the weights move, so it need not know
/// their type.
#[derive(Debug, Default)]
pub struct DecodingCache(Mutex<Option<Box<dyn Any + Send>>>);

impl DecodingCache {
    pub fn replace(&self, new: Option<Box<dyn Any + Send>>) -> Option<Box<dyn Any + Send>> {
        let mut current = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut current, new)
    }
}

/// A rank's shard of a model, with its process groups and its device.
#[derive(Clone, Debug)]
pub struct ModelPart {
    pub shard: ModelShard,
    pub groups: ProcessGroups,
    pub device: Device,
    /// Storage of the layers' matrices.
    pub base: BaseFormat,
    /// The exceptions to `base`. Loading a checkpoint sets them.
    pub dense_matrices: Arc<DenseMatrices>,
    pub rounding: Rounding,
    /// Whether the residual stream is in f32 at least. Its gradient stays in the model's dtype.
    pub f32_residual: bool,
    /// A vision tower to share with other models. Without one, loading a checkpoint creates it.
    pub tower: Option<Arc<VisionTower>>,
}

impl ModelPart {
    /// The whole model on one rank, on the CPU.
    pub fn whole() -> ModelPart {
        ModelPart {
            shard: ModelShard::WHOLE,
            groups: ProcessGroups::alone(),
            device: Device::Cpu,
            base: BaseFormat::Full,
            dense_matrices: Arc::default(),
            rounding: Rounding::default(),
            f32_residual: false,
            tower: None,
        }
    }

    /// This rank's shard in a mesh; none for a rank outside it. Every rank of the run asks for the same
    /// meshes in the same order.
    pub fn of(world: &dyn World, mesh: &Mesh, device: Device) -> rlhf_comm::Result<Option<ModelPart>> {
        let groups = ProcessGroups::new(world, mesh)?;
        let coordinates = mesh.coordinates(world.rank());
        Ok(groups.zip(coordinates).map(|(groups, coordinates)| ModelPart {
            shard: mesh.shard(coordinates),
            groups,
            device,
            base: BaseFormat::Full,
            dense_matrices: Arc::default(),
            rounding: Rounding::default(),
            f32_residual: false,
            tower: None,
        }))
    }
}

/// A decoder with an LM head or a scalar head, or a shard of it.
#[derive(Debug)]
pub struct Model {
    /// CUDA graphs that decoding keeps between calls.
    pub decoding: Arc<DecodingCache>,
    /// The configuration of the whole model.
    pub config: Config,
    /// Views of the parameters; without the layers under ZeRO-3.
    pub weights: Weights<Tensor, Weight>,
    pub shard: ModelShard,
    pub groups: ProcessGroups,
    /// Tokens above which a training pass recomputes its activations, also where its layout keeps them.
    pub recompute_above: usize,
    held_gradient: HeldGradient,
    layout: Arc<ParameterMap>,
    zero_shards: ZeroShards,
    flat: Tensor,
    gradient: Option<Tensor>,
    reduction: params::gradients::Reduction,
    adapted: Option<Rc<LocalAdapters>>,
    /// The layers in NF4 or bf16, which are then not in `flat`.
    compact_layers: Option<Rc<CompactLayers>>,
    /// The initial scalar head, if `flat` is the base of a model with another head.
    own_head: Option<Rc<Tensor>>,
    /// Whether `flat` is shared with another model.
    is_borrowed: bool,
    offload_buffer: OffloadBuffer,
    dtype: Dtype,
    rounding: Rounding,
    f32_residual: bool,
    tower: Option<Arc<VisionTower>>,
    host_tables: Arc<[HostTable]>,
}

impl Model {
    /// A model of the shape that `dir/config.json` describes, with randomly initialised weights.
    pub fn draw(dir: &Path, head: HeadKind, dtype: Dtype, draws: &WeightInit) -> Result<Model> {
        Model::draw_part(dir, head, dtype, draws, &ModelPart::whole())
    }

    /// Initialises a shard with the values that it has in the whole model.
    pub fn draw_part(dir: &Path, head: HeadKind, dtype: Dtype, draws: &WeightInit, part: &ModelPart) -> Result<Model> {
        let mut config = Config::load(dir)?;
        config.head = head;
        let model = Model::blank(&config, dtype, part)?;
        params::init::fill(&model, draws);
        Ok(model)
    }

    /// A model filled with noise of realistic magnitude, for profiling.
    pub fn noise(config: &Config, dtype: Dtype, device: Device) -> Result<Model> {
        let part = ModelPart { device, ..ModelPart::whole() };
        let model = Model::blank(config, dtype, &part)?;
        params::init::fill_with_noise(&model);
        Ok(model)
    }

    /// A shard whose parameters are uninitialised.
    pub fn blank(whole: &Config, dtype: Dtype, part: &ModelPart) -> Result<Model> {
        let shape = rlhf_plan::shape::ModelShape::of(whole).ok();
        if part.shard.pp.count > 1 && shape.is_some_and(|shape| !shape.allows_pipeline()) {
            let message =
                format!("`pp: {}` cannot divide the layers of {}", part.shard.pp.count, whole.family.architecture);
            return Err(Fault::code(Code::UnevenStages, message));
        }
        let mixers = shape.and_then(|shape| shape.mixers);
        if mixers.is_some_and(|mixers| !mixers.parts.is_multiple_of(part.shard.tp.count as u64)) {
            return Err(Fault::code(
                Code::HeadsNotDivisible,
                format!("`tp: {}` cannot shard the layers of {}", part.shard.tp.count, whole.family.architecture),
            ));
        }

        let layout = ParameterMap::new(whole, &part.shard);
        let data = &part.groups.data;
        let zero = part.groups.layout.zero;
        let zero_shards = ZeroShards::new(&layout, data.group_rank(), data.members().len(), zero);

        let len = match part.base {
            BaseFormat::Full => zero_shards.len(zero_shards.weights()),
            // Compact layers have their own storage, so the buffer holds only the parameters before and after them.
            BaseFormat::Nf4 | BaseFormat::Bf16 => zero_shards.ends().iter().map(parallel::zero::length).sum(),
        };
        let flat = uninitialised_weights(len, dtype, part.device)?;
        let compact_layers = CompactLayers::blank(&layout, part, dtype.kind()).map(Rc::new);

        let model = Model {
            decoding: Arc::default(),
            weights: layout.weights.ends(|_| Tensor::new()),
            config: whole.clone(),
            shard: part.shard,
            rounding: part.rounding,
            f32_residual: part.f32_residual,
            tower: part.tower.clone(),
            host_tables: HostTable::open_all(whole)?.into(),
            groups: part.groups.clone(),
            layout: Arc::new(layout),
            zero_shards,
            flat,
            recompute_above: usize::MAX,
            held_gradient: HeldGradient::default(),
            gradient: None,
            reduction: Default::default(),
            adapted: None,
            compact_layers,
            own_head: None,
            is_borrowed: false,
            offload_buffer: OffloadBuffer::default(),
            dtype,
        };
        Ok(model.with_views())
    }

    /// This shard, without adapters or compact layers, over another flat buffer.
    pub fn over(&self, flat: Tensor, dtype: Dtype) -> Model {
        self.with(self.zero_shards.clone(), flat, dtype).with_views()
    }

    /// This shard with other ZeRO shards and another buffer, and without views yet.
    fn with(&self, zero_shards: ZeroShards, flat: Tensor, dtype: Dtype) -> Model {
        Model {
            decoding: Arc::default(),
            weights: self.layout.weights.ends(|_| Tensor::new()),
            config: self.config.clone(),
            shard: self.shard,
            rounding: self.rounding,
            f32_residual: self.f32_residual,
            tower: self.tower.clone(),
            host_tables: self.host_tables.clone(),
            groups: self.groups.clone(),
            layout: self.layout.clone(),
            zero_shards,
            flat,
            recompute_above: usize::MAX,
            held_gradient: HeldGradient::default(),
            gradient: None,
            reduction: Default::default(),
            adapted: None,
            compact_layers: None,
            own_head: None,
            is_borrowed: false,
            offload_buffer: OffloadBuffer::default(),
            dtype,
        }
    }

    fn with_views(mut self) -> Model {
        self.view();
        self
    }

    fn is_nf4(&self) -> bool {
        self.compact_layers.as_ref().is_some_and(|layers| layers.is_nf4())
    }

    /// The layout of [`Model::flat`].
    fn storage(&self) -> Storage {
        match self.compact_layers {
            // As under ZeRO-3, the parameters outside the layers are adjacent at the start of the buffer.
            Some(_) => Storage::Sharded,
            None => self.zero_shards.weights(),
        }
    }

    /// Points [`Model::weights`] at the current buffers.
    fn view(&mut self) {
        let mut weights = self.layout.weights.ends(|slot| self.end_view(slot));
        if !self.is_sharded() {
            let layer = |i| self.layer_in(i, |slot| slot.view(&self.flat));
            weights.layers.extend((0..self.layout.layers.len()).map(layer));
        }

        if let Some(adapted) = &self.adapted
            && let Some(head) = &adapted.head
        {
            weights.head = head.view(&adapted.working);
        }
        self.weights = weights;
    }

    /// A layer's parameters. `view` maps a slot to its tensor; compact layers have their own storage and ignore it.
    fn layer_in(&self, index: usize, view: impl Fn(&Slot) -> Tensor) -> Vec<Weight> {
        let weight = |slot: &Slot| Weight {
            matrix: match &self.compact_layers {
                Some(layers) => layers.at(slot),
                None => Matrix::Dense(view(slot)),
            },
            term: self.adapted.as_ref().and_then(|adapted| adapted.term(slot, &adapted.working)),
        };
        self.layout.weights.layers[index].iter().map(weight).collect()
    }

    /// A frozen reference model with the parameters as they were loaded. If this model has adapters or compact layers and
    /// the same dtype, the reference shares its frozen base. Otherwise the reference is a copy.
    pub fn anchor(&self, dtype: Dtype) -> Model {
        if self.is_plain() || dtype != self.dtype {
            return self.snapshot_in(dtype);
        }
        let base = self.with(self.zero_shards.clone(), self.flat.shallow_clone(), dtype);
        Model {
            is_borrowed: true,
            compact_layers: self.compact_layers.clone(),
            own_head: self.own_head.clone(),
            ..base
        }
        .with_views()
    }

    /// This shard with other process groups, which shard it in the same way.
    pub fn with_groups(self, groups: &ProcessGroups) -> Model {
        Model { groups: groups.clone(), ..self }
    }

    /// A view of this shard for passes without a gradient, with other process groups that shard it in the same way.
    pub fn view_in(&self, groups: &ProcessGroups) -> Model {
        Model {
            groups: groups.clone(),
            adapted: self.adapted.clone(),
            compact_layers: self.compact_layers.clone(),
            own_head: self.own_head.clone(),
            is_borrowed: true,
            ..self.with(self.zero_shards.clone(), self.flat.shallow_clone(), self.dtype)
        }
        .with_views()
    }

    /// A plain copy of the parameters as they are now, in another dtype.
    pub fn snapshot_in(&self, dtype: Dtype) -> Model {
        self.over(self.merged(dtype, self.device()), dtype)
    }

    /// A deep copy of the parameters as they are now.
    pub fn snapshot(&self) -> Model {
        self.snapshot_in(self.dtype)
    }

    /// The flat buffer of parameters, in the order of [`Model::layout`]. Under ZeRO-3 it holds those outside the layers, then
    /// the local shard of each layer. Adapters and compact layers are not in it.
    pub fn flat(&self) -> &Tensor {
        &self.flat
    }

    /// The gradient accumulated since the last optimizer step, f32 at least, in the order of [`Model::flat`] unless it has
    /// adapters; none before the first backward pass.
    pub fn gradient(&self) -> Option<&Tensor> {
        self.gradient.as_ref()
    }

    /// The trainable parameters: the flat buffer, or the adapters.
    pub fn trained(&self) -> &Tensor {
        self.adapters().map_or(&self.flat, Adapters::flat)
    }

    /// Propagates an update of [`Model::trained`] to the working copies and the replicas, and zeroes the gradient.
    pub fn after_step(&mut self) {
        match &self.adapted {
            Some(adapted) => adapted.refresh(),
            None => self.all_gather_weights(),
        }
        if let Some(gradient) = &mut self.gradient {
            let _ = gradient.zero_();
        }
    }

    /// Drops the gradient that passes have accumulated, without an update. All ranks of the mesh take part.
    pub fn discard_gradient(&mut self) {
        drop(self.settled_gradient());
        self.after_step();
    }

    /// Moves the weights to a device. `changed` says whether they may differ from their last offloaded copy.
    ///
    /// The gradient is freed, as it is zero between calls. A model with adapters and the frozen one that shares its base stay
    /// where they are, since moving would give each its own copy of the base.
    pub fn place(&mut self, device: Device, changed: bool) {
        if self.device() == device || self.is_borrowed || !self.is_plain() {
            return;
        }
        self.gradient = None;
        self.decoding.replace(None);
        self.offload_buffer.place(&mut self.flat, device, changed);
        self.view();
    }

    /// Frees the weights of a plain model. No pass may run until [`Model::allocate_weights`] has been called, and they are filled.
    ///
    /// The CUDA graphs are kept. They are used again only if the new buffer has the old one's address.
    pub fn release_weights(&mut self) {
        self.flat = Tensor::empty([0], (self.dtype.kind(), self.device()));
        self.weights = self.layout.weights.ends(|_| Tensor::new());
    }

    /// Gives a model whose weights were released an uninitialised buffer.
    pub fn allocate_weights(&mut self) -> Result<()> {
        let len = self.zero_shards.len(self.zero_shards.weights());
        self.flat = uninitialised_weights(len, self.dtype, self.device())?;
        self.view();
        Ok(())
    }

    /// Whether replicas divide its experts, so that their passes exchange tokens.
    pub fn exchanges_tokens(&self) -> bool {
        self.shard.expert_replica.count > 1 && self.config.routing.is_some()
    }

    /// Whether every training pass has collectives among replicas, as under ZeRO-2, ZeRO-3 and expert parallelism.
    pub fn trains_in_lockstep(&self) -> bool {
        let layout = &self.groups.layout;
        (layout.dp > 1 && layout.zero >= 2) || self.exchanges_tokens()
    }

    /// The slots of the parameters.
    pub fn layout(&self) -> &ParameterMap {
        &self.layout
    }

    /// The parameters' device. A pass takes its tokens from the host and returns its results there.
    pub fn device(&self) -> Device {
        self.flat.device()
    }

    /// The dtype of the residual stream in passes on tensors. CPU decoding always has f32.
    fn residual_kind(&self) -> Kind {
        if self.f32_residual { self.dtype.wide().kind() } else { self.dtype.kind() }
    }

    /// The dtype of the parameters.
    pub fn dtype(&self) -> Dtype {
        self.dtype
    }
}

fn uninitialised_weights(len: i64, dtype: Dtype, device: Device) -> Result<Tensor> {
    let flat = Tensor::f_empty([len], (dtype.kind(), device)).map_err(|_| {
        let bytes = len as u64 * dtype.bytes() as u64;
        let message = format!("out of memory for {} MB of weights", bytes.div_ceil(1_000_000));
        Fault { kind: FaultKind::OutOfMemory { detail: message.clone() }, ..Fault::new(message) }
    })?;
    rlhf_kernels::storage::prefer_huge_pages(&flat);
    Ok(flat)
}
