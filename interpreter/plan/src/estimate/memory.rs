//! Memory estimates per device, before anything is loaded.
//!
//! *Static* memory is the weights, gradients, master weights and Adam moments of every weight copy on a device. On top
//! of it come the activations of the largest call. The estimates are meant to be slightly high.
//!
//! In this file, the *tables* are the embedding and the LM head, and `width` is the bytes of one activation element.

use std::collections::BTreeSet;

use rlhf_graph::{Base, Dtype, ModelId, ModelKind, Moments, NodeId, NodeKind};

use crate::coupling::Coupling;
use crate::estimate::adapters::{RankAdapters, token_selectors};
use crate::estimate::cluster::DeviceSpec;
use crate::estimate::work::{Batch, Head, Work, Workload};
use crate::kv_cache::{CPU_VALUE_PANEL, CacheWidth};
use crate::layout::Layout;
use crate::micro_batch::Budget;
use crate::shape::ModelShape;
use crate::weight_sync::changes_tables;

/// Bytes by purpose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// Parameters of all models.
    pub weights: u64,
    /// Gradients of trained models.
    pub gradients: u64,
    /// Master weights and moments of trained models.
    pub optimizer: u64,
    /// The largest call's activations, KV cache and logits, and the process's own memory.
    pub activations: u64,
    /// The part of the weights, gradients and optimizer state that LoRA adapters take.
    pub adapters: u64,
}

impl Memory {
    /// Total bytes.
    pub fn total(&self) -> u64 {
        [self.gradients, self.optimizer, self.activations].into_iter().fold(self.weights, u64::saturating_add)
    }
}

/// Logits per chunk of the LM head, rows times vocabulary; one row at least.
pub const HEAD_LOGITS: u64 = 1 << 24;
/// Logits per model and chunk of a loss over the vocabulary on a GPU: 1,766 tokens of Qwen3.
pub const LOSS_LOGITS: u64 = 1 << 28;
/// Logits that training saves for the backward pass, unless it recomputes.
pub const KEPT_LOGITS: u64 = 1 << 27;
/// Tokens of one packed training pass that plans assume, unless one response with its prompt has more.
pub const MICRO_TOKENS: usize = 2048;
/// Tokens of one packed scoring pass that plans assume. A run takes more where memory allows.
pub const SCORING_TOKENS: u64 = 4096;
/// Tokens of a training pass and of a scoring pass with the runtime's sizes for tests.
pub const SMALL_TRAINING_TOKENS: usize = 24;
/// See [`SMALL_TRAINING_TOKENS`].
pub const SMALL_SCORING_TOKENS: usize = 16;
/// Tokens of prompts in one prefill pass on a CPU.
pub const CPU_PREFILL_TOKENS: usize = 512;
/// Tokens of prompts in one prefill pass on a GPU, unless one prompt has more.
pub const GPU_PREFILL_TOKENS: usize = 8192;
/// Responses decoded at once at most, unless the call sets `decode`.
pub const DECODING_ROWS: u64 = 256;
/// The most candidates in the replies of a served model that a rank awaits at once.
pub const CANDIDATES_IN_FLIGHT: usize = 1 << 20;

/// Bytes of an f32: the dtype of gradients, moments and logits, whatever the parameters have.
pub(super) const F32: u64 = 4;

/// Bytes on a GPU of the buckets in which an offloaded optimizer is updated: three of 2²⁴ parameters, with two moments each.
pub(super) const OPTIMIZER_BUCKETS: u64 = 3 * (1 << 24) * 3 * F32;

/// Bytes of an NF4 block: 64 weights and their scale.
const NF4_BLOCK: u64 = 36;

/// Parameters of a model of this kind on a decoder of this shape. A scalar head is one row; biases are
/// left out.
pub fn parameters(kind: &ModelKind, shape: &ModelShape) -> u64 {
    let head = if shape.tied { 0 } else { shape.vocab.saturating_mul(shape.hidden) };
    match kind {
        ModelKind::Scalar { .. } => (shape.parameters().saturating_sub(head)).saturating_add(shape.hidden),
        ModelKind::Causal { .. } | ModelKind::Frozen(_) => shape.parameters(),
    }
}

