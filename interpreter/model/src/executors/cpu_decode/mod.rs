//! Executes layers for decoding on a CPU, on panels of rows: prefill and every decode step.
//!
//! The kernels compute each row alone, so a row's result does not depend on the batch. Collectives run between the jobs of the
//! thread pool, never inside one, where a waiting thread would hold up the others.

mod attention;
mod embedding;
mod latent;
mod mlp;
mod params;

use std::collections::HashMap;

use rlhf_checkpoint::layers::{
    Block, Function, INPUT, Layer, Node, Op, Output, PassInput, ResidualOps, SharedValue, StreamFunction,
};
use rlhf_comm::{Combine, Group};
use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::delta::States;
use rlhf_kernels::linear::{accumulate, project};
use rlhf_kernels::panel::Panels;
use rlhf_kernels::parallel;
use tch::{Kind, Tensor};

use super::history::TokenHistory;
use super::pass_inputs::PassTokens;
use super::{StateLayers, begin_states, delta_weights};
use crate::Model;
use crate::fault::Result;
use crate::ops::function;
use crate::vision::ImageRows;
use attention::CpuAttention;
use embedding::CpuEmbedding;
pub(crate) use embedding::CpuHead;
use mlp::CpuMlp;
use params::CpuParams;

/// A model's local layers with the state of all sequences.
pub(crate) struct CpuExecutor<'m> {
    model: &'m Model,
    /// None on later pipeline stages.
    embedding: Option<CpuEmbedding<'m>>,
    layers: Vec<(&'m Layer, CpuParams<'m>)>,
    work: CpuWorkspace,
}

/// The residual, the sequences' state, and the activations that all layers reuse.
struct CpuWorkspace {
    residual: Panels,
    /// The normed input of each block.
    inputs: [Panels; 2],
    /// The other values of a block.
    values: Vec<Panels>,
    /// A block's output before its all-reduce or its post-norm.
    partial: Panels,
    attention: CpuAttention,
    states: Option<States>,
    history: Option<TokenHistory>,
    pass_inputs: HashMap<PassInput, Panels>,
    shared: HashMap<SharedValue, Panels>,
    /// The logits by which the current block writes to the residual's streams.
    write_logits: Panels,
    mlp: CpuMlp,
    /// See [`Model::image_features`]. The rows of other tokens are zeros.
    image_features: Vec<Panels>,
}

impl<'m> CpuExecutor<'m> {
    pub fn new(model: &'m Model) -> Result<Self> {
        let layers = &model.layout.descriptions;
        let hidden = || Panels::new(model.config.hidden);
        let bind = |(layer, params): (&'m Layer, &'m Vec<_>)| Ok((layer, CpuParams::new(layer, params)?));
        let value_counts = layers.iter().flat_map(Layer::op_lists).map(|(_, widths)| widths.len());

        Ok(CpuExecutor {
            model,
            embedding: CpuEmbedding::new(model)?,
            layers: layers.iter().zip(&model.weights.layers).map(bind).collect::<Result<_>>()?,
            work: CpuWorkspace {
                residual: hidden(),
                inputs: [hidden(), hidden()],
                values: vec![Panels::new(0); value_counts.max().unwrap_or(0)],
                partial: hidden(),
                attention: CpuAttention::new(model),
                states: model.recurrent_states(),
                history: TokenHistory::new(model, Kind::Float),
                pass_inputs: HashMap::new(),
                shared: HashMap::new(),
                write_logits: Panels::default(),
                mlp: CpuMlp::default(),
                image_features: vec![],
            },
        })
    }

    /// The residual after the last [`CpuExecutor::forward`].
    pub fn residual(&self) -> &Panels {
        &self.work.residual
    }

    /// The experts that the last [`CpuExecutor::forward`] has selected, i64 `[local MoE layers, tokens, k]`.
    pub fn selected_experts(&self) -> Tensor {
        Tensor::from_slice(&self.work.mlp.selected).view(self.model.selection_shape(self.work.residual.rows() as i64))
    }

