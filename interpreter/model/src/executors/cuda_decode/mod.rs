//! Executes one decode step on a GPU: from the last tokens to logits, in static buffers.
//!
//! Every buffer has its address before the first step, and the step counter is on the GPU. So the layers and the LM head are
//! captured once as a CUDA graph and replayed. The embedding, sampling and pipeline messages stay outside the graph. MoE layers
//! and ops without a kernel allocate their temporaries from the memory that all graphs share.

mod cached_attention;
mod cuda_graph;
mod graph_cache;
mod latent;
mod norm;
mod prefill;
mod sparse_attention;

use rlhf_checkpoint::layers::{
    ActivationOp, AttentionOp, Block, INPUT, Layer, LinearOp, Op, Output, ResidualOps, StreamFunction,
};
use rlhf_checkpoint::targets::Table;
use rlhf_comm::Combine;
use rlhf_kernels::activation::gpu as activation;
use rlhf_kernels::attention::gpu::{KvTensors, LARGEST_HEAD, PagedLayout};
use rlhf_kernels::cuda::{Gpu, Out, Span};
use rlhf_kernels::delta::States;
use rlhf_kernels::moe::MoePath;
use rlhf_kernels::product::add_product;
use rlhf_kernels::rotary::gpu::{QkNormWeights, QkvInput, QkvOutput, RopeTable};
use rlhf_kernels::{FastPath, KernelError};
use tch::Tensor;

use super::cache_layout::{CacheLayer, CacheLayout};
use super::history::TokenHistory;
use super::index_cache::IndexCache;
use super::tensor_ops::{TensorOps, inputs_of};
use super::{StateLayers, delta_weights};
use crate::Model;
use crate::fault::Result;
use crate::ops::attention::{gated_parts, kernel_scores, queries_and_keys};
use crate::ops::linear::{Linear, LoraTerm, Weight};
use crate::ops::{function, logits_into, mlp, moe};
use cuda_graph::StepBuffers;
pub use cuda_graph::{CAPTURED, CudaGraphStep, capture_failure};
pub(crate) use graph_cache::{GraphCache, GraphSteps};
use latent::LatentAttention;
pub use norm::BoundNorm;
use norm::Residual;
use sparse_attention::SparseAttention;

/// The result of launching a kernel.
type Launched<T = ()> = std::result::Result<T, KernelError>;

/// A model's local layers with the state of all sequences.
pub struct CudaExecutor<'m> {
    pub model: &'m Model,
    pub gpu: Gpu,
    /// RoPE tables, each with the number of elements of a head that it rotates.
    pub rope: &'m [(Tensor, usize)],
    pub kv_cache: &'m KvTensors,
    pub slots: &'m PagedLayout,
    pub layout: &'m CacheLayout,
    pub states: Option<&'m States>,
    pub history: Option<&'m TokenHistory>,
    pub index_cache: Option<&'m IndexCache>,
}

/// The progress of a step through the layers.
struct StepProgress {
    residual: Residual,
    numbering: StateLayers,
    tensor_ops: TensorOps,
    /// The logits by which the current block writes to the residual's streams.
    write_logits: Option<Tensor>,
    /// The experts that each MoE layer has selected.
    selected: Vec<Tensor>,
}

impl Model {
    /// Whether the decoding kernels support the widths of its heads.
    pub fn has_cuda_decoder(&self) -> bool {
        // All pipeline stages must agree, so the whole model decides.
        let latent = self.layout.descriptions.first().and_then(Layer::latent_width);
        let dims = self.config.kv_heads_by_kind().both().map(|heads| latent.unwrap_or(heads.dim));
        let delta = self.config.delta.as_ref();
        let widest = delta.map(|delta| delta.shape.key_dim.max(delta.shape.value_dim));
        dims.iter().all(|dim| *dim <= LARGEST_HEAD && dim.is_multiple_of(4))
            && widest.is_none_or(|width| width <= States::WIDEST)
    }

    /// Whether a decode step can be captured. Without its kernels, an MoE synchronises with the host. The shapes in
    /// an indexer change with every step.
    pub fn has_cuda_graph(&self) -> bool {
        let has_kernels = |experts| MoePath::has_kernels(experts, self.flat.kind(), self.device());
        let routing = self.config.routing.as_ref();
        self.config.indexer.is_none() && routing.is_none_or(|routing| has_kernels(routing.experts))
    }
}