/// Static memory of one weight copy on a device, in a layout.
pub(crate) fn static_memory(workload: &Workload, id: ModelId, layout: &Layout, role: Role) -> Memory {
    let graph = workload.graph;
    let shape = &workload.shapes[id.0 as usize];
    let declared = graph.model(id);
    let dtype = workload.dtype(id);
    let layout = &workload.layout(id, layout);
    let count = device_parameters(parameters(graph.head(id), shape), shape, layout);
    let trained = match (role, &declared.optim) {
        (Role::Ema, _) => Trained::Ema,
        (Role::Trained | Role::TrainedOnBorrowed, Some(optim)) => Trained::By(optim.moments),
        _ => Trained::Not,
    };
    let table_count = tables(shape).div_ceil(layout.tp as u64).min(count);

    if let Some(lora) = graph.lora(id).filter(|_| has_frozen_base(workload, id)) {
        let layers = match lora.base {
            Base::Nf4 => nf4_bytes(count - table_count, dtype, shape, layout),
            Base::Full => resident(count - table_count, dtype, Trained::Not).weights,
        };
        let layers = if layout.zero == 3 { zero_shard(layers, count - table_count, shape, layout) } else { layers };
        let base = resident(table_count, dtype, Trained::Not).weights.saturating_add(layers);

        let held = RankAdapters::new(shape, lora, layout);
        let adapter_memory = match declared.kind {
            ModelKind::Frozen(of) if workload.shapes[of.0 as usize].passes.starts_from_adapter => {
                resident(held.working, dtype, trained)
            }
            ModelKind::Frozen(_) => Memory::default(),
            _ => lora_memory(&held, dtype, trained),
        };
        let counted_base = if matches!(role, Role::Borrows | Role::TrainedOnBorrowed) { 0 } else { base };
        let selectors = resident(token_selectors(shape, lora).div_ceil(layout.tp as u64), dtype, trained);
        return Memory {
            weights: adapter_memory.weights.saturating_add(counted_base).saturating_add(selectors.weights),
            gradients: adapter_memory.gradients.saturating_add(selectors.gradients),
            adapters: adapter_memory.total(),
            ..adapter_memory
        };
    }

    let unsharded = resident(count, dtype, trained);
    // ZeRO shards the layers; of the embedding and the LM head it shards only the optimizer state.
    let of_tables = resident(table_count, dtype, trained);
    let sharded = |bytes: u64, of_tables: u64, from_stage: u8| {
        if layout.zero >= from_stage {
            of_tables + zero_shard(bytes - of_tables, count - table_count, shape, layout)
        } else {
            bytes
        }
    };
    let optimizer = match layout.zero {
        0 => unsharded.optimizer,
        _ => zero_shard(unsharded.optimizer, count, shape, layout),
    };
    Memory {
        weights: sharded(unsharded.weights, of_tables.weights, 3),
        gradients: sharded(unsharded.gradients, of_tables.gradients, 2),
        optimizer,
        ..Memory::default()
    }
}

/// Bytes of the `parameters` in a device's layers under `bits: 4`.
fn nf4_bytes(parameters: u64, dtype: Dtype, shape: &ModelShape, layout: &Layout) -> u64 {
    let on_device = |count: u64| stage(count, shape, layout) / layout.tp as u64;
    let dense_experts = on_device(shape.passes.dense_expert_parameters) / layout.expert_replicas() as u64;
    let dense = parameters.min(on_device(shape.passes.dense_parameters) + dense_experts);
    (parameters - dense).div_ceil(64).saturating_mul(NF4_BLOCK).saturating_add(dense * element_size(dtype))
}

/// A replica's ZeRO shard of the `bytes` of a rank's `parameters`. Experts are sharded over fewer replicas than the rest.
fn zero_shard(bytes: u64, parameters: u64, shape: &ModelShape, layout: &Layout) -> u64 {
    let experts = match layout.expert_replicas() {
        1 => 0,
        _ => (bytes as f64 * stage_experts(shape, layout) as f64 / parameters.max(1) as f64) as u64,
    };
    bytes.saturating_sub(experts).div_ceil(layout.dp as u64) + experts.div_ceil(layout.expert_dp() as u64)
}

/// Whether a model's weights are a frozen LoRA base, its own or its origin's. Such a base is never offloaded.
pub(crate) fn has_frozen_base(workload: &Workload, id: ModelId) -> bool {
    let graph = workload.graph;
    match graph.model(id).kind {
        ModelKind::Frozen(origin) => {
            !graph.changes(id) && workload.dtype(id) == workload.dtype(origin) && has_frozen_base(workload, origin)
        }
        _ => graph.model(id).lora.is_some(),
    }
}