    /// The capacity of the KV pages in use.
    pub fn allocated_tokens(&self) -> usize {
        self.work.attention.layout.allocated_tokens(self.work.attention.cache.table())
    }

    /// Copies the keys and values of the first `tokens` tokens of slot `from` to the empty slot `to`.
    pub fn fork(&mut self, from: usize, to: usize, tokens: usize) {
        let CpuAttention { cache, layout, index_cache, .. } = &mut self.work.attention;
        layout.slots(from).zip(layout.slots(to)).for_each(|(from, to)| cache.copy(from, to, tokens));
        if let Some(index_cache) = index_cache {
            index_cache.fork(cache.table(), from, to, tokens);
        }
    }

    /// Copies the recurrent state and the token history of a slot, which are those after its last token.
    pub fn copy_state(&mut self, from: usize, to: usize) {
        if let Some(states) = &mut self.work.states {
            states.begin(to, Some(from));
        }
        if let Some(history) = &mut self.work.history {
            history.begin(to, Some(from));
        }
    }

    /// Frees the state of a slot.
    pub fn release(&mut self, slot: usize) {
        let CpuAttention { cache, layout, .. } = &mut self.work.attention;
        layout.slots(slot).for_each(|slot| cache.release(slot));
        if let Some(states) = &mut self.work.states {
            states.release(slot);
        }
        if let Some(history) = &mut self.work.history {
            history.release(slot);
        }
    }

    /// Runs the local layers on `tokens`, and sends the residual on to the next pipeline stage. `places` gives the
    /// position and the cache slot of each token.
    pub fn forward(&mut self, tokens: &[u32], places: &[TokenSlot], images: &ImageRows) -> Result<()> {
        let stages = &*self.model.groups.stages;
        let tp_group = &*self.model.groups.tensor;
        let tp_group = if tp_group.members().len() > 1 { Some(tp_group) } else { None };
        let work = &mut self.work;
        let layers = &self.layers;

        begin_states(&mut work.states, places);
        work.attention.reserve(&self.model.config, places, images);
        work.image_features = embedding::image_features(self.model, images, places.len())?;
        let [input_width, _] = self.model.stage_widths();
        work.residual.widen(input_width);
        work.residual.resize(places.len());
        work.mlp.selected.clear();

        if let Some(history) = &mut work.history {
            let recent = &history.advance(self.model, tokens, places);
            let positions = &Vec::from_iter(places.iter().map(|place| place.position as i64));
            let inputs = self.model.pass_inputs(&PassTokens { recent, positions, images }, Kind::Float)?;
            work.pass_inputs = inputs.iter().map(|(input, values)| (*input, to_panels(values))).collect();
        }

        match &self.embedding {
            Some(embedding) => {
                embedding.forward(tokens, places, &mut work.residual);
                all_reduce(tp_group, &mut work.residual)?;
                // No rank has an embedding for the id of an image token.
                if let Some(features) = work.image_features.first() {
                    work.residual.add(features);
                }
            }
            None => {
                let received = Panels::empty_tensor(places.len(), work.residual.features());
                stages.receive(&received, stages.group_rank() - 1)?;
                work.residual.copy_tensor(&received);
            }
        }

        // Without collectives, all layers can run as one job of the thread pool.
        match tp_group {
            None => parallel::run(|| work.run_layers(layers, places, None))?,
            Some(_) => work.run_layers(layers, places, tp_group)?,
        }

        if !self.model.shard.is_last() {
            // The send completes in the background, while this stage works on other rows.
            stages.send(&work.residual.to_tensor(), stages.group_rank() + 1)?;
        }
        Ok(())
    }
}

