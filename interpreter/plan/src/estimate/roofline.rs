//! The time of one operation on one device, without communication: a roofline model.
//!
//! A matmul takes its FLOPs at the achieved fraction of the peak, or the time to read its weights if that is longer; everything
//! else is memory-bound, and every kernel has a fixed cost. A device's profile corrects the result.

use rlhf_graph::Dtype;

use crate::estimate::cluster::DeviceSpec;
use crate::estimate::memory::{self, F32};
use crate::estimate::profile::{Op, Point};
use crate::estimate::rows::PassWork;
use crate::layout::Layout;
use crate::shape::ModelShape;

/// The backward pass of attention, norms and activations, relative to their forward pass. It also recomputes their results.
const RECOMPUTING_BACKWARD: f64 = 2.5;
/// Rows of the busiest rank over the mean, where ranks hold whole experts.
const IMBALANCE: f64 = 1.2;
/// The fixed cost of a tile of a grouped GEMM, as further width of an expert. It is assumed to be one tile's width.
const TILE_OVERHEAD: f64 = 128.0;
/// Reads and writes of the residual per layer, outside its matmuls: two norms, two additions.
const RESIDUAL_ACCESSES: f64 = 10.0;
/// Reads and writes of a token's copy for one expert: into the first projection, out of the second, and the weighted sum.
const ROUTED_ACCESSES: f64 = 4.0;
/// Bytes that a logit costs: written, read for its maximum, its sum and the token's own.
const BYTES_PER_LOGIT: f64 = 16.0;
/// Seconds per logit in which a GPU samples one row. A row has one thread block, so a few rows take as long as one.
const SAMPLER_PER_LOGIT: f64 = 0.45e-9;
/// Bytes that the optimizer moves per parameter: gradient, weights and moments are read, the last two written.
const UPDATE_BYTES: f64 = 28.0;
/// Kernels of a dense layer and of an MoE layer, as `bench/dry` counts them: in a decode step, and in a forward pass.
const DECODE_KERNELS: [f64; 2] = [10.0, 16.0];
const FORWARD_KERNELS: [f64; 2] = [17.0, 33.0];
/// Kernels that LoRA adds to a layer: two matmuls for each of four fused projections.
const ADAPTER_KERNELS: f64 = 8.0;
/// Launches of an op without a kernel, and its passes over its inputs and its output: a rough mean over those ops.
const FUNCTION_KERNELS: f64 = 8.0;
const FUNCTION_ACCESSES: f64 = 6.0;

/// One rank's shard of a model on its device.
#[derive(Clone, Copy)]
pub(super) struct Roofline<'r> {
    pub device: &'r DeviceSpec,
    pub shape: &'r ModelShape,
    pub dtype: Dtype,
    pub layout: Layout,
    /// Whether the model has LoRA adapters, and so a frozen base.
    pub has_adapters: bool,
}