/// Memory of a rank's LoRA parameters in f32, and of their working copy.
fn lora_memory(held: &RankAdapters, dtype: Dtype, trained: Trained) -> Memory {
    let master = resident(held.parameters(), Dtype::F32, trained);
    let working = resident(held.working, dtype, trained);
    Memory {
        weights: master.weights.saturating_add(working.weights),
        gradients: master.gradients.saturating_add(working.gradients),
        ..master
    }
}

/// The use of a weight copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Calls read it.
    Read,
    /// Calls read it, and its frozen base is that of another copy.
    Borrows,
    /// An optimizer updates it.
    Trained,
    /// An optimizer updates its adapters, and its frozen base is that of another model.
    TrainedOnBorrowed,
    /// It is an EMA of another model.
    Ema,
}

/// Parameters on the fullest device: those of its pipeline stage, divided by `tp`. The first and the last stage also hold the
/// embedding or the LM head.
fn device_parameters(parameters: u64, shape: &ModelShape, layout: &Layout) -> u64 {
    let tp = layout.tp as u64;
    let pp = layout.pp as u64;
    let copies = product(&[shape.extras().replicated_parameters, tp - 1]);
    let others = parameters.saturating_sub(shape.passes.routed_parameters).saturating_add(copies);
    let others = if pp == 1 {
        others
    } else {
        let table = shape.vocab.saturating_mul(shape.hidden);
        stage(others.saturating_sub(tables(shape)), shape, layout).saturating_add(table)
    };
    others.div_ceil(tp) + stage_experts(shape, layout)
}

/// Parameters of routed experts on the fullest device.
fn stage_experts(shape: &ModelShape, layout: &Layout) -> u64 {
    let shards = layout.tp * layout.expert_replicas();
    stage(shape.passes.routed_parameters, shape, layout).div_ceil(shards as u64)
}

/// The largest pipeline stage's part of `parameters`, a total over all layers.
fn stage(parameters: u64, shape: &ModelShape, layout: &Layout) -> u64 {
    match layout.pp as u64 {
        1 => parameters,
        pp => parameters / shape.layers.max(1) * shape.layers.div_ceil(pp),
    }
}

/// Parameters of the embedding and of an untied LM head.
pub(super) fn tables(shape: &ModelShape) -> u64 {
    let table = shape.vocab.saturating_mul(shape.hidden);
    table.saturating_mul(if shape.tied { 1 } else { 2 })
}

/// Elements of a token's queries, and of its keys.
pub(super) fn projections(shape: &ModelShape) -> [u64; 2] {
    [shape.heads, shape.kv_heads].map(|heads| heads.saturating_mul(shape.head_dim))
}

/// Bytes that the passes of a call need beside the weights, in a layout. An activation has `width` bytes.
pub(crate) fn activation_bytes(workload: &Workload, model: ModelId, work: Work, layout: &Layout, width: u64) -> u64 {
    let shape = &workload.shapes[model.0 as usize];
    let limits = &workload.limits;
    let (batch, head, kind) = match work {
        Work::Reward(_) | Work::Generate(_) => return 0,
        Work::Score(batch, head) => (batch, head, PassKind::Scoring),
        Work::Train(batch, head, _) => (batch, head, PassKind::Training),
    };

    let layout = &workload.layout(model, layout);
    let budget = match kind {
        PassKind::Scoring => limits.of_scoring(batch.prompt.ceil() as usize, layout),
        PassKind::Training => limits.of_training(shape, layout, limits.training as usize, Coupling::Response),
    };
    let tokens = largest_pass(&batch, layout, budget).div_ceil(layout.cp as u64);
    pass_bytes(shape, tokens, head, kind, layout, width)
        .max(tower_pass(shape, width))
        .saturating_add(in_flight_bytes(workload, model, kind, layout))
}