impl CpuWorkspace {
    fn run_layers(
        &mut self,
        layers: &[(&Layer, CpuParams)],
        places: &[TokenSlot],
        tp_group: Option<&dyn Group>,
    ) -> rlhf_comm::Result<()> {
        let mut numbering = StateLayers::default();
        for (index, (layer, params)) in layers.iter().enumerate() {
            self.map_residual(&layer.prologue, params, places, &mut numbering);
            // Parallel blocks share one all-reduce.
            let blocks_at_once = if layer.is_parallel { 2 } else { 1 };
            for blocks in layer.blocks.chunks(blocks_at_once) {
                self.add_blocks(blocks, params, places, &mut numbering, tp_group)?;
            }
            self.map_residual(&layer.epilogue, params, places, &mut numbering);

            // Entry 0 was added to the embedding. Some vision towers have further features for the first layers.
            if let Some(features) = self.image_features.get(index + 1) {
                self.residual.add(features);
            }
        }
        Ok(())
    }

    /// Adds the outputs of blocks that read the same residual.
    fn add_blocks(
        &mut self,
        blocks: &[Block],
        params: &CpuParams,
        places: &[TokenSlot],
        numbering: &mut StateLayers,
        tp_group: Option<&dyn Group>,
    ) -> rlhf_comm::Result<()> {
        let Block { post_norm, streams, .. } = &blocks[0];
        // With nothing to do in between, the output accumulates straight into the residual.
        let adds_in_place = tp_group.is_none() && post_norm.is_none() && streams.is_none();

        parallel::run(|| {
            if let Some(streams) = streams {
                self.run_residual_ops(&streams.read, params, places, numbering);
                self.inputs[0].clone_from(&self.values[streams.read.result]);
                self.write_logits.clone_from(&self.values[streams.write_logits]);
            } else {
                for (block, input) in blocks.iter().zip(&mut self.inputs) {
                    params.norm(block.norm.as_ref(), &self.residual, input);
                }
            }
            if !adds_in_place {
                self.partial.clear(places.len());
            }

            for (position, block) in blocks.iter().enumerate() {
                std::mem::swap(&mut self.inputs[position], &mut self.values[INPUT]);
                self.run_ops(block, params, places, numbering);
                let sum = if adds_in_place { &mut self.residual } else { &mut self.partial };
                let x = &self.values[block.result()];
                match &block.output {
                    Output::Linear(op) => accumulate(x, &params.linear(op), sum),
                    Output::Mlp(op) => self.mlp.add(op, params, x, sum),
                    Output::Moe(op) => self.mlp.add_moe(op, params, x, sum),
                }
                std::mem::swap(&mut self.inputs[position], &mut self.values[INPUT]);
            }
        });
        if adds_in_place {
            return Ok(());
        }

        all_reduce(tp_group, &mut self.partial)?;
        if streams.is_some() {
            let inputs = [&self.residual.clone(), &self.partial, &self.write_logits];
            row_by_row(StreamFunction::Write.into(), &inputs, &[], &mut self.residual);
        } else {
            params.norm(post_norm.as_ref(), &self.partial, &mut self.inputs[0]);
            self.residual.add(&self.inputs[0]);
        }
        Ok(())
    }

    /// Replaces the residual by the result of a prologue or an epilogue.
    fn map_residual(
        &mut self,
        ops: &ResidualOps,
        params: &CpuParams,
        places: &[TokenSlot],
        numbering: &mut StateLayers,
    ) {
        if !ops.is_empty() {
            parallel::run(|| self.run_residual_ops(ops, params, places, numbering));
            std::mem::swap(&mut self.residual, &mut self.values[ops.result]);
        }
    }

    fn run_residual_ops(
        &mut self,
        ops: &ResidualOps,
        params: &CpuParams,
        places: &[TokenSlot],
        numbering: &mut StateLayers,
    ) {
        self.values[INPUT].clone_from(&self.residual);
        for node in &ops.ops {
            self.run_node(node, ops.widths[node.output], params, places, numbering.next(&node.op));
        }
    }

