//! Executes layers on packed tokens as libtorch tensors: scoring, training and prefill on a GPU.
//!
//! The backward pass walks the same ops in reverse. Weight gradients accumulate straight into the flat gradient buffer, and
//! the outputs of norms and activations are recomputed instead of saved.

mod residual;

use std::cell::{LazyCell, OnceCell};
use std::collections::HashMap;

use rlhf_checkpoint::layers::{AttentionOp, Block, INPUT, LinearOp, MoeOp, Op, Output, UnfoldOp};
use rlhf_comm::Combine;
use rlhf_kernels::delta::ChunkedDelta;
use rlhf_plan::token_exchange::Chunking;
use tch::{Kind, Tensor};

use super::delta_weights;
use super::pass_inputs::PassTokens;
use super::tensor_ops::{TensorOps, accumulate};
use crate::fault::unwind_if_failed;
use crate::ops::attention::{AttentionInputs, PackedAttention, SavedAttention};
use crate::ops::embedding::EmbeddingLookup;
use crate::ops::linear::{GradBuffer, Linear, Weight};
use crate::ops::moe::{self, SavedMoe};
use crate::ops::rope::RopeTables;
use crate::ops::router::Multiplicity;
use crate::ops::unfold::{PackedUnfold, Predecessors};
use crate::ops::{Mode, biased, expect_kernel, mlp, norm};
use crate::parallel::expert_parallel::ExpertReplicas;
use crate::parallel::tensor_parallel::TensorParallel;
use crate::params::gradients::Gradients;
use crate::passes::token_shard::TokenShard;
use crate::routing_replay::SampledRouting;
use crate::sizes::SIZES;
use crate::{Model, Packed, ProcessGroups, RouterStats, unwind_if_lost};
use residual::SavedStreams;

/// Everything about one packed batch that its layers share.
#[derive(Debug)]
pub struct TrainExecutor {
    tp: TensorParallel,
    /// The dtype of activations; the residual may be wider.
    kind: Kind,
    /// The model's groups, if replicas divide its experts.
    expert_replicas: Option<ProcessGroups>,
    /// Tokens of the largest pass among the expert-parallel replicas, all-reduced at first use.
    max_tokens: OnceCell<i64>,
    /// The division of the tokens that expert-parallel replicas exchange.
    chunking: Chunking,
    embedding: EmbeddingLookup,
    rope: RopeTables,
    /// One plan for each distinct shape of attention.
    attention: Vec<PackedAttention>,
    delta: Option<ChunkedDelta>,
    unfolds: HashMap<UnfoldOp, PackedUnfold>,
    tensor_ops: TensorOps,
    /// The tokens whose outputs are read. The last block computes no others.
    read: Option<Tensor>,
    /// The weights of the tokens in the router's statistics, unless all are 1.
    multiplicity: Option<Multiplicity>,
    shard: Option<TokenShard>,
    sampled_routing: Option<SampledRouting>,
}

/// A callback by which prefill connects a pass to the KV cache and the recurrent states. Its tensors depend on the op:
///
/// * Attention passes its queries, keys and values after RoPE, and then any index values.
/// * A gated DeltaNet and an unfolding pass their input.
/// * MLA's up projection passes the latents, before the attention op that they belong to.
///
/// The hook returns `None` to let the executor compute the op. Otherwise it returns the op's output, with attention's
/// log-sum-exp if the op asks for it.
pub type StateHook<'h> = &'h mut dyn FnMut(&Op, &[Weight], &[&Tensor]) -> Option<(Tensor, Option<Tensor>)>;

/// By-products of a forward pass.
#[derive(Default)]
pub struct Observers<'o> {
    pub router_stats: Option<&'o mut RouterStats>,
    pub state: Option<StateHook<'o>>,
    /// Receives the experts that each MoE layer's router selects, `[tokens, k]`, also where others are replayed.
    pub selected: Option<&'o mut Vec<Tensor>>,
}