/// Bytes that a GPU holds during a call for reductions over the whole vocabulary, such as an exact KL.
///
/// A distribution is stored as final hidden states, and expanded to logits one chunk at a time. A forward call holds
/// only its replica's hidden states. A `train` call holds its states, their gradient and a chunk of logits, and also
/// the states and a chunk of every forward call that outputs a distribution.
pub(crate) fn distribution_bytes(workload: &Workload, call: NodeId, layout: &Layout) -> u64 {
    let graph = workload.graph;

    // Bytes of a call's states, and the logits of its chunk.
    let sizes = |id: NodeId| {
        let model = workload.model(id);
        let work = workload.longest(id);
        let (Some(model), Some(Work::Score(batch, _) | Work::Train(batch, ..))) = (model, work) else {
            return [0; 2];
        };
        let shape = &workload.shapes[model.0 as usize];
        let replica_batch = batch.largest_share(layout.dp);
        let tokens = (replica_batch.responses() * replica_batch.response) as u64;
        let states = product(&[tokens, shape.hidden, element_size(workload.dtype(model))]);
        [states, product(&[tokens, shape.vocab]).min(LOSS_LOGITS)]
    };
    let is_scored = |id: &NodeId| matches!(&graph.dag.node(*id).kind, NodeKind::Forward(forward) if forward.distribution().is_some());

    match &graph.dag.node(call).kind {
        NodeKind::Train(train) if train.reads_vocabulary() => {
            let [states, logits] = sizes(call);
            let width = element_size(workload.dtype(train.model));
            // A sharded head is gathered for these reductions, and an adapted one merged. Both get a dense gradient.
            let shape = &workload.shapes[train.model.0 as usize];
            let is_merged = graph.lora(train.model).is_some_and(changes_tables);
            let is_sharded = layout.tp > 1 || layout.pp > 1;
            let head = if is_merged || is_sharded { product(&[shape.vocab, shape.hidden, F32 + width]) } else { 0 };
            let of_training = [states, states, logits * (F32 + width), head];
            let scored = graph.dag.order().filter(is_scored).map(sizes);
            let scored = scored.flat_map(|[states, logits]| [states, logits * F32]);
            scored.chain(of_training).fold(0, u64::saturating_add)
        }
        _ if is_scored(&call) => sizes(call)[0],
        _ => 0,
    }
}

/// Tokens of the largest micro-batch. The budget counts as completely filled, since real responses may be shorter than
/// those of `batch` and then pack more tightly.
fn largest_pass(batch: &Batch, layout: &Layout, budget: Budget) -> u64 {
    let replica_batch = batch.largest_share(layout.batch_shards());
    let groups = |prompts: f64| Batch { prompts, ..*batch }.tokens();
    let filled = groups(replica_batch.prompts).min(budget.tokens as f64);
    (match budget.prompts {
        Some(prompts) => groups(replica_batch.prompts.min(prompts as f64)),
        None if budget.whole_groups => filled.max(groups(1.0)),
        None => filled.max(batch.prompt + batch.response),
    }) as u64
}

/// Bytes of an element.
pub fn element_size(dtype: Dtype) -> u64 {
    match dtype {
        Dtype::F32 => F32,
        Dtype::Bf16 => 2,
    }
}

/// Bytes of the buffers for the layers that replicas exchange during a pass.
///
/// Under ZeRO-3 the weights of two layers are gathered at a time. In training the gradients of two layers are being
/// reduced, and from ZeRO-2 on, one layer's unsharded f32 gradient is held too.
fn in_flight_bytes(workload: &Workload, model: ModelId, kind: PassKind, layout: &Layout) -> u64 {
    let shape = &workload.shapes[model.0 as usize];
    // Experts that only one replica holds are not exchanged.
    let experts = shape.passes.routed_parameters / shape.layers.max(1);
    let exchanged = if layout.expert_dp() > 1 { experts / layout.expert_replicas() as u64 } else { 0 };
    let others = (shape.layer_parameters() as u64).saturating_sub(experts);
    let layer = (others + exchanged).div_ceil(layout.tp as u64);
    let zero = layout.zero;

    let weight = element_size(workload.dtype(model));
    let weights = if zero == 3 { 2 * weight } else { 0 };
    let gradients = match (kind, zero) {
        _ if has_frozen_base(workload, model) => 0,
        (PassKind::Scoring, _) => 0,
        (PassKind::Training, 0 | 1) => 2 * weight,
        (PassKind::Training, _) => F32 + 2 * weight,
    };
    if layout.dp > 1 { product(&[layer, weights + gradients]) } else { 0 }
}

