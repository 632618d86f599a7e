//! The bytes that a run's saves take on disk, with their headers, indexes and small files.
//!
//! A save has two parts: a directory for each model that the program changes, and the *resume state*, which holds
//! master weights, optimizer moments and the responses that were sampled ahead.

use std::path::{Path, PathBuf};

use rlhf_checkpoint::continuation::Continuation;
use rlhf_checkpoint::layers::Layer;
use rlhf_checkpoint::{Config, files};
use rlhf_lang::graph::{AxisSize, Dtype, Graph, ModelId, Node, NodeKind, Schedule, Transfer};
use rlhf_plan::estimate::{adapters, memory};
use rlhf_plan::job::{Job, Keep};
use rlhf_plan::layout::Layout;
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

/// Bytes of a tensor's entries in a safetensors header and in the index of its directory.
const TENSOR_ENTRY: f64 = 256.0;
/// Bytes of a directory's configurations, or of a state's JSON files beside the program.
const SMALL_FILES: f64 = 32768.0;
/// Bytes to which a file is rounded up.
const BLOCK: f64 = 4096.0;
/// Tensors outside the decoder layers: embeddings, the last norm and the head.
const OUTER_TENSORS: usize = 5;
/// Bytes of checksums per byte of a resume state.
const CHECKSUM_SHARE: f64 = 4.0 / 1_048_576.0;
/// Bytes of a stored response's entry in its index.
const RESPONSE_ENTRY: f64 = 128.0;

/// The parts of a [`Job`] that decide the size of its saves.
pub struct SaveSettings<'a> {
    pub graph: &'a Graph,
    pub placement: &'a Placement,
    pub keep: &'a Keep,
    pub dtype: Dtype,
    pub iterations: Option<usize>,
    pub checkpoints: Vec<PathBuf>,
    pub adapters: Vec<Option<PathBuf>>,
}

/// Bytes of one save. They are floats, since a configuration may have any sizes.
#[derive(Debug, Default)]
pub struct SaveSize {
    /// The directories of all models and of their adapters.
    pub models: f64,
    pub largest_model: f64,
    /// The resume state.
    pub state: f64,
    /// The base models into which a starting adapter was merged. They are written once, not at every save.
    pub bases: f64,
    /// The temporary checkpoints of inference servers.
    pub served: f64,
}

impl<'a> SaveSettings<'a> {
    pub fn of(job: &'a Job) -> Self {
        SaveSettings {
            graph: &job.graph,
            placement: &job.placement,
            keep: &job.keep,
            dtype: job.dtype,
            iterations: job.iterations,
            checkpoints: job.checkpoints.iter().map(PathBuf::from).collect(),
            adapters: job.adapters.iter().map(|dir| dir.as_ref().map(PathBuf::from)).collect(),
        }
    }

    /// The most checkpoints that `--keep` and `--keep-best` retain.
    pub(super) fn kept(&self) -> usize {
        let saves = match self.graph.schedule {
            Schedule::Iterations(count) => count,
            Schedule::Epochs(_) => usize::MAX,
        };
        let saves = saves.min(self.iterations.unwrap_or(saves));
        let best_checkpoints = usize::from(self.keep.best.is_some());
        self.keep.last.min(saves).saturating_add(best_checkpoints)
    }

    /// The layout in which a model is trained. One that follows another model, as an EMA does, counts as data parallel.
    fn layout(&self, model: ModelId) -> Layout {
        let dag = &self.graph.dag;
        let mut changes = dag.order().filter(|node| dag.node(*node).kind.changes() == Some(model));
        changes
            .find_map(|node| self.placement.mesh(node))
            .map_or(Layout::of(self.placement.ranks, 1, 1), |mesh| mesh.layout)
    }
}

impl SaveSize {
    pub fn of(settings: &SaveSettings, shapes: &[ModelShape]) -> SaveSize {
        let SaveSettings { graph, placement, .. } = settings;
        let mut size = SaveSize::default();
        for (id, shape) in (0..).map(ModelId).zip(shapes).filter(|(id, _)| graph.changes(*id)) {
            size.add_model(settings, id, shape);
        }

        let responses: f64 = graph.dag.order().map(|id| stored_responses(graph, graph.dag.node(id), shapes)).sum();
        let job = serde_json::to_vec_pretty(&(graph, placement)).map_or(0, |text| text.len());
        size.state = (size.state + responses) * (1.0 + CHECKSUM_SHARE);
        size.state += job as f64 + SMALL_FILES + placement.ranks as f64 * BLOCK;
        size
    }