/// The activations that a backward pass needs.
#[derive(Debug)]
pub struct Activations {
    layers: Vec<SavedLayer>,
    pub(crate) router_stats: RouterStats,
}

#[derive(Debug)]
enum SavedLayer {
    Blocks(SavedBlocks),
    /// The layer's input, under activation recomputation.
    Input(Tensor),
}

#[derive(Debug)]
struct SavedBlocks {
    /// The input of the prologue, if it has ops.
    prologue: Option<Tensor>,
    blocks: Vec<SavedBlock>,
    /// The input of the epilogue, if it has ops.
    epilogue: Option<Tensor>,
}

#[derive(Debug)]
struct SavedBlock {
    streams: Option<SavedStreams>,
    /// The residual that the block read, or the mix of its streams.
    input: Tensor,
    values: Vec<Option<Tensor>>,
    /// The activations of each attention op, in order.
    attention: Vec<SavedAttention>,
    output: SavedOutput,
    /// Input of the post-norm.
    unnormed: Option<Tensor>,
}

#[derive(Debug)]
enum SavedOutput {
    Linear,
    /// Output of the up projection.
    Mlp(Tensor),
    Moe(Box<SavedMoe>),
}

impl TrainExecutor {
    /// Plans a pass over these packed tokens.
    pub fn new(model: &Model, packed: &Packed) -> TrainExecutor {
        TrainExecutor::continuing(model, packed, &model.recent_tokens(packed))
    }

    /// Plans a pass whose sequences may have begun earlier. `recent` is [`PassTokens::recent`] of all packed tokens.
    pub(super) fn continuing(model: &Model, packed: &Packed, recent: &[Vec<u32>]) -> TrainExecutor {
        crate::counts::computed(&model.config, packed.positions.iter().map(|position| *position as usize));
        if model.config.head == crate::HeadKind::Language {
            crate::counts::logits(packed.distinct.numel());
        }
        let tp = TensorParallel::new(&model.groups, packed.len());
        let device = model.device();
        let context = packed.shard.as_ref().map(|shard| &shard.tokens);
        let options = (model.flat.kind(), device);
        let plan = |op| PackedAttention::new(op, &packed.branches, context, options);

        let local = tp.local_range();
        let recent = &recent[local.start as usize..local.end as usize];
        let tokens = PassTokens { recent, positions: &packed.positions, images: &packed.images };
        let mut inputs = unwind_if_failed(model.pass_inputs(&tokens, model.flat.kind()));
        inputs.values_mut().for_each(|input| *input = input.to_device(device));

        let predecessors = LazyCell::new(|| Predecessors::new(&packed.branches));
        let mut unfolds = HashMap::new();
        for op in model.ops() {
            if let Op::Unfold(op) = op {
                unfolds.entry(*op).or_insert_with(|| PackedUnfold::new(*op, &predecessors, device));
            }
        }

        TrainExecutor {
            embedding: EmbeddingLookup::new(model, packed, &tp),
            tp,
            kind: model.flat.kind(),
            expert_replicas: model.exchanges_tokens().then(|| model.groups.clone()),
            max_tokens: OnceCell::new(),
            chunking: Chunking {
                is_on_gpu: device.is_cuda(),
                has_nf4_experts: model.is_nf4(),
                chunk_cost: SIZES.exchange_chunk_cost,
            },
            rope: RopeTables::with_images(&model.config, &packed.positions, &packed.images, device),
            attention: model.distinct_attention_ops().into_iter().map(plan).collect(),
            delta: model
                .delta_ops()
                .next()
                .map(|op| ChunkedDelta::new(op.shape, &packed.branches, options))
                .map(expect_kernel),
            unfolds,
            tensor_ops: TensorOps::new(model.flat.kind(), inputs),
            read: None,
            multiplicity: model.config.routing.as_ref().and_then(|_| Multiplicity::of(&packed.multiplicity, device)),
            shard: packed.shard.clone(),
            sampled_routing: SampledRouting::new(model, &packed.routing),
        }
    }