/// Bytes of the weights that stay all-gathered under ZeRO-3 while a replica decodes.
pub(super) fn gathered(workload: &Workload, model: ModelId, layout: &Layout) -> u64 {
    let shape = &workload.shapes[model.0 as usize];
    let is_sharded = layout.dp > 1 && workload.layout(model, layout).zero == 3;
    if !is_sharded {
        return 0;
    }
    product(&[element_size(workload.dtype(model)), device_parameters(shape.parameters(), shape, layout)])
}

/// Activations of a vision tower's largest pass, which ends before the decoder's begins.
pub(super) fn tower_pass(shape: &ModelShape, width: u64) -> u64 {
    shape.passes.tower.map_or(0, |tower| product(&[tower.activations, width]))
}

/// Bytes of the vision towers of these models on a device. Models of one checkpoint and dtype share theirs.
pub(super) fn towers(workload: &Workload, models: impl Iterator<Item = ModelId>) -> u64 {
    let distinct = BTreeSet::from_iter(models.filter_map(|id| {
        let tower = workload.shapes[id.0 as usize].passes.tower?;
        Some((workload.graph.head(id).checkpoint(), product(&[tower.parameters, element_size(workload.dtype(id))])))
    }));
    distinct.into_iter().map(|(_, bytes)| bytes).fold(0, u64::saturating_add)
}

/// Activations of a prefill pass over `tokens`.
pub(super) fn prefill(shape: &ModelShape, tokens: u64, layout: &Layout, width: u64) -> u64 {
    pass_bytes(shape, tokens, Head::Scalar, PassKind::Scoring, layout, width)
}

/// The way a model's weights are updated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trained {
    Not,
    /// All weights, as an EMA.
    Ema,
    /// All weights, by an optimizer.
    By(Moments),
}

/// The kind of a pass, which decides the activations it keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PassKind {
    /// One layer's activations at a time.
    Scoring,
    /// Every layer's activations, for the backward pass.
    Training,
}

/// Memory of `parameters` weights, with their gradients and optimizer state.
fn resident(parameters: u64, dtype: Dtype, trained: Trained) -> Memory {
    // The optimizer and an EMA both need f32 master weights.
    let master = if dtype == Dtype::F32 { 0 } else { F32 };
    let (gradient, optimizer) = match trained {
        Trained::Not => (0, 0),
        Trained::Ema => (0, master),
        Trained::By(Moments::Full) => (F32, 2 * F32 + master),
        Trained::By(Moments::Bytes) => (F32, 2 + master),
    };
    Memory {
        weights: parameters.saturating_mul(element_size(dtype)),
        gradients: parameters.saturating_mul(gradient),
        optimizer: parameters.saturating_mul(optimizer),
        ..Memory::default()
    }
}

/// Bytes of one token's keys and values in all layers of a device.
pub(crate) fn kv_bytes_per_token(shape: &ModelShape, layout: &Layout, width: u64) -> u64 {
    let heads = shape.kv_heads.div_ceil(layout.tp as u64);
    let layers = shape.attention_layers().div_ceil(layout.pp as u64);
    product(&[2, layers, heads, shape.head_dim, width])
}

/// Elements of a token in one layer of a device's KV cache. Tensor-parallel ranks replicate latents, and a CPU keeps them in the
/// layouts of both keys and values.
pub(super) fn cached_elements(shape: &ModelShape, layout: &Layout, device: &DeviceSpec) -> u64 {
    let panel = if device.is_host() { CPU_VALUE_PANEL } else { 1 };
    match shape.passes.latent {
        Some(latent) if device.is_host() => latent + latent.next_multiple_of(panel as u64),
        Some(latent) => latent,
        None => {
            let keys = shape.kv_heads_by_kind();
            let mut values = keys;
            for heads in [&mut values.full, &mut values.windowed] {
                heads.dim = heads.dim.next_multiple_of(panel);
            }
            let elements = [keys, values].map(|heads| CacheWidth::new(heads, layout.tp).elements as u64);
            elements.into_iter().fold(shape.extras().index_keys, u64::saturating_add)
        }
    }
}

