//! Decoder models: shape, weights, forward, training pass, optimizer, saving.
//!
//! One generic decoder described by [`Config`]: RMSNorm or LayerNorm, rotary or learned positions,
//! grouped-query attention within a window or without, gated or plain MLP or a mixture of experts. Each
//! family of checkpoints is an entry of a table of `rlhf-checkpoint`.

mod body;
pub(crate) mod io;
mod lora;
pub(crate) mod ops;
mod optim;
mod parallel;
pub(crate) mod params;
mod passes;

use std::any::Any;
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use rlhf_comm::World;
use rlhf_plan::layout::Mesh;
use tch::{Device, Kind, Tensor};

use crate::fault::{Fault, Result};
use lora::adapted::LocalAdapters;
use ops::linear::{Matrix, Projection};
use parallel::zero::{Storage, ZeroShards};
use params::nf4::FourBits;
use params::offload::OffloadBuffer;
use params::weights::Slot;

pub(crate) use ops::{linear_backward, logits, logits_into, logits_kind, times};
pub use rlhf_checkpoint::{Config, HeadKind, architecture, config, names};

pub use io::fingerprint::fingerprint;
pub use io::load::Checkpoint;
pub use io::rectangle::Rectangle;
pub(crate) use io::save::{LazyTensor, write_tensors};
pub use io::weight_files::WeightFiles;
pub use lora::adapters::{AdapterMap, Adapters, BaseFormat, LoraConfig};
pub(crate) use ops::embed_scale;
pub(crate) use ops::gated_parts;
pub use ops::lm_head::TokenScores;
pub use ops::moe::RouterStats;
pub use optim::adamw::{AdamW, MomentFormat};
pub use optim::ema::Ema;
pub use parallel::ownership::{ADAPTERS, OwnedPart, Replicas};
pub use parallel::process_groups::{ConnectionLost, ProcessGroups, unwind_if_lost};
pub use parallel::shard::{ModelShard, ShardIndex};
pub use parallel::shard_map::{Buffer, ShardMap};
pub use params::extent::{Extent, Replication};
pub use params::init::WeightInit;
pub use params::map::{ParameterMap, parameter_count};
pub use params::weights::{Layer, Weights};
pub use passes::language::LivePass;
pub use passes::pack::{Packed, PrefixSharing};
pub use passes::scalar::{ScalarPass, ScalarValues, ValuedStates};

/// The type that parameters and matrix products are in. Norms, softmax and losses are in f32 at least.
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
    /// The same type in libtorch's words.
    pub fn kind(self) -> Kind {
        match self {
            Dtype::F64 => Kind::Double,
            Dtype::F32 => Kind::Float,
            Dtype::Bf16 => Kind::BFloat16,
        }
    }

    /// The type of moments and exact weights: f32 at least.
    pub fn wide(self) -> Dtype {
        match self {
            Dtype::F64 => Dtype::F64,
            _ => Dtype::F32,
        }
    }

    /// Bytes of one number.
    pub fn bytes(self) -> usize {
        match self {
            Dtype::F64 => 8,
            Dtype::F32 => 4,
            Dtype::Bf16 => 2,
        }
    }
}

/// State that remembers where the weights are in memory. The model only drops it when they move, so it need not know
/// the type.
#[derive(Debug, Default)]
pub struct DecodingCache(Mutex<Option<Box<dyn Any + Send>>>);

impl DecodingCache {
    pub fn replace(&self, new: Option<Box<dyn Any + Send>>) -> Option<Box<dyn Any + Send>> {
        let mut kept = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut kept, new)
    }
}

/// Which part of a model a rank holds, and with whom it works.
#[derive(Clone, Debug)]
pub struct ModelPart {
    /// The part.
    pub shard: ModelShard,
    /// The ranks that hold the others.
    pub groups: ProcessGroups,
    /// Where its numbers are.
    pub device: Device,
    /// How the matrices of its layers are held.
    pub base: BaseFormat,
}

impl ModelPart {
    /// All of it, alone, in the memory of the host.
    pub fn whole() -> ModelPart {
        ModelPart {
            shard: ModelShard::WHOLE,
            groups: ProcessGroups::alone(),
            device: Device::Cpu,
            base: BaseFormat::Full,
        }
    }

    /// This rank's part in a mesh; none for a rank that is not in it. Every rank of the run asks for the same
    /// meshes in the same order.
    pub fn of(
        world: &dyn World,
        mesh: &Mesh,
        device: Device,
    ) -> rlhf_comm::Result<Option<ModelPart>> {
        let groups = ProcessGroups::new(world, mesh)?;
        let seat = mesh.coordinates(world.rank());
        Ok(groups.zip(seat).map(|(groups, seat)| ModelPart {
            shard: ModelShard::at(mesh, seat),
            groups,
            device,
            base: BaseFormat::Full,
        }))
    }
}

