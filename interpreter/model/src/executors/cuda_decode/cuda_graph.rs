//! CUDA graph capture and replay of a decode step with a fixed batch size, and the static buffers that the graphs use.

use std::sync::OnceLock;

use rlhf_checkpoint::layers::{INPUT, Op, Output};
use rlhf_kernels::FastPath;
use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::attention::gpu::AttentionPlan;
use rlhf_kernels::attention::plain::PagedRows;
use rlhf_kernels::cuda::CudaGraph;
use rlhf_kernels::delta::StateTable;
use rlhf_kernels::rotary::gpu::SlotMapping;
use rlhf_plan::counts::Counts;
use tch::{Kind, Tensor};

use super::CudaExecutor;
use crate::Model;
use crate::counts;
use crate::executors::cache_layout::CacheView;
use crate::executors::index_cache::SequencePages;
use crate::executors::pass_inputs::PassInputs;
use crate::fault::{Result, guarded};
use crate::ops::attention::kernel_scores;
use crate::ops::logits_kind;
use crate::parallel::vote;

/// The fast paths without which a step runs eagerly: their fallbacks copy from the host, or take much memory.
pub const CAPTURED: [FastPath; 6] = [
    FastPath::Nf4,
    FastPath::Norm,
    FastPath::Activation,
    FastPath::KvStore,
    FastPath::DecodeAttention,
    FastPath::RecurrentDelta,
];

static CAPTURE_FAILURE: OnceLock<String> = OnceLock::new();

/// The error of a failed capture, after which this process tries no other.
pub fn capture_failure() -> Option<&'static str> {
    CAPTURE_FAILURE.get().map(String::as_str)
}

/// A decode step of a fixed number of rows. Rows without a sequence are padding.
#[derive(Debug)]
pub struct CudaGraphStep {
    /// Steps taken since [`CudaGraphStep::begin`], i64 `[1]`. The kernels add it to the rows' positions.
    pub counter: Tensor,
    /// The tables of each view of the KV cache.
    pub(super) tables: Vec<GroupTables>,
    /// The pages of the rows' sequences, if an indexer hides keys from any of them.
    pub(super) sparse: Option<SequencePages>,
    /// Address of each row's recurrent state.
    pub(super) state_rows: StateTable,
    pub(super) buffers: StepBuffers,
    /// A graph for each grid size. None if the model runs eagerly.
    graphs: Option<Vec<CapturedGraph>>,
    /// Whether the step has run eagerly once. It must before it is captured: on first use cuBLAS and libtorch load
    /// kernels and NCCL connects, and a capture may forbid both.
    is_warm: bool,
}

/// The CUDA graph of a step, for sequences of about one length.
#[derive(Debug)]
struct CapturedGraph {
    /// The attention kernel's grid size in each group of layers. It grows with the sequences.
    grid: Vec<usize>,
    graph: CudaGraph,
    /// The traffic of one replay.
    traffic: Counts,
}

/// The places of a step's rows in the KV cache, for one of its views.
#[derive(Debug)]
pub(super) struct GroupTables {
    /// Slot mapping: where each row writes its key and value.
    pub writes: SlotMapping,
    /// Block table: the KV pages that each row reads.
    pub reads: AttentionPlan,
    /// Both tables for libtorch's operators, where those replace a kernel.
    pub plain: Option<PagedRows>,
}

/// The activations of a step, which all layers reuse. Flat buffers serve several widths: see [`StepBuffers::view`].
#[derive(Debug)]
pub(super) struct StepBuffers {
    rows: i64,
    /// The residual before the first local layer, which most models update in place.
    pub residual: Tensor,
    /// The residual after the last local layer. It shares the memory of `residual`, unless their widths differ.
    pub output: Tensor,
    pub pass_inputs: PassInputs,
    /// The normed input of each block that runs in parallel.
    pub inputs: Vec<Tensor>,
    /// The other values of a block, flat.
    pub values: Vec<Tensor>,
    /// Temporaries of attention and of the MLP, flat.
    pub temporaries: [Tensor; 2],
    /// A block's output before its all-reduce or its post-norm.
    pub partial: Tensor,
    /// Whether `partial` is in symmetric memory, which all steps of the tensor-parallel group share.
    is_symmetric: bool,
    /// `x Aᵀ` of LoRA, flat.
    pub low_rank: Tensor,
    /// Attention's log-sum-exp, f32, where an op asks for it.
    pub lse: Tensor,
    /// Logits of the local vocabulary.
    pub logits: Tensor,
    /// Logits after soft-capping, f32.
    pub softcapped: Option<Tensor>,
    /// Partial results of split-KV attention.
    pub scratch: Tensor,
    /// The selected experts, i64 `[local MoE layers, rows, k]`.
    pub selected: Tensor,
}