/// Activations of one packed pass over `tokens`.
fn pass_bytes(shape: &ModelShape, tokens: u64, head: Head, kind: PassKind, layout: &Layout, width: u64) -> u64 {
    let vocab = shape.vocab.div_ceil(layout.tp as u64);
    let rows = (HEAD_LOGITS / vocab.max(1)).max(1).min(tokens);
    let kept = match (kind, layout.recompute) {
        (PassKind::Training, false) => product(&[tokens, vocab]).min(KEPT_LOGITS),
        _ => 0,
    };
    let logits = match head {
        Head::Vocabulary => product(&[rows, vocab, F32, 3]).saturating_add(kept * F32),
        Head::Scalar => 0,
    };

    // The head's buffers are free again when the backward pass reaches the layers.
    let transient = transient(shape, kind, layout, width).max(context_transient(shape, kind, layout, width));
    let transient = product(&[tokens, transient]);
    product(&[saved_activations(shape, tokens, kind, layout, width), width]).saturating_add(logits.max(transient))
}

/// Bytes per token of the temporary tensors in one layer: of its mixer or its MLP, whichever has more.
fn transient(shape: &ModelShape, kind: PassKind, layout: &Layout, width: u64) -> u64 {
    let [_, keys] = projections(shape);
    // Full attention has the widest heads.
    let queries = product(&[shape.heads, shape.extras().full_head_dim]);
    // Every expert of a token gets a copy of it. Without grouped GEMMs, the experts' outputs are concatenated into another.
    let copies = product(&[shape.passes.chosen_experts, shape.hidden, width]);
    let (experts, ep, up) = match (layout.ep as u64, layout.expert_replicas()) {
        // Under expert parallelism a rank has rows for all experts of a token, and the output of the up projection is temporary.
        (ep, 1) => (copies.saturating_mul(2), ep, if ep > 1 { 2 } else { 0 }),
        // Across replicas it sends its part of the tokens, receives as many, and returns them. In n chunks, overlapped, it holds
        // the rows that it sends and at most 4 / n as many, which is no more.
        _ => (copies.saturating_mul(3).div_ceil(layout.tp as u64), 1, 0),
    };

    let [delta_forward, delta_backward] = delta_transient(shape, width);
    let tp = layout.tp as u64;
    let extras = shape.extras();
    let intermediate = shape.intermediate.max(extras.widest_mlp);
    let (attention, mlp, delta) = match kind {
        PassKind::Scoring => (
            product(&[queries, width]).saturating_add(product(&[keys, 5 * width])),
            product(&[intermediate, ep, (1 + up) * width]),
            delta_forward,
        ),
        // FlashAttention sums the gradient of the queries in f32, and has those of keys and values per query head.
        PassKind::Training => (
            product(&[queries, 6 * width + F32]).saturating_add(product(&[keys, 8 * width])),
            product(&[intermediate, ep, (4 + up) * width]),
            delta_backward,
        ),
    };

    let residual = product(&[residual_elements(shape, width), 4 * width]);
    let largest = attention.max(delta).div_ceil(tp).max(mlp.div_ceil(tp).saturating_add(experts));
    let on_residual = product(&[extras.transient, width]).div_ceil(if layout.sp { tp } else { 1 });
    largest.saturating_add(residual).max(on_residual)
}

/// Bytes per token of the temporary tensors of a gated DeltaNet, forward and backward; 0 for a model without one.
pub(super) fn delta_transient(shape: &ModelShape, width: u64) -> [u64; 2] {
    let unfused = product(&[shape.mixers.map_or(0, |mixers| mixers.transient), F32]);
    match shape.passes.fused_delta {
        Some(elements) if width < F32 => elements.map(|count| product(&[count, width])),
        _ => [unfused / 2, unfused],
    }
}

/// Bytes per local token that attention needs under context parallelism: keys and values of all members in two orders, and in
/// training their gradients, which FlashAttention expands to the query heads.
fn context_transient(shape: &ModelShape, kind: PassKind, layout: &Layout, width: u64) -> u64 {
    let local = |heads: u64| product(&[2, heads.div_ceil(layout.tp as u64), shape.head_dim]);
    let queries = local(shape.heads);
    let keys = local(shape.kv_heads);
    let bytes = match kind {
        _ if layout.cp == 1 => return 0,
        PassKind::Scoring => keys * 2 * width,
        PassKind::Training => keys * (3 * width + 2 * F32) + queries * width,
    };
    product(&[layout.cp as u64, bytes]).saturating_add(product(&[residual_elements(shape, width), 4 * width]))
}