impl CudaExecutor<'_> {
    /// Runs the local stage on `tokens`, whose positions before the first step are `positions`. The last stage gets its
    /// vocabulary's logits; the others send the residual on.
    pub fn forward(&self, step: &mut CudaGraphStep, tokens: &Tensor, positions: &Tensor) -> Result<Option<Tensor>> {
        let model = self.model;
        let stages = &self.model.groups.stages;
        if model.shard.is_first() {
            self.embed(step, tokens, positions)?;
        } else {
            stages.receive(&step.buffers.residual, stages.group_rank() - 1)?;
        }

        step.run(self, |step| self.run_layers(step))?;

        let buffers = &step.buffers;
        if model.shard.is_last() {
            let logits = buffers.softcapped.as_ref().unwrap_or(&buffers.logits);
            return Ok(Some(logits.shallow_clone()));
        }

        // A copy, since the next step overwrites the residual before this one has arrived.
        stages.send(&buffers.output.copy(), stages.group_rank() + 1)?;
        Ok(None)
    }

    fn embed(&self, step: &mut CudaGraphStep, tokens: &Tensor, positions: &Tensor) -> Result<()> {
        let model = self.model;
        let embed = &model.weights.embed;
        let StepBuffers { residual, partial, .. } = &mut step.buffers;
        // If the residual has a wider dtype than the weights, the embedding is computed in `partial` and then copied.
        let is_widened = residual.kind() != embed.kind();
        let x = if is_widened { &mut *partial } else { &mut *residual };

        if model.shard.tp.count == 1 {
            let _ = embed.index_select_out(x, 0, tokens);
            if let Some(LoraTerm { a, b }) = model.table_term(Table::Embedding) {
                add_product(x, &b.index_select(0, tokens), a);
            }
        } else {
            let vocabulary = model.shard.vocabulary(&model.config);
            let ids = tokens - vocabulary.start as i64;
            let is_local = ids.ge(0).logical_and(&ids.lt(vocabulary.len() as i64));
            let rows = model.embedding_rows(&ids.clamp(0, vocabulary.len() as i64 - 1));
            x.copy_(&(rows * is_local.unsqueeze(1)));
            model.groups.tensor.all_reduce(x, Combine::Sum)?;
        }

        if let Some(scale) = model.embed_scale() {
            let _ = x.g_mul_scalar_(scale);
        }
        if let Some(table) = &model.weights.positions {
            let _ = x.g_add_(&table.index_select(0, &(positions + &step.counter)));
        }
        if is_widened {
            residual.copy_(partial);
        }
        Ok(())
    }

    /// The work that a CUDA graph captures: the local layers, and on the last stage the final norm and the LM head.
    fn run_layers(&self, step: &CudaGraphStep) -> Result<()> {
        let model = self.model;
        let buffers = &step.buffers;
        let inputs = buffers.pass_inputs.iter().map(|(input, values)| (*input, values.shallow_clone()));
        let mut progress = StepProgress {
            residual: Residual::new(&buffers.residual),
            numbering: StateLayers::default(),
            tensor_ops: TensorOps::new(model.flat.kind(), inputs.collect()),
            write_logits: None,
            selected: vec![],
        };

        for (layer, params) in model.layout.descriptions.iter().zip(&model.weights.layers) {
            self.map_residual(&layer.prologue, params, &mut progress);
            // Parallel blocks both read the residual before either adds to it.
            let blocks_at_once = if layer.is_parallel { 2 } else { 1 };
            for blocks in layer.blocks.chunks(blocks_at_once) {
                for (block, input) in blocks.iter().zip(&buffers.inputs) {
                    self.read_residual(block, params, &mut progress, &mut input.shallow_clone())?;
                }
                for (block, input) in blocks.iter().zip(&buffers.inputs) {
                    let x = self.run_ops(block, params, input, step, &mut progress)?;
                    self.add_output(block, params, &x, buffers, &mut progress)?;
                }
            }
            self.map_residual(&layer.epilogue, params, &mut progress);
        }

        let StepProgress { mut residual, selected, .. } = progress;
        if !selected.is_empty() {
            let _ = Tensor::stack_out(&buffers.selected, &selected, 0);
        }
        if !model.shard.is_last() {
            let output = residual.flush();
            if output.data_ptr() != buffers.output.data_ptr() {
                buffers.output.shallow_clone().copy_(output);
            }
            return Ok(());
        }

        let config = &model.config;
        let mut normed = buffers.inputs[0].shallow_clone();
        let norm = model.weights.norm.as_ref();
        let norm = norm.map(|norm| BoundNorm { rule: &config.norm, weight: &norm.weight, bias: norm.bias.as_ref() });
        residual.norm_into(&self.gpu, norm, &mut normed)?;
        if let Some(scale) = config.state_scale() {
            let _ = normed.g_mul_scalar_(scale);
        }

        let mut logits = logits_into(&buffers.logits, &normed, &model.weights.head);
        if let Some(LoraTerm { a, b }) = model.table_term(Table::Head) {
            let low_rank = buffers.view(&buffers.low_rank, a.size()[0] as usize);
            add_product(&mut logits, &normed.mm_out(&low_rank, &a.tr()), &b.tr());
        }

        if let Some((cap, softcapped)) = config.logit_cap.zip(buffers.softcapped.as_ref()) {
            let mut softcapped = softcapped.shallow_clone();
            softcapped.copy_(&logits);
            let _ = softcapped.g_div_scalar_(cap).tanh_().g_mul_scalar_(cap);
        }
        Ok(())
    }

    /// Replaces the residual by the result of a prologue or an epilogue.
    fn map_residual(&self, ops: &ResidualOps, params: &[Weight], progress: &mut StepProgress) {
        if !ops.is_empty() {
            progress.residual = Residual::new(&self.residual_values(ops, params, progress)[ops.result]);
        }
    }

    /// Computes a block's input: the normed residual, or the mix of its streams.
    fn read_residual(
        &self,
        block: &Block,
        params: &[Weight],
        progress: &mut StepProgress,
        input: &mut Tensor,
    ) -> Launched {
        let Some(streams) = &block.streams else {
            let norm = block.norm.as_ref().map(|op| BoundNorm::new(op, params));
            return progress.residual.norm_into(&self.gpu, norm, input);
        };
        let values = self.residual_values(&streams.read, params, progress);
        input.copy_(&values[streams.read.result]);
        progress.write_logits = Some(values[streams.write_logits].shallow_clone());
        Ok(())
    }

    fn residual_values(&self, ops: &ResidualOps, params: &[Weight], progress: &mut StepProgress) -> Vec<Tensor> {
        let unfold = |op, x: &Tensor| self.history().unfold(progress.numbering.next(&Op::Unfold(op)), x);
        progress.tensor_ops.residual_values(ops, params, progress.residual.flush(), unfold)
    }

    fn history(&self) -> &TokenHistory {
        self.history.expect("layers that unfold have a history")
    }

    fn index_cache(&self) -> &IndexCache {
        self.index_cache.expect("layers with an indexer have its cache")
    }

    /// Runs a block's ops and returns the value that its output reads.
    fn run_ops(
        &self,
        block: &Block,
        params: &[Weight],
        input: &Tensor,
        step: &CudaGraphStep,
        progress: &mut StepProgress,
    ) -> Launched<Tensor> {
        let StepProgress { numbering, tensor_ops, .. } = progress;
        let buffers = &step.buffers;
        let mut values: Vec<Tensor> = block.widths.iter().map(|_| Tensor::new()).collect();
        values[INPUT] = input.shallow_clone();

        for node in block.decoding_ops() {
            let inputs = inputs_of(node, &values);
            let layer = numbering.next(&node.op);
            let mut out = buffers.view(&buffers.values[node.output], block.widths[node.output]);
            match &node.op {
                Op::Linear(op) => project(op, params, &inputs[0], buffers, &mut out),
                Op::Attention(op) => {
                    self.attention(op, params, layer, &inputs, step, &mut out)?;
                    if let Some(id) = op.lse {
                        values[id] = buffers.lse.shallow_clone();
                    }
                }
                Op::GatedDelta(op) => {
                    let states = self.states.expect("gated DeltaNet layers have states");
                    let weights = delta_weights(op, |id| params[id].matrix.dense());
                    let rows = &step.state_rows;
                    states.advance_on_gpu(&self.gpu, layer, &weights, rows, &inputs[0], &mut out)?;
                }
                Op::Unfold(_) => out = self.history().unfold(layer, &inputs[0]),
                op => out = tensor_ops.forward(op, params, &inputs, block.widths[node.output]),
            }
            values[node.output] = out;
        }

        let Some((attention, op)) = block.latent_attention() else {
            return Ok(values.swap_remove(block.result()));
        };
        let latent = LatentAttention::new(attention, op, params);
        let cached = attention.cached();
        let mut out = buffers.view(&buffers.temporaries[0], cached.shape.queries());
        self.attention(
            &cached,
            params,
            numbering.next(&Op::Attention(cached)),
            &[latent.absorb(&values)],
            step,
            &mut out,
        )?;
        Ok(latent.project_values(&out))
    }

    /// Adds a block's output to the residual.
    fn add_output(
        &self,
        block: &Block,
        params: &[Weight],
        x: &Tensor,
        buffers: &StepBuffers,
        progress: &mut StepProgress,
    ) -> Result<()> {
        // The output of a parallel block may be pending in `partial`, which this one overwrites.
        let mut residual = progress.residual.flush().shallow_clone();
        let is_plain_sum = block.post_norm.is_none() && block.streams.is_none();
        let is_fused = is_plain_sum && self.model.shard.tp.count == 1 && residual.kind() == x.kind();

        let mut row_parallel = |op: &LinearOp, x: &Tensor| {
            let linear = Linear::new(op, params);
            let mut sum = if is_fused {
                residual.addmm_(x, &linear.matrix().tr())
            } else {
                x.mm_out(&buffers.partial, &linear.matrix().tr())
            };
            add_lora(linear.term(), x, buffers, &mut sum);
            (sum, linear.bias())
        };

        let (mut sum, bias) = match &block.output {
            Output::Linear(op) => row_parallel(op, x),
            Output::Mlp(op) => {
                let mut up = buffers.view(&buffers.temporaries[0], op.up.outputs);
                let mut activated = buffers.view(&buffers.temporaries[1], op.width);
                project(&op.up, params, x, buffers, &mut up);
                match op.activation {
                    ActivationOp::Fused(gate) => activation::forward(&self.gpu, gate, &up, &mut activated)?,
                    ActivationOp::Function(_) => activated = mlp::activate(op, &up),
                }
                row_parallel(&op.down, &activated)
            }
            Output::Moe(op) => {
                let routes = moe::route(op, params, x);
                progress.selected.push(routes.experts.shallow_clone());
                (buffers.for_all_reduce(moe::forward(op, params, x, routes, None).0), None)
            }
        };

        // A fused projection has already accumulated into the residual.
        let is_added = sum.data_ptr() == residual.data_ptr();
        if !is_added {
            self.model.groups.tensor.all_reduce(&sum, Combine::Sum)?;
        }
        if let Some(bias) = bias {
            sum += bias;
        }
        if let Some(logits) = progress.write_logits.take() {
            progress.residual =
                Residual::new(&function::forward(StreamFunction::Write.into(), &[residual, sum, logits], &[]));
            return Ok(());
        }
        match &block.post_norm {
            None if is_added => {}
            None => progress.residual.add_later(sum),
            Some(op) => BoundNorm::new(op, params).add(&self.gpu, &sum, &mut residual)?,
        }
        Ok(())
    }

    /// Paged attention of op number `layer`. One kernel applies per-head QK norm and RoPE and writes the cache.
    fn attention(
        &self,
        op: &AttentionOp,
        params: &[Weight],
        layer: usize,
        inputs: &[Tensor],
        step: &CudaGraphStep,
        out: &mut Tensor,
    ) -> Launched {
        let projected = &inputs[0];
        let shape = &op.shape;
        let buffers = &step.buffers;
        let heads = [-1, shape.dim as i64];

        let mut qkv = projected.shallow_clone();
        let mut gates = None;
        if op.is_gated {
            let [queries, logits, rest] = gated_parts(shape, projected);
            qkv = buffers.view(&buffers.temporaries[0], shape.qkv());
            gates = Some(logits);
            qkv.narrow(1, 0, shape.queries() as i64).unflatten(1, heads).copy_(&queries);
            qkv.narrow(1, shape.queries() as i64, rest.size()[1]).copy_(&rest);
        }

        let mut queries = buffers.view(&buffers.temporaries[1], shape.queries());
        // The kernel that writes the cache can normalize each head, and gets the weights for that. A norm across all
        // heads is applied here instead.
        let norms = match &op.qk_norm {
            Some(norms) if op.norms_all_heads() => {
                // The buffers of the queries and of the output are still free.
                for (norm, mut part) in norms.iter().zip(queries_and_keys(shape, &qkv)) {
                    let [mut rows, mut normed] =
                        [&queries, &*out].map(|buffer| buffers.view(&buffer.view(-1), norm.width));
                    rows.copy_(&part);
                    BoundNorm::new(norm, params).write(&self.gpu, &rows, &mut normed)?;
                    part.copy_(&normed);
                }
                None
            }
            Some([q, k]) => Some(QkNormWeights {
                queries: Span::of(params[q.weight].tensor())?,
                keys: Span::of(params[k.weight].tensor())?,
                offset: q.rule.offset as f32,
                eps: q.rule.eps as f32,
            }),
            None => None,
        };

        let angles = op.rope.map(|index| &self.rope[index]);
        let angles = angles.map(|(table, dim)| Span::of(table).map(|table| RopeTable { table, dim: *dim }));
        let input = QkvInput { qkv: Span::of(&qkv)?, norms, angles: angles.transpose()? };

        let CacheLayer { view, tensor, .. } = self.layout.layers[layer];
        let tables = &step.tables[view];
        let cache = self.kv_cache.tensors(tensor);
        let counter = Span::of(&step.counter)?;
        let kv_layer = self.kv_cache.layer(tensor);
        let fallback = |path: FastPath| if path.is_enabled() { None } else { tables.plain.as_ref() };

        if let Some(rows) = fallback(FastPath::KvStore) {
            let per_head = op.qk_norm.as_ref().filter(|_| norms.is_some());
            let per_head = per_head.map(|both| both.each_ref().map(|n| (&n.rule, params[n.weight].tensor())));
            let rope = op.rope.map(|index| &self.rope[index]);
            rows.store(&step.counter, &qkv, per_head, rope, cache, &queries)?;
        } else {
            let queries = Out::of(&mut queries)?;
            tables.writes.store(&self.gpu, counter, &input, QkvOutput { queries, layer: kv_layer })?;
        }
        if let Some(index_values) = inputs.get(1) {
            self.index_cache().store(layer, index_values);
        }

        let mut lse = op.lse.map(|_| buffers.lse.shallow_clone());
        if let Some((indexer, sequences)) = op.indexer.zip(step.sparse.as_ref()) {
            SparseAttention { executor: self, shape, indexer, layer }.forward(sequences, &queries, &inputs[1], out);
        } else if let Some(rows) = fallback(FastPath::DecodeAttention) {
            let scores = kernel_scores(shape);
            rows.attend(&step.counter, &scores, cache, &queries, (out, lse.as_ref()));
        } else {
            let reads = &tables.reads;
            let mut scratch = buffers.scratch.narrow(0, 0, reads.scratch() as i64);
            let outputs = (Out::of(out)?, lse.as_mut().map(Out::of).transpose()?);
            let scratch = Out::of(&mut scratch)?;
            let queries = Span::of(&queries)?;
            reads.attend(&self.gpu, counter, kv_layer, scratch, queries, outputs)?;
        }

        if let Some(mut gates) = gates {
            let _ = out.unflatten(1, heads).g_mul_(&gates.sigmoid_());
        }
        Ok(())
    }
}

/// `out = x Wᵀ + b`.
fn project(op: &LinearOp, params: &[Weight], x: &Tensor, buffers: &StepBuffers, out: &mut Tensor) {
    let linear = Linear::new(op, params);
    let _ = x.mm_out(out, &linear.matrix().tr());
    add_lora(linear.term(), x, buffers, out);
    if let Some(bias) = linear.bias() {
        *out += bias;
    }
}

/// Adds a LoRA term, with `x Aᵀ` in a static buffer.
fn add_lora(term: Option<&LoraTerm>, x: &Tensor, buffers: &StepBuffers, out: &mut Tensor) {
    if let Some(LoraTerm { a, b }) = term {
        let low_rank = buffers.view(&buffers.low_rank, a.size()[0] as usize);
        let _ = out.addmm_(&x.mm_out(&low_rank, &a.tr()), &b.tr());
    }
}
