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

/// Efficiency of attention relative to dense matmuls.
const ATTENTION_EFFICIENCY: f64 = 0.6;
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
/// Bytes that the optimizer moves per parameter: gradient, weights and moments are read, the last two written.
const UPDATE_BYTES: f64 = 28.0;
/// Kernels of a dense layer and of an MoE layer, as `bench/dry` counts them: in a decode step, and in a forward pass.
const DECODE_KERNELS: [f64; 2] = [10.0, 16.0];
const FORWARD_KERNELS: [f64; 2] = [17.0, 33.0];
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
            self.matmul(tower.products as f64 + tower.attention_products as f64 / ATTENTION_EFFICIENCY, 0.0)
        })
    }

    /// Kernels of a layer's operation.
    pub fn kernels(&self, op: Op) -> f64 {
        let kind = usize::from(self.shape.experts > 0);
        let functions = FUNCTION_KERNELS * self.shape.extras().functions as f64 / self.shape.layers as f64;
        match op {
            Op::Decode => DECODE_KERNELS[kind] + functions,
            Op::Backward => 2.0 * (FORWARD_KERNELS[kind] + functions),
            _ => FORWARD_KERNELS[kind] + functions,
        }
    }

    /// Bytes of a weight or an activation.
    pub fn element_size(&self) -> f64 {
        memory::element_size(self.dtype) as f64
    }

    /// Seconds of an operation, from the device's specification.
    fn specified(&self, op: Op, pass: PassWork) -> f64 {
        let shape = self.shape;
        let tp = self.layout.tp as f64;
        match op {
            Op::Forward | Op::Prefill | Op::Decode => self.layer(op, pass, self.element_size()),
            // The backward pass reads the weights, and also accumulates their gradient in f32.
            Op::Backward => 2.0 * self.layer(Op::Forward, pass, self.element_size() / 2.0 + F32 as f64),
            Op::Head | Op::Sample => {
                let vocab = shape.vocab as f64 / tp;
                let weights = vocab * shape.hidden as f64;
                self.matmul(pass.tokens * weights, weights * self.element_size())
                    + pass.tokens * vocab * BYTES_PER_LOGIT / self.bandwidth()
            }
            Op::HeadBackward => 2.0 * self.specified(Op::Head, pass),
            Op::Optimizer => pass.tokens * UPDATE_BYTES / self.bandwidth(),
        }
    }

    /// Seconds of a mean layer that moves `weight_bytes` for each weight that it uses.
    fn layer(&self, op: Op, pass: PassWork, weight_bytes: f64) -> f64 {
        let shape = self.shape;
        let layout = &self.layout;
        let tokens = pass.tokens;
        let tp = layout.tp as f64;
        let layers = shape.layers as f64;
        let hidden = shape.hidden as f64;
        let size = self.element_size();
        let heads = (shape.heads * shape.head_dim) as f64;
        let kv = (shape.kv_heads * shape.head_dim) as f64;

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
        let attention = pairs
            * match op {
                // Each new token reads all the keys and values that it sees.
                Op::Decode => {
                    // All heads multiply the same latents, which can take longer than reading them.
                    let products = (2 * shape.heads * shape.passes.latent.unwrap_or(0)) as f64 / tp;
                    self.matmul(
                        products / ATTENTION_EFFICIENCY,
                        memory::cached_elements(shape, layout, self.device) as f64 * size,
                    )
                }
                // Beyond its budget, sparse attention computes all pairs in f32, and masks them.
                _ if shape.extras().dense_tokens.is_some_and(|dense| 2.0 * pass.pairs > tokens * dense as f64) => {
                    4.0 * heads / tp / (Roofline { dtype: Dtype::F32, ..*self }.flops() * ATTENTION_EFFICIENCY)
                }
                _ => 4.0 * heads / tp / (self.flops() * ATTENTION_EFFICIENCY),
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
        let memory_bound = tokens * ((residual + copies + inner) * size + states) / self.bandwidth();
        matmuls + attention + memory_bound + self.kernels(op) * self.device.kernel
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