/// A token's residual, in elements of `width` bytes.
fn residual_elements(shape: &ModelShape, width: u64) -> u64 {
    product(&[shape.extras().residual_width, if shape.passes.f32_residual { F32 / width } else { 1 }])
}

/// Elements of the activations that the layers save.
fn saved_activations(shape: &ModelShape, tokens: u64, kind: PassKind, layout: &Layout, width: u64) -> u64 {
    let tp = layout.tp as u64;
    let pp = layout.pp as u64;
    // A layer saves for the backward pass: the inputs of its norms, queries, keys and values, attention's output, gate and up.
    // The rest is recomputed, as are gate and up under expert parallelism within `tp`. Across replicas the rows that a rank
    // receives are saved too.
    let is_dispatched = layout.expert_replicas() > 1;
    let stream = residual_elements(shape, width);
    let residual = product(&[2, stream]).saturating_add(product(&[shape.passes.branch_norms, shape.hidden]));
    let attention = product(&[2, shape.heads.saturating_add(shape.kv_heads), shape.head_dim]);
    let inner = [
        shape.mixers.map_or(attention, |mixers| mixers.kept),
        shape.passes.qk_norm_inputs,
        if layout.ep == 1 || is_dispatched { product(&[2, shape.intermediate]) } else { 0 },
        if is_dispatched { product(&[shape.passes.chosen_experts, shape.hidden]) } else { 0 },
    ]
    .into_iter()
    .fold(0, u64::saturating_add)
    .div_ceil(tp);
    let local = |elements: u64| elements.div_ceil(if layout.sp { tp } else { 1 });
    let extras = shape.extras();
    let layer = local(residual.saturating_add(extras.saved / shape.layers.max(1))).saturating_add(inner);

    // The first stage keeps as many micro-batches as there are stages, of its own layers each.
    let saved_layers = product(&[shape.layers.div_ceil(pp), pp]);
    let elements = match (kind, layout.recompute) {
        (PassKind::Scoring, _) => layer,
        (PassKind::Training, false) => layer.saturating_mul(saved_layers),
        // The input of every layer, and the activations of the one that is recomputed.
        (PassKind::Training, true) => layer.saturating_add(product(&[saved_layers, local(stream)])),
    };

    // In training, the values that layers share also have a gradient.
    let shared = product(&[extras.shared_values, if kind == PassKind::Training { 2 } else { 1 }]);
    product(&[tokens, elements.saturating_add(local(shared.saturating_add(extras.pass_inputs)))])
}