impl Roofline<'_> {
    /// Seconds of an operation, corrected by the profile of the unsharded model.
    pub fn seconds(&self, op: Op, pass: PassWork) -> f64 {
        let unsharded = |point: &Point| {
            let measured = Roofline {
                // A profile does not store the details of a shape.
                shape: if point.shape == self.shape.stored() { self.shape } else { &point.shape },
                dtype: point.dtype,
                layout: Layout::default(),
                has_adapters: false,
                ..*self
            };
            measured.specified(op, PassWork::decoding(point.size, point.size * point.context))
        };
        let profile = self.device.profile.as_ref();
        let model = (self.shape, self.dtype);

        // On a CPU, the fixed cost of a pass appears only in the profile, and sharding does not reduce it. So a shard
        // uses the correction that was measured for the unsharded model on the same amount of work: `1 / tp` of the
        // tokens.
        let shards = if self.device.is_host() { self.layout.tp as f64 } else { 1.0 };
        let correction = profile.and_then(|p| p.correction(op, model, pass.tokens / shards, unsharded));
        self.specified(op, pass) * correction.unwrap_or(1.0)
    }

    /// Seconds of the vision tower for the images of a mean prompt. Every rank runs the whole tower.
    pub fn tower(&self) -> f64 {
        self.shape.passes.tower.map_or(0.0, |tower| {
            self.matmul(tower.products as f64 + tower.attention_products as f64 / self.device.attention_efficiency, 0.0)
        })
    }

    /// Kernels of a layer's operation.
    pub fn kernels(&self, op: Op) -> f64 {
        let kind = usize::from(self.shape.experts > 0);
        let functions = FUNCTION_KERNELS * self.shape.extras().functions as f64 / self.shape.layers as f64;
        let adapters = if self.has_adapters { ADAPTER_KERNELS } else { 0.0 };
        match op {
            Op::Decode => DECODE_KERNELS[kind] + functions + adapters,
            Op::Backward => self.gradients() * (FORWARD_KERNELS[kind] + functions) + 2.0 * adapters,
            _ => FORWARD_KERNELS[kind] + functions + adapters,
        }
    }

    /// Matmuls of the backward pass for each of the forward pass: the input's gradient, and the weight's unless it is frozen.
    pub fn gradients(&self) -> f64 {
        if self.has_adapters { 1.0 } else { 2.0 }
    }

    /// Seconds to sample one token for each of `rows` from their logits, without a filter.
    pub fn sampler(&self, rows: f64) -> f64 {
        let one_row = if self.device.is_host() { 0.0 } else { self.shape.vocab as f64 * SAMPLER_PER_LOGIT };
        self.softmax(rows).max(one_row)
    }

    /// Bytes of a weight or an activation.
    pub fn element_size(&self) -> f64 {
        memory::element_size(self.dtype) as f64
    }

    /// Seconds of an operation, from the device's specification.
    fn specified(&self, op: Op, pass: PassWork) -> f64 {
        let head = || {
            let weights = self.shape.vocab as f64 / self.layout.tp as f64 * self.shape.hidden as f64;
            self.matmul(pass.tokens * weights, weights * self.element_size())
        };
        match op {
            Op::Forward | Op::Backward | Op::Prefill | Op::Decode => self.layer(op, pass),
            Op::Head => head() + self.softmax(pass.tokens),
            Op::Sample => head() + self.sampler(pass.tokens),
            Op::HeadBackward => self.gradients() * self.specified(Op::Head, pass),
            Op::Optimizer => pass.tokens * UPDATE_BYTES / self.bandwidth(),
        }
    }

    /// Seconds of the softmax over this rank's logits of `rows` tokens.
    fn softmax(&self, rows: f64) -> f64 {
        rows * self.shape.vocab as f64 / self.layout.tp as f64 * BYTES_PER_LOGIT / self.bandwidth()
    }

    /// Seconds of a mean layer.
    fn layer(&self, op: Op, pass: PassWork) -> f64 {
        let shape = self.shape;
        let layout = &self.layout;
        let tokens = pass.tokens;
        let tp = layout.tp as f64;
        let layers = shape.layers as f64;
        let hidden = shape.hidden as f64;
        let size = self.element_size();
        let heads = (shape.heads * shape.head_dim) as f64;
        let kv = (shape.kv_heads * shape.head_dim) as f64;

        // The backward pass reads the weights, and also accumulates their gradient in f32.
        let has_weight_gradients = op == Op::Backward && !self.has_adapters;
        let weight_bytes = if has_weight_gradients { size / 2.0 + F32 as f64 } else { size };
        let matmuls = self.dense_matmuls(tokens, weight_bytes) + self.expert_matmuls(tokens, weight_bytes);

        // Attention takes time per query-key pair. Layers with a sliding window skip the pairs outside it.
        let pairs_outside_window = (pass.pairs - tokens * shape.passes.window as f64).max(0.0);
        let pairs = (shape.attention_layers() as f64 * pass.pairs
            - shape.passes.windowed_layers as f64 * pairs_outside_window)
            / layers;
        // Wider heads in full attention count as further pairs, except in decoding, which reads the cache's own width.
        let full_layers = shape.attention_layers().saturating_sub(shape.passes.windowed_layers) as f64;
        let widening =
            if op == Op::Decode { 0.0 } else { shape.extras().full_head_dim as f64 / shape.head_dim as f64 - 1.0 };
        let pairs = pairs + widening * pass.pairs * full_layers / layers;
        let efficiency = self.device.attention_efficiency;
        let attention = pairs
            * match op {
                // Each new token reads all the keys and values that it sees.
                Op::Decode => {
                    // All heads multiply the same latents, which can take longer than reading them.
                    let products = (2 * shape.heads * shape.passes.latent.unwrap_or(0)) as f64 / tp;
                    self.matmul(
                        products / efficiency,
                        memory::cached_elements(shape, layout, self.device) as f64 * size,
                    )
                }
                // Beyond its budget, sparse attention computes all pairs in f32, and masks them.
                _ if shape.extras().dense_tokens.is_some_and(|dense| 2.0 * pass.pairs > tokens * dense as f64) => {
                    4.0 * heads / tp / (Roofline { dtype: Dtype::F32, ..*self }.flops() * efficiency)
                }
                _ => 4.0 * heads / tp / (self.flops() * efficiency),
            };

        // All other operations are memory-bound: count the elements that they read and write per token.
        let functions = FUNCTION_ACCESSES * shape.extras().function_elements as f64 / layers;
        let residual = (RESIDUAL_ACCESSES * hidden + functions) / if layout.sp && op != Op::Decode { tp } else { 1.0 };
        let copies = ROUTED_ACCESSES * shape.passes.chosen_experts as f64 * hidden / tp.min(layout.ep as f64);
        let inner = (3.0 * shape.intermediate as f64 + 4.0 * (heads + kv)) / tp;
        // A decode step reads and writes every recurrent state.
        let states = match op {
            Op::Decode => 2.0 * F32 as f64 * shape.state() as f64 / layers / tp,
            _ => 0.0,
        };
        let activations = tokens * (residual + copies + inner) * size / self.bandwidth();
        let elementwise = activations / self.device.elementwise_efficiency;
        // LoRA's matmuls are so thin that they only stream the activations once more.
        let adapters = if self.has_adapters { activations } else { 0.0 };

        let work = match op {
            Op::Backward => {
                self.gradients() * matmuls + RECOMPUTING_BACKWARD * (attention + elementwise) + 2.0 * adapters
            }
            _ => matmuls + attention + elementwise + adapters + tokens * states / self.bandwidth(),
        };
        work + self.kernels(op) * self.device.kernel
    }

    /// Seconds of a mean layer's forward matmuls outside its routed experts.
    pub fn dense_matmuls(&self, tokens: f64, weight_bytes: f64) -> f64 {
        let weights = (self.shape.layer_parameters() - self.routed_parameters()) / self.layout.tp as f64;
        self.matmul(tokens * weights, weights * weight_bytes)
    }

    /// Seconds of the forward matmuls of a mean layer's routed experts.
    pub fn expert_matmuls(&self, tokens: f64, weight_bytes: f64) -> f64 {
        if self.shape.experts == 0 {
            return 0.0;
        }

        let weights = self.routed_parameters() / self.layout.tp as f64;
        let chosen = self.shape.passes.chosen_experts as f64 / self.shape.experts as f64;
        let replicas = self.layout.expert_replicas() as f64;

        // An expert is read if any token of the replicas that share it chooses it.
        let read = weights / replicas * (1.0 - (1.0 - chosen).powf(tokens.max(1.0) * replicas));
        let busiest = if self.layout.ep > 1 { IMBALANCE } else { 1.0 };
        let efficiency = self.device.grouped_efficiency * self.slice_efficiency();
        self.matmul(tokens * weights * chosen * busiest / efficiency, read * weight_bytes)
    }

    /// Efficiency of a GPU's GEMMs on tensor-parallel slices of experts, relative to whole ones. A narrow slice leaves tiles partly
    /// empty, and gives the down projection a short sum for each tile that it writes.
    fn slice_efficiency(&self) -> f64 {
        let slices = if self.device.is_host() { 1 } else { (self.layout.tp / self.layout.ep).max(1) };
        let width = self.shape.passes.expert_width as f64;
        (width + TILE_OVERHEAD) / (width + slices as f64 * TILE_OVERHEAD)
    }

    /// Parameters of a mean layer's routed experts.
    fn routed_parameters(&self) -> f64 {
        self.shape.passes.routed_parameters as f64 / self.shape.layers as f64
    }

    /// Seconds of a matmul, from its multiply-adds and the bytes of its weights.
    fn matmul(&self, products: f64, bytes: f64) -> f64 {
        (2.0 * products / self.flops()).max(bytes / self.bandwidth())
    }

    /// Achieved FLOP/s in the model's dtype.
    fn flops(&self) -> f64 {
        let speed = match self.dtype {
            Dtype::F32 => self.device.f32_share,
            Dtype::Bf16 => 1.0,
        };
        self.device.flops * self.device.efficiency * speed
    }

    /// Achieved bytes per second.
    fn bandwidth(&self) -> f64 {
        self.device.bandwidth * self.device.bandwidth_efficiency
    }
}