/// A decoder with a language head or a scalar one, or a part of it.
#[derive(Debug)]
pub struct Model {
    /// What decoding on a GPU keeps between calls.
    pub decoding: Arc<DecodingCache>,
    /// The shape of what is here.
    pub config: Config,
    /// Views of the parameters; without layers where replicas share them.
    pub weights: Weights<Tensor, Projection>,
    /// Which part of the whole this is.
    pub shard: ModelShard,
    /// The ranks that have the others.
    pub groups: ProcessGroups,
    /// Tokens above which a training pass recomputes its activations, also where its layout keeps them.
    pub recompute_above: usize,
    layout: Arc<ParameterMap>,
    zero_shards: ZeroShards,
    flat: Tensor,
    gradient: Option<Tensor>,
    /// How far the gradients of its layers are.
    progress: params::gradients::Progress,
    adapted: Option<Rc<LocalAdapters>>,
    /// The layers, where they are not in `flat`.
    four_bits: Option<Rc<FourBits>>,
    /// Whether the numbers are those of another model too.
    lent: bool,
    offload_buffer: OffloadBuffer,
    dtype: Dtype,
}

impl Model {
    /// A model of the shape that `dir/config.json` describes, all weights drawn anew.
    pub fn draw(dir: &Path, head: HeadKind, dtype: Dtype, draws: &WeightInit) -> Result<Model> {
        Model::draw_part(dir, head, dtype, draws, &ModelPart::whole())
    }

    /// Draws a part of a model: the numbers that it has in the whole one.
    pub fn draw_part(
        dir: &Path,
        head: HeadKind,
        dtype: Dtype,
        draws: &WeightInit,
        part: &ModelPart,
    ) -> Result<Model> {
        let mut config = Config::load(dir)?;
        config.head = head;
        let model = Model::blank(&config, dtype, part)?;
        params::init::fill(&model, draws);
        Ok(model)
    }

    /// A model of this shape whose numbers mean nothing, but are as large as those of others.
    pub fn noise(config: &Config, dtype: Dtype, device: Device) -> Result<Model> {
        let part = ModelPart {
            device,
            ..ModelPart::whole()
        };
        let model = Model::blank(config, dtype, &part)?;
        params::init::fill_with_noise(&model);
        Ok(model)
    }

    /// A part of a model of this shape whose parameters have no values yet.
    pub fn blank(whole: &Config, dtype: Dtype, part: &ModelPart) -> Result<Model> {
        let parts = rlhf_plan::shape::ModelShape::of(whole)
            .ok()
            .and_then(|shape| shape.mixers);
        if parts.is_some_and(|mixers| !mixers.parts.is_multiple_of(part.shard.tp.count as u64)) {
            return Err(Fault::code(
                "P202",
                format!(
                    "`tp: {}` cannot split the layers of {}",
                    part.shard.tp.count, whole.family.architecture
                ),
            ));
        }
        let layout = ParameterMap::new(whole, &part.shard);
        let (data, zero) = (&part.groups.data, part.groups.layout.zero);
        let shares = ZeroShards::new(&layout, data.place(), data.members().len(), zero);
        let len = match part.base {
            BaseFormat::Full => shares.len(shares.weights()),
            BaseFormat::Nf4 => shares.ends().iter().map(parallel::zero::length).sum(),
        };
        let flat = Tensor::f_empty([len], (dtype.kind(), part.device)).map_err(|_| {
            let bytes = len as u64 * dtype.bytes() as u64;
            Fault::new(format!("no memory for {} MB of weights", bytes >> 20))
        })?;
        let four_bits = (part.base == BaseFormat::Nf4)
            .then(|| Rc::new(FourBits::blank(&layout, (dtype.kind(), part.device))));
        let model = Model {
            decoding: Arc::default(),
            weights: layout.weights.ends(|_| Tensor::new()),
            config: part.shard.of(whole),
            shard: part.shard,
            groups: part.groups.clone(),
            layout: Arc::new(layout),
            zero_shards: shares,
            flat,
            recompute_above: usize::MAX,
            gradient: None,
            progress: Default::default(),
            adapted: None,
            four_bits,
            lent: false,
            offload_buffer: OffloadBuffer::default(),
            dtype,
        };
        Ok(model.viewed())
    }

    /// The same part of a plain model of the same shape over other numbers.
    pub fn over(&self, flat: Tensor, dtype: Dtype) -> Model {
        self.with(self.zero_shards.clone(), flat, dtype).viewed()
    }

    /// The same with another share of its layers, and without views yet.
    fn with(&self, shares: ZeroShards, flat: Tensor, dtype: Dtype) -> Model {
        Model {
            decoding: Arc::default(),
            weights: self.layout.weights.ends(|_| Tensor::new()),
            config: self.config.clone(),
            shard: self.shard,
            groups: self.groups.clone(),
            layout: self.layout.clone(),
            zero_shards: shares,
            flat,
            recompute_above: usize::MAX,
            gradient: None,
            progress: Default::default(),
            adapted: None,
            four_bits: None,
            lent: false,
            offload_buffer: OffloadBuffer::default(),
            dtype,
        }
    }