    fn run_ops(&mut self, block: &Block, params: &CpuParams, places: &[TokenSlot], numbering: &mut StateLayers) {
        for node in block.decoding_ops() {
            self.run_node(node, block.widths[node.output], params, places, numbering.next(&node.op));
        }

        if let Some((attention, op)) = block.latent_attention() {
            let cached = attention.cached();
            let mut qkv = latent::absorb(op, &cached.shape, params, &self.values);
            let mut out = Panels::new(cached.shape.queries());
            self.attention.forward(&cached, params, numbering.next(&Op::Attention(cached)), &mut qkv, &[], &mut out);
            self.values[block.result()] = latent::project_values(op, &cached.shape, params, &out);
        }
    }

    /// Runs an op whose output has `width` columns. `layer` is its index among the ops of its kind.
    fn run_node(&mut self, node: &Node, width: usize, params: &CpuParams, places: &[TokenSlot], layer: usize) {
        let (values, rest) = self.values.split_at_mut(node.output);
        let out = &mut rest[0];
        out.widen(width);

        match &node.op {
            Op::Linear(op) => project(&values[node.inputs[0]], &params.linear(op), out),
            Op::Attention(op) => {
                let run_indexer = |indexer| self.attention.hidden_keys(&indexer, layer, &values[node.inputs[1]]);
                let hidden_keys = op.indexer.map_or(vec![], run_indexer);
                self.attention.forward(op, params, layer, &mut values[node.inputs[0]], &hidden_keys, out);
                if let Some(id) = op.lse {
                    values[id].clone_from(&self.attention.lse);
                }
            }
            Op::GatedDelta(op) => {
                let slots: Vec<usize> = places.iter().map(|place| place.own.slot).collect();
                let states = self.states.as_mut().expect("gated DeltaNet layers have states");
                let weights = delta_weights(op, |id| params.vector(id));
                states.advance(layer, &weights, &slots, &values[node.inputs[0]], out);
            }
            Op::Function(function, ids) => {
                let inputs: Vec<&Panels> = node.inputs.iter().map(|id| &values[*id]).collect();
                let vectors: Vec<Tensor> = ids.iter().map(|id| Tensor::from_slice(params.vector(*id))).collect();
                row_by_row(*function, &inputs, &vectors, out);
            }
            Op::Input(input) => out.clone_from(&self.pass_inputs[input]),
            Op::Unfold(_) => {
                let history = self.history.as_ref().expect("layers that unfold have a history");
                *out = to_panels(&history.unfold(layer, &to_matrix(&values[node.inputs[0]])));
            }
            Op::Share(value) => {
                out.clone_from(&values[node.inputs[0]]);
                self.shared.insert(*value, out.clone());
            }
            Op::ReadShared { value, first_column } => {
                out.resize(places.len());
                out.copy_features(0, &self.shared[value], *first_column..first_column + width);
            }
        }
    }
}

/// Panels as f32 `[rows, features]`.
fn to_matrix(panels: &Panels) -> Tensor {
    Tensor::from_slice(&panels.to_rows()).view([-1, panels.features() as i64])
}

fn to_panels(matrix: &Tensor) -> Panels {
    Panels::from_rows(&Vec::try_from(matrix.view(-1)).expect("a vector of floats"), matrix.size()[1] as usize)
}

/// Applies a function to each row alone, since libtorch may round an element differently at another place in a batch.
fn row_by_row(function: Function, inputs: &[&Panels], params: &[Tensor], out: &mut Panels) {
    out.resize(inputs[0].rows());
    let mut result = vec![0f32; out.features()];
    for r in 0..out.rows() {
        let row = |input: &&Panels| Tensor::from_slice(&input.row(r).collect::<Vec<_>>()).unsqueeze(0);
        let rows: Vec<Tensor> = inputs.iter().map(row).collect();
        function::forward(function, &rows, params).copy_data(&mut result, out.features());
        out.set_row(r, result.iter().copied());
    }
}

fn all_reduce(group: Option<&dyn Group>, x: &mut Panels) -> rlhf_comm::Result<()> {
    if let Some(group) = group {
        let sum = x.to_tensor();
        group.all_reduce(&sum, Combine::Sum)?;
        x.copy_tensor(&sum);
    }
    Ok(())
}