    /// Plans a pass whose output is read only at `rows`.
    pub fn reading(model: &Model, packed: &Packed, rows: &Tensor) -> TrainExecutor {
        // The load-balancing loss reads all tokens, and sequence parallelism divides them among ranks.
        let can_skip_rows = model.shard.is_last() && model.config.routing.is_none() && !model.groups.layout.sp;
        let distinct_rows = || {
            let is_read = Tensor::zeros([packed.len()], (Kind::Bool, model.device()));
            is_read.index_fill(0, rows, 1).nonzero().view(-1)
        };
        TrainExecutor { read: can_skip_rows.then(distinct_rows), ..TrainExecutor::new(model, packed) }
    }

    /// The residual after the last local layer, `[tokens, hidden]`, before the final norm. A pipeline stage also sends it on.
    pub fn forward(&self, model: &Model, mut observers: Observers) -> Tensor {
        let mut x = self.input(model);
        for (index, params) in model.layers(0..model.layout.layers.len()) {
            (x, _) = self.layer(model, index, &params, x, Mode::Inference, &mut observers);
        }
        self.output(model, x)
    }

    /// [`TrainExecutor::forward`], with the activations for [`TrainExecutor::backward`].
    pub fn forward_saving(&self, model: &Model) -> (Tensor, Activations) {
        let mut x = self.input(model);
        let mut layers = vec![];
        let mut router_stats = RouterStats::default();
        let recomputes = model.groups.layout.recompute || self.max_tokens() as usize > model.recompute_above;
        let mode = if recomputes { Mode::Inference } else { Mode::Training };

        let mut selected = vec![];
        let mut observers = Observers {
            router_stats: Some(&mut router_stats),
            state: None,
            selected: self.sampled_routing.is_some().then_some(&mut selected),
        };

        for (index, params) in model.layers(0..model.layout.layers.len()) {
            let input = x.shallow_clone();
            let (output, mut saved) = self.layer(model, index, &params, input, mode, &mut observers);
            for attention in saved.blocks.iter_mut().flat_map(|block| &mut block.attention) {
                attention.gathered = None;
            }
            layers.push(match mode {
                Mode::Inference => SavedLayer::Input(x),
                Mode::Training => SavedLayer::Blocks(saved),
            });
            x = output;
        }

        if let Some(sampled) = &self.sampled_routing {
            router_stats.differences.push(sampled.differences(&model.stack_selected(&selected, self.tp.tokens())));
        }
        let saved = Activations { layers, router_stats };
        (self.output(model, x), saved)
    }

    /// Accumulates the gradients of all parameters below the final norm, and frees activations layer by layer.
    ///
    /// `d_output` is the gradient of the residual after the last layer; earlier pipeline stages receive theirs. `all_routes`
    /// covers all micro-batches of the update, where there are several.
    pub fn backward(
        &self,
        model: &Model,
        grads: &mut Gradients,
        saved: Activations,
        d_output: Option<Tensor>,
        all_routes: Option<RouterStats>,
    ) {
        let mut d_x = match d_output {
            Some(d_output) => self.tp.local_rows(&d_output).contiguous(),
            None => {
                let d_x = self.empty_residual(model, self.kind);
                model.receive_residual_gradient(&d_x);
                d_x
            }
        };

        let is_filler = self.shard.as_ref().is_some_and(|shard| shard.is_filler);
        let balance = if is_filler { None } else { model.config.balance() };
        let d_balance = balance.and_then(|weight| {
            let d_balance = all_routes.unwrap_or(saved.router_stats).gradient()?;
            Some((d_balance * weight).to_device(model.device()))
        });

        let layers = model.layers((0..saved.layers.len()).rev());
        for ((index, params), saved) in layers.zip(saved.layers.into_iter().rev()) {
            let blocks = match saved {
                SavedLayer::Blocks(blocks) => blocks,
                SavedLayer::Input(x) => {
                    let no_observers = &mut Observers::default();
                    self.layer(model, index, &params, x, Mode::Training, no_observers).1
                }
            };
            d_x = self.layer_backward(model, index, (&params, &grads.layer(index)), &blocks, d_x, d_balance.as_ref());
            grads.finish(index);
        }

        if model.shard.is_first() {
            self.embedding.backward(model, grads, &self.tp, &d_x);
        } else {
            model.send_residual_gradient(&d_x);
        }
        grads.wait();
    }