#[inline]
pub(super) fn product(factors: &[u64]) -> u64 {
    factors.iter().fold(1, |product, factor| product.saturating_mul(*factor))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::estimate::adapters::parameters as adapters;
    use crate::shape::PassShape;
    use rlhf_graph::{Lora, Per};

    const SMALL: ModelShape = ModelShape {
        layers: 3,
        hidden: 8,
        heads: 2,
        kv_heads: 1,
        head_dim: 4,
        intermediate: 16,
        experts: 0,
        mlps: 3 * 3 * 8 * 16,
        vectors: 2 * 8,
        last_norm: 8,
        places: 0,
        vocab: 100,
        positions: 64,
        tied: true,
        mixers: None,
        passes: PassShape {
            f32_residual: false,
            servers_read_adapters: false,
            has_balance_loss: false,
            starts_from_adapter: false,
            dense_parameters: 0,
            dense_expert_parameters: 0,
            has_frozen_experts: false,
            chosen_experts: 0,
            moe_layers: 0,
            expert_width: 0,
            routed_parameters: 0,
            qk_norm_inputs: 0,
            branch_norms: 0,
            fused_delta: None,
            windowed_layers: 0,
            window: 0,
            latent: None,
            tower: None,
            extras: None,
        },
    };

    #[test]
    fn resident_gradients_and_moments_are_f32_for_any_dtype() {
        let f32 = resident(10, Dtype::F32, Trained::By(Moments::Full));
        assert_eq!((f32.weights, f32.gradients, f32.optimizer), (40, 40, 80));
        let bf16 = resident(10, Dtype::Bf16, Trained::By(Moments::Full));
        assert_eq!((bf16.weights, bf16.gradients, bf16.optimizer), (20, 40, 120));
        let frozen = resident(10, Dtype::Bf16, Trained::Not);
        assert_eq!(frozen.total(), 20);
        let ema = resident(10, Dtype::Bf16, Trained::Ema);
        assert_eq!((ema.weights, ema.optimizer), (20, 40));
        assert_eq!(resident(10, Dtype::F32, Trained::Ema).total(), 40);
    }

    #[test]
    fn lora_memory_counts_moments_of_adapters_only() {
        let lora = |targets: &[&str]| Lora {
            rank: 2,
            alpha: 4.0,
            targets: targets.iter().map(|t| t.to_string()).collect(),
            base: Base::Full,
            tokens: vec![],
        };
        // Widths 8 → 8, 8 → 4 twice, 8 → 8, 8 → 16 twice, 16 → 8, in each of three layers.
        let all = 3 * 2 * (16 + 12 + 12 + 16 + 24 + 24 + 24);
        assert_eq!(adapters(&SMALL, &lora(&[])), all);
        let some = 3 * 2 * (16 + 12);
        assert_eq!(adapters(&SMALL, &lora(&["q_proj", "self_attn.v_proj"])), some);
        assert_eq!(adapters(&SMALL, &lora(&["c_attn"])), all);

        let untied = ModelShape { tied: false, ..SMALL };
        let head = 2 * (SMALL.vocab + 8);
        let with_token = |targets| Lora { tokens: vec!["<end>".into()], ..lora(targets) };
        assert_eq!(adapters(&untied, &with_token(&[])), all + 2 * 8);
        assert_eq!(adapters(&untied, &with_token(&["all-linear", "lm_head"])), all + head + 8);
        assert_eq!(adapters(&ModelShape { tied: true, ..SMALL }, &lora(&["lm_head", "embed_tokens"])), head);

        let held = lora_memory(
            &RankAdapters { replicated: 4, experts: 6, working: 15 },
            Dtype::Bf16,
            Trained::By(Moments::Bytes),
        );
        assert_eq!((held.weights, held.gradients, held.optimizer), (40 + 30, 40 + 60, 20));
    }

    #[test]
    fn parameters_count_a_scalar_head_as_one_row() {
        let kind = ModelKind::Scalar { checkpoint: String::new(), per: Per::Token, span: Default::default() };
        let untied = ModelShape { tied: false, ..SMALL };
        let body = SMALL.parameters() - 100 * 8;
        assert_eq!(parameters(&kind, &SMALL), body + 100 * 8 + 8);
        assert_eq!(parameters(&kind, &untied), body + 100 * 8 + 8);
    }

    #[test]
    fn memory_estimates_saturate_on_overflow() {
        let huge = ModelShape { vocab: u64::MAX, layers: u64::MAX, ..SMALL };
        assert_eq!(huge.parameters(), u64::MAX);
        assert_eq!(pass_bytes(&huge, 2048, Head::Vocabulary, PassKind::Training, &Layout::default(), 4), u64::MAX);
        let memory = resident(huge.parameters(), Dtype::F32, Trained::By(Moments::Full));
        assert_eq!(memory.total(), u64::MAX);
    }

    #[test]
    fn sequence_parallelism_shards_the_inputs_that_recomputation_keeps() {
        let per_layer = |layout: &str| {
            let layout = layout.parse().expect("a layout");
            let of = |layers| saved_activations(&ModelShape { layers, ..SMALL }, 10, PassKind::Training, &layout, F32);
            of(4) - of(3)
        };
        assert_eq!(["t2rc", "t2sprc"].map(per_layer), [80, 40]);
    }

    #[test]
    fn pass_bytes_include_layers_a_logits_chunk_and_saved_logits() {
        let of = |shape, kind| pass_bytes(shape, 10, Head::Vocabulary, kind, &Layout::default(), 4);
        let layer = 2 * 8 + 2 * 8 + 2 * 4 + 2 * 16;
        let scoring = 10 * layer * 4 + 10 * 100 * 4 * 3;
        assert_eq!(of(&SMALL, PassKind::Scoring), scoring);
        let training = 10 * layer * 3 * 4 + 10 * 100 * 4 * (3 + 1);
        assert_eq!(of(&SMALL, PassKind::Training), training);
        let wide = ModelShape { vocab: HEAD_LOGITS, ..SMALL };
        let logits = of(&wide, PassKind::Scoring) - 10 * layer * 4;
        assert_eq!(logits, HEAD_LOGITS * 4 * 3, "one line at a time");
    }
}
