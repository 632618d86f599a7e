//! A step of a fixed number of rows: what it reads and writes, each at its own place, and its graphs.

use rlhf_kernels::attention::gpu::{AttentionPlan, PagedLayout};
use rlhf_kernels::attention::{ScoreConfig, TokenSlot};
use rlhf_kernels::cuda::{CudaGraph, Gpu};
use rlhf_kernels::rotary::gpu::SlotMapping;
use tch::{Kind, Tensor};

use super::{kernel_fault, room};
use crate::fault::Result;
use crate::generate::mixer::shape;
use crate::model::config::Gate;
use crate::model::{Model, logits_kind};
use rlhf_kernels::delta::StateTable;

/// The step. Rows that no response has are idle.
#[derive(Debug)]
pub(super) struct Recording {
    rows: usize,
    /// Steps that were taken since the rows got their places, i64 `[1]`.
    pub(super) step: Tensor,
    pub(super) writes: SlotMapping,
    /// One for each width of window, and which of them each layer has.
    pub(super) reads: Vec<AttentionPlan>,
    pub(super) reads_of: Vec<usize>,
    /// Where the states of its rows are.
    pub(super) runs: StateTable,
    pub(super) buffers: Buffers,
    /// One for each length of sequences, by the blocks that read them.
    graphs: Vec<(Vec<usize>, CudaGraph)>,
}

/// Activations of a step, each `[rows, …]`.
#[derive(Debug)]
pub(super) struct Buffers {
    /// The residual stream.
    pub(super) x: Tensor,
    pub(super) normed: Tensor,
    pub(super) qkv: Tensor,
    /// The same with the gates of heads.
    pub(super) gated: Tensor,
    /// The projection of a gated delta layer, and its output.
    pub(super) delta: [Tensor; 2],
    pub(super) queries: Tensor,
    pub(super) attended: Tensor,
    pub(super) branch: Tensor,
    pub(super) wide: Tensor,
    pub(super) inner: Tensor,
    /// Room for what the A of adapters give, flat.
    pub(super) narrowed: Tensor,
    /// Of the tokens that are here.
    pub(super) logits: Tensor,
    /// The same in f32 within their bound, where there is one.
    pub(super) bent: Option<Tensor>,
    pub(super) scratch: Tensor,
}

impl Recording {
    /// A step that was not taken yet.
    pub(super) fn new(model: &Model, rows: usize) -> Result<Recording> {
        let (config, device) = (&model.config, model.device());
        let mut widths: Vec<Option<usize>> = vec![];
        let mut reads_of = vec![];
        for window in &config.windows {
            let known = widths.iter().position(|w| w == window);
            reads_of.push(known.unwrap_or(widths.len()));
            if known.is_none() {
                widths.push(*window);
            }
        }
        let reads = |window: &Option<usize>| {
            let rule = ScoreConfig {
                scale: config.query_scale as f32,
                cap: config.attention_cap.map(|cap| cap as f32),
                window: *window,
            };
            kernel_fault(AttentionPlan::idle(shape(config), &rule, rows, device))
        };
        Ok(Recording {
            rows,
            step: Tensor::zeros([1], (Kind::Int64, device)),
            writes: kernel_fault(SlotMapping::idle(shape(config), rows, device))?,
            reads: widths.iter().map(reads).collect::<Result<_>>()?,
            reads_of,
            runs: StateTable::idle(rows, device),
            buffers: Buffers::new(model, rows as i64),
            graphs: vec![],
        })
    }

    pub(super) fn rows(&self) -> usize {
        self.rows
    }

    /// Gives the first rows their places for the next `steps` steps.
    pub(super) fn begin(
        &mut self,
        slots: &PagedLayout,
        places: &[TokenSlot],
        steps: usize,
    ) -> Result<()> {
        let _ = self.step.zero_();
        kernel_fault(self.writes.refill(slots, places, steps))?;
        let mut fits = true;
        for reads in &mut self.reads {
            fits &= kernel_fault(reads.refill(slots, places, steps))?;
        }
        if !fits {
            self.graphs.clear();
            let scratch = self
                .reads
                .iter()
                .map(AttentionPlan::scratch)
                .max()
                .unwrap_or(0);
            let device = self.step.device();
            self.buffers.scratch = room(&[scratch as i64], Kind::Float, device);
        }
        Ok(())
    }

    /// Takes the step, whose `work` is recorded the first time that sequences are about so long.
    pub(super) fn take(
        &mut self,
        gpu: &Gpu,
        work: impl FnOnce(&mut Recording) -> Result<()>,
    ) -> Result<()> {
        let blocks: Vec<usize> = self.reads.iter().map(AttentionPlan::blocks).collect();
        let known = self.graphs.iter().position(|(of, _)| *of == blocks);
        let known = match known {
            Some(known) => known,
            None => {
                let record = |_: &Gpu| work(self).map_err(|fault| fault.to_string());
                let (graph, ()) = kernel_fault(gpu.capture(record))?;
                self.graphs.push((blocks, graph));
                self.graphs.len() - 1
            }
        };
        kernel_fault(self.graphs[known].1.launch())
    }
}

impl Buffers {
    fn new(model: &Model, rows: i64) -> Buffers {
        let (config, device, kind) = (&model.config, model.device(), model.flat().kind());
        let buffer = |width: usize| room(&[rows, width as i64], kind, device);
        let heads = config.heads * config.head_dim;
        let has_dense = (0..config.layers).any(|layer| config.experts(layer).is_none());
        let inner = if has_dense { config.intermediate } else { 0 };
        let vocabulary = model.shard.vocabulary(config).len();
        Buffers {
            x: buffer(config.hidden),
            normed: buffer(config.hidden),
            qkv: buffer(config.qkv_width()),
            gated: buffer(match config.gates_width() {
                0 => 0,
                gates => config.qkv_width() + gates,
            }),
            delta: config
                .delta
                .as_ref()
                .map_or([0; 2], |delta| [delta.shape.width(), delta.shape.values()])
                .map(buffer),
            queries: buffer(heads),
            attended: buffer(heads),
            branch: buffer(config.hidden),
            wide: buffer(match config.gate {
                Gate::Gated(_) => 2 * inner,
                Gate::Plain(_) => inner,
            }),
            inner: buffer(inner),
            narrowed: room(&[rows * model.max_term_rank()], kind, device),
            logits: room(
                &[rows, vocabulary as i64],
                logits_kind(kind, device),
                device,
            ),
            bent: config
                .logit_cap
                .map(|_| room(&[rows, vocabulary as i64], Kind::Float, device)),
            scratch: room(&[0], Kind::Float, device),
        }
    }
}