    /// The number of tokens in this pass. Replicas that exchange tokens or keys take their maximum, since they must
    /// agree on recomputation.
    fn max_tokens(&self) -> i64 {
        let Some(groups) = &self.expert_replicas else {
            let shard = self.shard.as_ref();
            return shard.map_or(self.tp.tokens(), |shard| shard.tokens.width);
        };

        // Context parallelism ties further replicas to these.
        let group = match groups.layout.cp {
            1 => &groups.experts,
            _ => &groups.data,
        };
        *self.max_tokens.get_or_init(|| {
            let tokens = Tensor::from_slice(&[self.tp.tokens()]);
            unwind_if_lost(group.all_reduce(&tokens, Combine::Max));
            tokens.int64_value(&[0])
        })
    }

    /// The expert-parallel replicas that the tokens `x` are dispatched to, if any.
    fn expert_replicas(&self, op: &MoeOp, x: &Tensor) -> Option<ExpertReplicas<'_>> {
        let groups = self.expert_replicas.as_ref()?;
        let chunks = self.chunking.chunks(|| {
            let rows = (self.max_tokens() as usize).div_ceil(groups.layout.tp) * op.router.top_k;
            rows * x.size()[1] as usize * x.kind().elt_size_in_bytes()
        });
        Some(ExpertReplicas { groups, chunks })
    }

    fn layer(
        &self,
        model: &Model,
        index: usize,
        params: &[Weight],
        input: Tensor,
        mode: Mode,
        observers: &mut Observers,
    ) -> (Tensor, SavedBlocks) {
        let layer = &model.layout.descriptions[index];
        let (input, prologue) = self.map_residual(&layer.prologue, params, input, observers);

        let mut x = input.shallow_clone();
        let mut blocks = vec![];
        for (position, block) in layer.blocks.iter().enumerate() {
            let rows = self.rows(model, index, position);
            let residual = select_rows(&x, rows);
            let block_input = if layer.is_parallel { select_rows(&input, rows) } else { residual.shallow_clone() };
            let (output, saved) = match &block.streams {
                Some(streams) => self.block_on_streams((block, streams), params, residual, mode, observers),
                None => self.block(block, params, block_input, Some(&residual), mode, observers),
            };
            x = replace_rows(&x, rows, output);
            blocks.push(saved);
        }

        let (x, epilogue) = self.map_residual(&layer.epilogue, params, x, observers);
        (self.embedding.after_layer(index, x), SavedBlocks { prologue, blocks, epilogue })
    }

    /// The gradient of a layer's input, given that of its output, which it may overwrite.
    fn layer_backward(
        &self,
        model: &Model,
        index: usize,
        (params, grads): (&[Weight], &[GradBuffer]),
        saved: &SavedBlocks,
        d_x: Tensor,
        d_balance: Option<&Tensor>,
    ) -> Tensor {
        let layer = &model.layout.descriptions[index];
        let mut d_x = self.map_residual_backward(&layer.epilogue, (params, grads), saved.epilogue.as_ref(), d_x);

        let mut pending = vec![];
        for (position, block) in layer.blocks.iter().enumerate().rev() {
            let rows = self.rows(model, index, position);
            let saved = &saved.blocks[position];
            let d_out = select_rows(&d_x, rows);
            if let Some(streams) = &block.streams {
                let d_input =
                    self.block_on_streams_backward((block, streams), (params, grads), saved, d_out, d_balance);
                d_x = replace_rows(&d_x, rows, d_input);
                continue;
            }

            let d_normed = self.block_backward(block, (params, grads), saved, &d_out, d_balance);
            pending.push((block, saved, rows, d_normed));

            // Parallel blocks all start from the gradient of the layer's output.
            if layer.is_parallel && position > 0 {
                continue;
            }
            while let Some((block, saved, rows, d_normed)) = pending.pop() {
                let mut d_input = select_rows(&d_x, rows);
                match &block.norm {
                    Some(op) => norm::backward(op, params, grads, &saved.input, &d_normed, &mut d_input),
                    None => d_input += d_normed,
                }
                d_x = replace_rows(&d_x, rows, d_input);
            }
        }
        self.map_residual_backward(&layer.prologue, (params, grads), saved.prologue.as_ref(), d_x)
    }

    /// A block's output for `input`, plus the `residual` if there is one.
    fn block(
        &self,
        block: &Block,
        params: &[Weight],
        input: Tensor,
        residual: Option<&Tensor>,
        mode: Mode,
        observers: &mut Observers,
    ) -> (Tensor, SavedBlock) {
        let mut values: Vec<Option<Tensor>> = block.widths.iter().map(|_| None).collect();
        let is_saved = |value| mode == Mode::Training && block.saves(value);
        let mut attention = vec![];

        values[INPUT] = Some(self.tp.gather(&self.normed(block, params, &input)));
        for (position, node) in block.ops.iter().enumerate() {
            let mut inputs: Vec<Tensor> = node.inputs.iter().map(|id| value(&values, *id)).collect();
            for &id in &node.inputs {
                if !is_saved(id) && !block.reads_later(position, id) {
                    values[id] = None;
                }
            }

            let mut state_hook = |state: &[&Tensor]| observers.state.as_mut()?(&node.op, params, state);
            values[node.output] = Some(match &node.op {
                Op::Linear(op) => {
                    if block.latent_attention().is_some_and(|(_, mla)| mla.latent == node.inputs[0]) {
                        let _ = state_hook(&[&inputs[0]]);
                    }
                    Linear::new(op, params).forward(&inputs[0])
                }
                Op::Unfold(op) => self.unfold(*op, &inputs[0], observers),
                Op::GatedDelta(op) => match state_hook(&[&inputs[0]]) {
                    Some((out, _)) => out,
                    None => {
                        let weights = delta_weights(op, |id| params[id].matrix.dense());
                        expect_kernel(self.delta().forward(&inputs[0], &weights))
                    }
                },
                Op::Attention(op) => {
                    let projected = inputs.remove(0);
                    let index_values = inputs.first().map(Tensor::shallow_clone);
                    let cache_hook = |qkv: &Tensor| state_hook(&Vec::from_iter([qkv].into_iter().chain(&inputs)));
                    let x = AttentionInputs { projected, index_values };
                    let (out, lse, saved) = self.plan(op).forward(op, params, &self.rope, x, mode, cache_hook);
                    if let Some(id) = op.lse {
                        values[id] = lse;
                    }
                    if mode == Mode::Training {
                        attention.push(saved);
                    }
                    out
                }
                op => self.tensor_ops.forward(op, params, &inputs, block.widths[node.output]),
            });
        }

        let x = value(&values, block.result());
        for id in (0..values.len()).filter(|id| !is_saved(*id)) {
            values[id] = None;
        }

        let row_parallel = |op: &LinearOp, x: &Tensor| {
            let linear = Linear::new(op, params);
            if let Some(residual) = residual
                && self.tp.is_alone()
                && block.post_norm.is_none()
                && residual.kind() == self.kind
            {
                return (linear.forward_onto(residual, x), None);
            }
            let out = biased(self.tp.reduce(linear.product(x)), linear.bias());
            add_to_residual(block, params, out, residual)
        };

        let ((sum, unnormed), output) = match &block.output {
            Output::Linear(op) => (row_parallel(op, &x), SavedOutput::Linear),
            Output::Mlp(op) => {
                let up = Linear::new(&op.up, params).forward(&x);
                let sum = row_parallel(&op.down, &mlp::activate(op, &up));
                (sum, SavedOutput::Mlp(up))
            }
            Output::Moe(op) => {
                let mut routes = moe::route(op, params, &x);
                if let Some(selected) = &mut observers.selected {
                    selected.push(routes.experts.shallow_clone());
                }
                if let Some(sampled) = &self.sampled_routing {
                    routes = sampled.replay(op, routes);
                }

                let (partial, saved) = moe::forward(op, params, &x, routes, self.expert_replicas(op, &x));
                if let Some(stats) = &mut observers.router_stats {
                    stats.add(&op.router, &saved.routes, self.multiplicity.as_ref());
                }
                let sum = add_to_residual(block, params, self.tp.reduce(partial), residual);
                (sum, SavedOutput::Moe(Box::new(saved)))
            }
        };

        let saved = SavedBlock { streams: None, input, values, attention, output, unnormed };
        (sum, saved)
    }

    /// The gradient of the pre-norm's output in this rank's rows, given that of the residual after the block.
    fn block_backward(
        &self,
        block: &Block,
        (params, grads): (&[Weight], &[GradBuffer]),
        saved: &SavedBlock,
        d_residual: &Tensor,
        d_balance: Option<&Tensor>,
    ) -> Tensor {
        let d_out = match block.post_norm.as_ref().zip(saved.unnormed.as_ref()) {
            None => self.tp.gather(d_residual),
            Some((op, unnormed)) => {
                let mut d_unnormed = d_residual.zeros_like();
                norm::backward(op, params, grads, unnormed, d_residual, &mut d_unnormed);
                self.tp.gather(&d_unnormed)
            }
        };
        let normed = LazyCell::new(self.tp.prefetch(d_out.device(), || self.normed(block, params, &saved.input)));
        let input = |id| match id {
            INPUT => normed.shallow_clone(),
            _ => value(&saved.values, id),
        };

        // The weight gradients of the projections that read the block's input are computed while ranks sum that input's gradient.
        let mut deferred = vec![];
        let mut linear_backward = |op, input_id, d_y: Tensor| {
            let linear = Linear::new(op, params);
            if input_id != INPUT || self.tp.is_alone() {
                return linear.backward(grads, &input(input_id), &d_y);
            }
            let backward = linear.begin_backward(&d_y);
            let d_input = backward.input_gradient();
            deferred.push(backward);
            d_input
        };

        let mut d_values: Vec<Option<Tensor>> = block.widths.iter().map(|_| None).collect();
        let result = block.result();
        d_values[result] = Some(match (&block.output, &saved.output) {
            (Output::Linear(op), _) => linear_backward(op, result, d_out),
            (Output::Mlp(op), SavedOutput::Mlp(up)) => {
                linear_backward(&op.up, result, mlp::backward_to_up(op, params, grads, up, &d_out))
            }
            (Output::Moe(op), SavedOutput::Moe(saved)) => {
                return saved.backward(op, (params, grads), &self.tp, &input(result), &d_out, d_balance);
            }
            _ => unreachable!("a block saves the activations of its own output"),
        });

        let mut attention = saved.attention.iter().rev();
        for node in block.ops.iter().rev() {
            let Some(d_y) = self.tensor_ops.take_gradient(node, &mut d_values) else { continue };
            let d_inputs = match &node.op {
                Op::Linear(op) => vec![linear_backward(op, node.inputs[0], d_y)],
                Op::Unfold(op) => vec![self.unfolds[op].backward(&d_y)],
                Op::GatedDelta(op) => {
                    let weights = delta_weights(op, |id| params[id].matrix.dense());
                    let mut d_weights = delta_weights(op, |id| grads[id].dense());
                    let x = input(node.inputs[0]);
                    vec![expect_kernel(self.delta().backward(&x, &weights, &d_y, &mut d_weights))]
                }
                Op::Attention(op) => {
                    let saved = attention.next().expect("training saves every attention op");
                    let d_lse = op.lse.and_then(|id| d_values[id].take());
                    let plan = self.plan(op);
                    vec![plan.backward(op, (params, grads), &self.rope, saved, d_y, d_lse)]
                }
                op => {
                    let inputs = Vec::from_iter(node.inputs.iter().map(|id| input(*id)));
                    self.tensor_ops.backward(op, (params, grads), &inputs, d_y)
                }
            };
            for (id, d_input) in node.inputs.iter().zip(d_inputs) {
                accumulate(&mut d_values[*id], d_input);
            }
        }

        let d_input = self.tp.begin_reduce(value(&d_values, INPUT));
        for backward in deferred {
            backward.add_weight_gradients(grads, &normed);
        }
        d_input.wait()
    }

    /// A block's [`INPUT`] in this rank's rows.
    fn normed(&self, block: &Block, params: &[Weight], x: &Tensor) -> Tensor {
        match &block.norm {
            Some(op) => norm::forward(op, params, x),
            None => x.to_kind(self.kind),
        }
    }

    /// The rows that a block computes, if not all: only the model's last block can skip some, and only if it is token-wise.
    fn rows(&self, model: &Model, index: usize, position: usize) -> Option<&Tensor> {
        let layers = &model.layout.descriptions;
        let blocks = &layers[index].blocks;
        let is_last = index + 1 == layers.len() && position + 1 == blocks.len();
        let is_token_wise = blocks[position].ops.is_empty();
        if is_last && is_token_wise { self.read.as_ref() } else { None }
    }

    fn plan(&self, op: &AttentionOp) -> &PackedAttention {
        self.attention.iter().find(|plan| plan.shape == op.shape).expect("every shape of attention has a plan")
    }

    pub(super) fn delta(&self) -> &ChunkedDelta {
        self.delta.as_ref().expect("gated DeltaNet layers have a plan")
    }

    /// The residual before the first local layer.
    fn input(&self, model: &Model) -> Tensor {
        let kind = model.residual_kind();
        if model.shard.is_first() {
            self.embedding.forward(model, &self.tp).to_kind(kind)
        } else {
            let x = self.empty_residual(model, kind);
            model.receive_residual(&x);
            x
        }
    }

    /// Sends the residual to the next pipeline stage; on the last one, all-gathers it.
    fn output(&self, model: &Model, x: Tensor) -> Tensor {
        if model.shard.is_last() {
            return self.tp.gather(&x);
        }
        model.send_residual(&x);
        x
    }

    /// A buffer for the residual, or its gradient, from another pipeline stage.
    fn empty_residual(&self, model: &Model, kind: Kind) -> Tensor {
        Tensor::empty([self.tp.local_tokens(), model.config.residual_width() as i64], (kind, model.device()))
    }
}

/// `residual + post_norm(out)`, and the post-norm's input where there is one.
fn add_to_residual(
    block: &Block,
    params: &[Weight],
    out: Tensor,
    residual: Option<&Tensor>,
) -> (Tensor, Option<Tensor>) {
    let add = |mut out: Tensor| match residual {
        Some(residual) if out.kind() == residual.kind() => out.g_add_(residual),
        Some(residual) => residual + out,
        None => out,
    };
    match &block.post_norm {
        None => (add(out), None),
        Some(op) => (add(norm::forward(op, params, &out)), Some(out)),
    }
}

fn value(values: &[Option<Tensor>], id: usize) -> Tensor {
    values[id].as_ref().expect("a value lives until its last reader").shallow_clone()
}

fn select_rows(tensor: &Tensor, rows: Option<&Tensor>) -> Tensor {
    rows.map_or_else(|| tensor.shallow_clone(), |rows| tensor.index_select(0, rows))
}

/// `tensor` with `values` in the place of `rows`.
fn replace_rows(tensor: &Tensor, rows: Option<&Tensor>, values: Tensor) -> Tensor {
    match rows {
        Some(rows) => tensor.index_copy(0, rows, &values),
        None => values,
    }
}