impl CudaGraphStep {
    /// A step that has no graph yet.
    pub(super) fn new(executor: &CudaExecutor, rows: usize) -> Result<CudaGraphStep> {
        let CudaExecutor { model, layout, .. } = executor;
        let device = model.device();
        let tables = |&CacheView { group, .. }| -> Result<GroupTables> {
            let shape = layout.group_shapes[group];
            Ok(GroupTables {
                writes: SlotMapping::idle(shape, rows, device)?,
                reads: AttentionPlan::idle(shape, &kernel_scores(&layout.attention[group]), rows, device)?,
                plain: None,
            })
        };
        let is_captured = FastPath::CudaGraph.is_enabled() && CAPTURED.iter().all(|p| p.is_enabled());
        Ok(CudaGraphStep {
            counter: Tensor::zeros([1], (Kind::Int64, device)),
            tables: layout.views.iter().map(tables).collect::<Result<_>>()?,
            sparse: None,
            state_rows: StateTable::idle(rows, device),
            buffers: StepBuffers::new(model, rows as i64),
            graphs: (is_captured && model.has_cuda_graph()).then(Vec::new),
            is_warm: false,
        })
    }

    pub fn rows(&self) -> usize {
        self.buffers.rows as usize
    }

    /// The experts that the last step has selected, i64 `[local MoE layers, rows, k]`.
    pub fn selected_experts(&self) -> &Tensor {
        &self.buffers.selected
    }

    /// Assigns sequences to the first rows for the next `steps` steps, by refilling the tables in place.
    pub fn begin(&mut self, executor: &CudaExecutor, places: &[TokenSlot], steps: usize) -> Result<()> {
        let _ = self.counter.zero_();

        let mut kept_addresses = true;
        for (view, tables) in executor.layout.views.iter().zip(&mut self.tables) {
            let places = &executor.layout.places(places, view.group);
            let slots = &executor.layout.addresses(executor.slots, *view);
            tables.writes.refill(slots, places, steps)?;
            kept_addresses &= tables.reads.refill(slots, places, steps)?;
            if !(FastPath::KvStore.is_enabled() && FastPath::DecodeAttention.is_enabled()) {
                tables.plain = Some(PagedRows::new(slots, places, steps, self.counter.device()));
            }
        }

        if !kept_addresses {
            // The tables have moved, so the graphs hold stale addresses.
            self.graphs.iter_mut().for_each(Vec::clear);
            let scratches = self.tables.iter().map(|tables| tables.reads.scratch());
            let scratch = scratches.max().unwrap_or(0);
            self.buffers.scratch = Tensor::empty([scratch as i64], (Kind::Float, self.counter.device()));
        }

        let indexer = executor.index_cache.and(executor.model.config.indexer);
        let is_sparse =
            indexer.is_some_and(|indexer| places.iter().any(|place| indexer.is_sparse(place.sequence_len())));
        self.sparse = is_sparse.then(|| SequencePages::new(&executor.slots.pages, places, self.counter.device()));

        if let Some(states) = executor.states {
            let slots: Vec<usize> = places.iter().map(|place| place.own.slot).collect();
            states.fill(&mut self.state_rows, &slots);
        }
        Ok(())
    }

    /// Copies the inputs of the first rows from the host. They hold for one step.
    pub(crate) fn upload(&self, inputs: &PassInputs) {
        for (input, values) in inputs {
            self.buffers.pass_inputs[input].narrow(0, 0, values.size()[0]).copy_(values);
        }
    }

