//! Executes layers for decoding on a CPU, on panels of rows: prefill and every decode step.
//!
//! The kernels compute each row alone, so a row's result does not depend on the batch. Collectives run between the jobs of the
//! thread pool, never inside one, where a waiting thread would hold up the others.

mod attention;
mod embedding;
mod latent;
mod mlp;
mod params;

use rlhf_checkpoint::layers::{Block, Function, INPUT, Layer, Op, Output};
use rlhf_comm::{Combine, Group};
use rlhf_kernels::attention::TokenSlot;
use rlhf_kernels::delta::States;
use rlhf_kernels::linear::{accumulate, project};
use rlhf_kernels::panel::Panels;
use rlhf_kernels::parallel;
use tch::Tensor;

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
    mlp: CpuMlp,
    /// See [`Model::image_features`]. The rows of other tokens are zeros.
    image_features: Vec<Panels>,
}

impl<'m> CpuExecutor<'m> {
    pub fn new(model: &'m Model) -> Result<Self> {
        let layers = &model.layout.descriptions;
        let hidden = || Panels::new(model.config.hidden);
        let bind = |(layer, params): (&'m Layer, &'m Vec<_>)| Ok((layer, CpuParams::new(layer, params)?));
        let value_counts = model.blocks().map(|block| block.widths.len());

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

    /// Copies the first `tokens` tokens of slot `from` to the empty slot `to`. With recurrent states, these must be all its tokens.
    pub fn fork(&mut self, from: usize, to: usize, tokens: usize) {
        let CpuAttention { cache, layout, .. } = &mut self.work.attention;
        layout.slots(from).zip(layout.slots(to)).for_each(|(from, to)| cache.copy(from, to, tokens));
        if let Some(states) = &mut self.work.states {
            states.begin(to, Some(from));
        }
    }

    /// Frees the state of a slot.
    pub fn release(&mut self, slot: usize) {
        let CpuAttention { cache, layout, .. } = &mut self.work.attention;
        layout.slots(slot).for_each(|slot| cache.release(slot));
        if let Some(states) = &mut self.work.states {
            states.release(slot);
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
        work.residual.resize(places.len());
        work.mlp.selected.clear();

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
            // Parallel blocks share one all-reduce.
            let blocks_at_once = if layer.is_parallel { 2 } else { 1 };
            for blocks in layer.blocks.chunks(blocks_at_once) {
                let post_norm = blocks[0].post_norm.as_ref();
                // Without an all-reduce or a post-norm, the output accumulates straight into the residual.
                let adds_in_place = tp_group.is_none() && post_norm.is_none();

                parallel::run(|| {
                    for (block, input) in blocks.iter().zip(&mut self.inputs) {
                        params.norm(block.norm.as_ref(), &self.residual, input);
                    }
                    if !adds_in_place {
                        self.partial.clear(places.len());
                    }

                    for (position, block) in blocks.iter().enumerate() {
                        std::mem::swap(&mut self.inputs[position], &mut self.values[INPUT]);
                        self.run_ops(block, params, places, &mut numbering);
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

                if !adds_in_place {
                    all_reduce(tp_group, &mut self.partial)?;
                    params.norm(post_norm, &self.partial, &mut self.inputs[0]);
                    self.residual.add(&self.inputs[0]);
                }
            }

            // Entry 0 was added to the embedding. Some vision towers have further features for the first layers.
            if let Some(features) = self.image_features.get(index + 1) {
                self.residual.add(features);
            }
        }
        Ok(())
    }

    fn run_ops(&mut self, block: &Block, params: &CpuParams, places: &[TokenSlot], numbering: &mut StateLayers) {
        for node in block.decoding_ops() {
            let (values, rest) = self.values.split_at_mut(node.output);
            let out = &mut rest[0];
            let layer = numbering.next(&node.op);
            out.widen(block.widths[node.output]);
            match &node.op {
                Op::Linear(op) => project(&values[node.inputs[0]], &params.linear(op), out),
                Op::Attention(op) => {
                    let x = &mut values[node.inputs[0]];
                    self.attention.forward(op, params, layer, x, out);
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
            }
        }

        if let Some((attention, op)) = block.latent_attention() {
            let cached = attention.cached();
            let mut qkv = latent::absorb(op, &cached.shape, params, &self.values);
            let mut out = Panels::new(cached.shape.queries());
            self.attention.forward(&cached, params, numbering.next(&Op::Attention(cached)), &mut qkv, &mut out);
            self.values[block.result()] = latent::project_values(op, &cached.shape, params, &out);
        }
    }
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