    fn viewed(mut self) -> Model {
        self.view();
        self
    }

    /// How [`Model::flat`] lies.
    fn storage(&self) -> Storage {
        match self.four_bits {
            Some(_) => Storage::Sharded,
            None => self.zero_shards.weights(),
        }
    }

    /// Makes [`Model::weights`] views of where the numbers are now.
    fn view(&mut self) {
        let end = |slot: &Slot| {
            self.zero_shards
                .end_slot(slot, self.storage())
                .view(&self.flat)
        };
        let mut weights = self.layout.weights.ends(end);
        if !self.is_sharded() {
            weights
                .layers
                .extend((0..self.config.layers).map(|i| self.layer_in(i, &self.flat, 0)));
        }
        if let Some(adapted) = &self.adapted
            && let Some(head) = &adapted.head
        {
            weights.head = head.view(&adapted.working);
        }
        self.weights = weights;
    }

    /// A layer in a buffer that begins with element `start` of the layout, unless it is held in four bits.
    fn layer_in(&self, index: usize, buffer: &Tensor, start: i64) -> Layer<Tensor, Projection> {
        let held = |slot: &Slot| match &self.four_bits {
            Some(layers) => layers.at(slot),
            None => Matrix::Dense(slot.back(start).view(buffer)),
        };
        let projection = |slot: &Slot, _| Projection {
            matrix: held(slot),
            term: self
                .adapted
                .as_ref()
                .and_then(|adapted| adapted.term(slot, &adapted.working)),
        };
        self.layout.weights.layers[index].map(&|slot| held(slot).dense(), &projection)
    }

    /// The parameters as they were loaded, frozen, for a model that nothing trains: the base of an adapted
    /// model is shared, in another case they are copied.
    pub fn anchor(&self, dtype: Dtype) -> Model {
        if self.is_plain() || dtype != self.dtype {
            return self.snapshot_in(dtype);
        }
        let base = self.with(self.zero_shards.clone(), self.flat.shallow_clone(), dtype);
        Model {
            lent: true,
            four_bits: self.four_bits.clone(),
            ..base
        }
        .viewed()
    }

    /// The same among ranks that hold it alike, and share their work in another way.
    pub fn with_groups(self, groups: &ProcessGroups) -> Model {
        Model {
            groups: groups.clone(),
            ..self
        }
    }

    /// A plain copy of the parameters as they are now, in a type of its own.
    pub fn snapshot_in(&self, dtype: Dtype) -> Model {
        self.over(self.merged(dtype, self.device()), dtype)
    }

    /// A deep copy of the parameters as they are now.
    pub fn snapshot(&self) -> Model {
        self.snapshot_in(self.dtype)
    }

    /// All parameters, one after another in the order of [`Model::layout`]; where replicas share layers, those
    /// that are not in one and the own part of each. Adapters and layers in four bits are not among them.
    pub fn flat(&self) -> &Tensor {
        &self.flat
    }

    /// The gradient added up since the last optimizer step, f32 at least, in the order of [`Model::flat`] unless it has
    /// adapters; none before the first backward pass.
    pub fn gradient(&self) -> Option<&Tensor> {
        self.gradient.as_ref()
    }

    /// What an optimizer changes: all parameters, or the numbers of the adapters.
    pub fn trained(&self) -> &Tensor {
        self.adapters().map_or(&self.flat, Adapters::flat)
    }

    /// Follows a change of [`Model::trained`], and begins a new gradient.
    pub fn after_step(&mut self) {
        match &self.adapted {
            Some(adapted) => adapted.refresh(),
            None => self.all_gather_weights(),
        }
        if let Some(gradient) = &mut self.gradient {
            let _ = gradient.zero_();
        }
    }

    /// Drops the gradient that passes have added up, without an update. All ranks of the mesh take part.
    pub fn discard_gradient(&mut self) {
        drop(self.settled_gradient());
        self.after_step();
    }

    /// Moves all numbers to a device; `changed` says whether they may be others than when they last came from the host.
    ///
    /// A gradient goes, as it is zero between calls. A model with adapters and the frozen one that shares its base stay
    /// where they are: moved, each would have a base of its own.
    pub fn place(&mut self, device: Device, changed: bool) {
        if self.device() == device || self.lent || !self.is_plain() {
            return;
        }
        self.gradient = None;
        self.decoding.replace(None);
        self.offload_buffer.place(&mut self.flat, device, changed);
        self.view();
    }

    /// Where each parameter lies.
    pub fn layout(&self) -> &ParameterMap {
        &self.layout
    }

    /// Where the parameters are. Tokens enter a pass from the memory of the host, and numbers leave it to there.
    pub fn device(&self) -> Device {
        self.flat.device()
    }

    /// The type of the parameters.
    pub fn dtype(&self) -> Dtype {
        self.dtype
    }
}