    /// Replays the CUDA graph of `work`, capturing it the first time that sequences are about this long. If any
    /// tensor-parallel rank fails to capture it, all run it eagerly: NCCL needs all or none of them in a graph.
    pub(super) fn run(&mut self, executor: &CudaExecutor, work: impl Fn(&CudaGraphStep) -> Result<()>) -> Result<()> {
        if !self.is_warm {
            self.is_warm = true;
            return work(self);
        }
        let Some(graphs) = &self.graphs else {
            return work(self);
        };

        let grid: Vec<usize> = self.tables.iter().map(|tables| tables.reads.blocks()).collect();
        if let Some(CapturedGraph { graph, traffic, .. }) = graphs.iter().find(|captured| captured.grid == grid) {
            counts::add(|counts| *counts += *traffic);
            return Ok(graph.launch()?);
        }

        let counts_before = counts::total();
        let captured = match capture_failure() {
            Some(reason) => Err(reason.to_string()),
            None => executor.gpu.capture(|_| guarded(|| work(self))).map_err(|fault| fault.to_string()),
        };
        let traffic = counts::total() - counts_before;

        let local_failure = captured.as_ref().err().cloned();
        let Some((graph, ())) = vote::if_all_have(&*executor.model.groups.tensor, captured.ok())? else {
            CAPTURE_FAILURE.get_or_init(|| {
                let reason = local_failure.unwrap_or_else(|| "the capture of another rank has failed".into());
                eprintln!("decoding continues without CUDA graphs: {reason}");
                reason
            });
            // The abandoned capture has counted traffic that was never sent.
            counts::add(|counts| *counts = *counts - traffic);
            self.graphs = None;
            return work(self);
        };

        graph.launch()?;
        self.graphs.get_or_insert_default().push(CapturedGraph { grid, graph, traffic });
        Ok(())
    }
}

impl StepBuffers {
    fn new(model: &Model, rows: i64) -> StepBuffers {
        let config = &model.config;
        let device = model.device();
        let kind = model.flat.kind();
        let layers = &model.layout.descriptions;

        // All blocks share the buffers, so each buffer gets the largest width that any block needs.
        let mut values = vec![0; INPUT + 1];
        let mut temporaries = [0; 2];
        let mut lse = 0;
        let mut reserve = |widths: [usize; 2]| temporaries = [0, 1].map(|i| temporaries[i].max(widths[i]));
        for block in model.blocks() {
            values.resize(values.len().max(block.widths.len()), 0);
            if let Some((op, _)) = block.latent_attention() {
                reserve([op.cached().shape.queries(); 2]);
            }
            for node in block.decoding_ops() {
                values[node.output] = values[node.output].max(block.widths[node.output]);
                if let Op::Attention(op) = &node.op {
                    let ungated = if op.is_gated { op.shape.qkv() } else { 0 };
                    reserve([ungated, op.shape.queries()]);
                    if op.lse.is_some() {
                        lse = op.shape.heads;
                    }
                }
            }
            if let Output::Mlp(op) = &block.output {
                reserve([op.up.outputs, op.width]);
            }
        }

        let matrix = |width: usize, kind| Tensor::empty([rows, width as i64], (kind, device));
        let flat = |width| matrix(width, kind).flatten(0, 1);
        let hidden = || matrix(config.hidden, kind);
        let vocabulary = model.shard.vocabulary(config).len();
        let blocks_at_once = if layers.iter().any(|layer| layer.is_parallel) { 2 } else { 1 };
        let symmetric = model.groups.tensor.symmetric_tensor(&[rows, config.hidden as i64], kind);
        let symmetric = symmetric.filter(|_| FastPath::SymmetricAllReduce.is_enabled());

        let [input_width, output_width] = model.stage_widths();
        let residual = matrix(input_width, model.residual_kind());
        let zeros = |(input, width)| (input, matrix(width, kind).zero_());

        StepBuffers {
            rows,
            output: if output_width == input_width {
                residual.shallow_clone()
            } else {
                matrix(output_width, residual.kind())
            },
            residual,
            pass_inputs: model.input_widths().into_iter().map(zeros).collect(),
            inputs: (0..blocks_at_once).map(|_| hidden()).collect(),
            values: values.into_iter().map(flat).collect(),
            temporaries: temporaries.map(flat),
            is_symmetric: symmetric.is_some(),
            partial: symmetric.unwrap_or_else(hidden),
            low_rank: flat(model.max_term_rank() as usize),
            lse: matrix(lse, Kind::Float),
            logits: matrix(vocabulary, logits_kind(kind, device)),
            softcapped: config.logit_cap.map(|_| matrix(vocabulary, Kind::Float)),
            scratch: matrix(0, Kind::Float).flatten(0, 1),
            selected: Tensor::empty(model.selection_shape(rows), (Kind::Int64, device)),
        }
    }

    /// Moves a block's output into `partial`, if it is all-reduced faster there.
    pub fn for_all_reduce(&self, output: Tensor) -> Tensor {
        if !self.is_symmetric || output.kind() != self.partial.kind() {
            return output;
        }
        let mut partial = self.partial.shallow_clone();
        partial.copy_(&output);
        partial
    }

    /// The beginning of a flat buffer as `[rows, width]`.
    pub fn view(&self, flat: &Tensor, width: usize) -> Tensor {
        flat.narrow(0, 0, self.rows * width as i64).view([self.rows, width as i64])
    }
}