    /// Adds one model's directories, and its share of the resume state.
    fn add_model(&mut self, settings: &SaveSettings, id: ModelId, shape: &ModelShape) {
        let graph = settings.graph;
        let model = graph.model(id);
        let layout = settings.layout(id);
        let source = &settings.checkpoints[id.0 as usize];
        let source_adapter = settings.adapters.get(id.0 as usize).and_then(Option::as_deref);

        let config = Config::load(source).ok();
        let tensors = config.as_ref().map_or(0.0, tensor_count);
        let parameters = memory::parameters(graph.head(id), shape) as f64;
        let element_size = memory::element_size(model.dtype.unwrap_or(settings.dtype)) as f64;
        let tower = config.and_then(|config| config.tower.ok()).map(|tower| tower.tensors()).unwrap_or_default();
        let tower = tower
            .iter()
            .map(|(_, sizes)| sizes.iter().map(|n| *n as f64).product::<f64>() * element_size + TENSOR_ENTRY);

        let small_file_bytes = text_bytes(files::text_folder(source, source_adapter)) + SMALL_FILES;
        let folder_bytes = (parameters + shape.extras().table_elements as f64) * element_size
            + tower.sum::<f64>()
            + tensors * TENSOR_ENTRY
            + layout.ranks() as f64 * BLOCK
            + small_file_bytes;
        let adapter_parameters = model.lora.as_ref().map(|lora| adapters::parameters(shape, lora) as f64);
        let adapter_folder_bytes =
            adapter_parameters.map(|count| 4.0 * count + tensors * TENSOR_ENTRY + small_file_bytes);
        self.models += folder_bytes + adapter_folder_bytes.unwrap_or(0.0);
        self.largest_model = self.largest_model.max(folder_bytes);

        if let Some((dir, lora)) = source_adapter.zip(model.lora.as_ref())
            && matches!(Continuation::of(dir, lora.rank, &lora.targets), Ok(Continuation::Merged(_)))
        {
            self.bases += folder_bytes;
        }
        if graph.engines().any(|(_, served, engine)| served == id && engine.transfer == Transfer::Disk) {
            self.served += match adapter_folder_bytes {
                Some(bytes) if shape.passes.servers_read_adapters => bytes,
                _ => folder_bytes,
            };
        }

        // The resume state holds the master weights in f32, and both of Adam's moments if the model has an optimizer.
        let f32_buffers = if model.optim.is_some() { 3.0 } else { 1.0 };
        let stale_buffers = if has_stale_weights(graph, id) { 1.0 } else { 0.0 };
        // A buffer is stored as rectangles of its tensors, each with an entry in a header: one rectangle per
        // tensor-parallel shard, and a few more wherever the boundary between two data-parallel replicas cuts through a
        // tensor.
        let splits = if layout.zero == 0 { 1.0 } else { shape.layers as f64 + 2.0 };
        let rectangles = tensors * layout.tp as f64 + 3.0 * splits * ((layout.dp - 1) * layout.tp) as f64;
        self.state += adapter_parameters.unwrap_or(parameters) * (4.0 * f32_buffers + element_size * stale_buffers);
        self.state += rectangles * (f32_buffers + stale_buffers) * TENSOR_ENTRY;
    }
}

/// The number of a decoder's tensors, with each expert's counted separately.
fn tensor_count(config: &Config) -> f64 {
    let of_layer =
        |layer: &Layer| layer.params.iter().map(|param| param.parts.len() as f64 * param.stacked() as f64).sum::<f64>();
    Layer::distinct(config).iter().map(|(layer, count)| of_layer(layer) * *count as f64).sum::<f64>()
        + OUTER_TENSORS as f64
}

/// Bytes of the tokenizer and the other files that a save copies.
fn text_bytes(dir: &Path) -> f64 {
    let lengths = files::untouched().flat_map(|name| files::locate(dir, name).metadata()).map(|file| file.len() as f64);
    lengths.map(|length| (length / BLOCK).ceil() * BLOCK).sum()
}

/// Whether a call with `stale:` samples from an older version of this model, which a save must store too.
fn has_stale_weights(graph: &Graph, id: ModelId) -> bool {
    graph.dag.order().map(|node| graph.dag.node(node)).any(|node| {
        (matches!(node.kind, NodeKind::Generate { model, .. } if model == id) || node.kind.other_models().contains(&id))
            && graph.staleness(node).lag() > 0
    })
}

/// Bytes of the responses that a call with `stale` has sampled ahead, at their limit.
fn stored_responses(graph: &Graph, node: &Node, shapes: &[ModelShape]) -> f64 {
    let NodeKind::Generate { model, rollout, sampling, .. } = &node.kind else { return 0.0 };
    let rollout = graph.rollout(*rollout);
    let AxisSize::Ragged(limit) = graph.axis(rollout.tokens).size else { return 0.0 };
    let responses: f64 = rollout.axes().into_iter().map(|axis| graph.most(axis).unwrap_or(1) as f64).product();

    // A token is stored with its log-probability. An MoE adds a checksum, and for replay two bytes per expert at most.
    let passes = &shapes[model.0 as usize].passes;
    let experts = if sampling.replay_routing { passes.moe_layers as f64 * passes.chosen_experts as f64 } else { 0.0 };
    let routing = if passes.moe_layers > 0 { 8.0 + 2.0 * experts } else { 0.0 };
    let likeliest = 8.0 * node.kind.top_logprobs() as f64;
    graph.staleness(node).oldest as f64 * responses * (limit as f64 * (8.0 + likeliest + routing) + RESPONSE_ENTRY)
}
