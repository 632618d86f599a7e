//! The time of a call in a layout: a roofline model.
//!
//! A matmul takes its FLOPs at the achieved fraction of the peak, or the time to read its weights if that is longer; everything
//! else is memory-bound. Communication is added, not overlapped. A device's profile corrects the times of a layer, a head and
//! the optimizer.

use rlhf_lang::graph::{Dtype, ModelId};

use crate::estimate::cluster::{Basis, Cluster, Link};
use crate::estimate::profile::Op;
use crate::estimate::work::{Batch, Head, MicroBatches, Work, Workload};
use crate::layout::{Layout, Mesh, part};
use crate::shape::ModelShape;

/// Efficiency of attention relative to matmuls.
const ATTENTION: f64 = 0.6;
/// Reads and writes of the residual per layer, beside its matmuls: two norms, two additions.
const RESIDUAL: f64 = 10.0;
/// Bytes that a logit costs: written, read for its maximum, its sum and the token's own.
const LOGIT: f64 = 16.0;

/// The costs of a workload on a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Costs<'w> {
    /// The program and its sizes.
    pub workload: Workload<'w>,
    /// The devices.
    pub cluster: &'w Cluster,
}

/// The cost model of one call: a model on a mesh.
#[derive(Clone, Copy)]
struct CallCost<'c> {
    costs: &'c Costs<'c>,
    shape: &'c ModelShape,
    dtype: Dtype,
    mesh: Mesh,
    /// Number of LoRA parameters, if only those are trained.
    adapters: Option<f64>,
}

impl Costs<'_> {
    /// Seconds that a call of a model takes on a mesh.
    pub fn seconds(&self, work: Work, model: ModelId, mesh: &Mesh) -> f64 {
        let (graph, shape) = (self.workload.graph, &self.workload.shapes[model.0 as usize]);
        let cost = CallCost {
            costs: self,
            shape,
            adapters: graph
                .model(model)
                .lora
                .as_ref()
                .map(|lora| super::memory::adapters(shape, lora) as f64),
            dtype: self.workload.dtype(model),
            mesh: Mesh {
                layout: crate::copies::storage_layout(graph, model, mesh.layout),
                ..*mesh
            },
        };
        let dp = mesh.layout.dp;
        match work {
            Work::Generate(batch) => cost.generate(batch.own(dp)),
            Work::Score(batch, head) => cost.score(batch.own(dp), head),
            Work::Train(batch, head, updates) => updates * cost.update(batch.own(dp), head),
            Work::Reward(seconds) => seconds,
        }
    }

    /// Whether a model's times were measured, in its own dtype.
    pub fn basis(&self, model: ModelId) -> Basis {
        let shape = &self.workload.shapes[model.0 as usize];
        let dtype = self.workload.dtype(model);
        let profile = self.cluster.device.profile.iter();
        if profile
            .flat_map(|p| &p.points)
            .any(|point| (point.shape.stored(), point.dtype) == (shape.stored(), dtype))
        {
            Basis::Measured
        } else {
            Basis::Estimated
        }
    }
}

/// The size of one pass through a layer or the head.
#[derive(Clone, Copy)]
struct PassWork {
    /// Tokens; in decoding, one per running response.
    tokens: f64,
    /// Query-key pairs of attention.
    pairs: f64,
}

impl PassWork {
    fn of(batch: &Batch) -> PassWork {
        PassWork {
            tokens: batch.tokens(),
            pairs: batch.pairs(),
        }
    }
}

impl CallCost<'_> {
    fn layout(&self) -> &Layout {
        &self.mesh.layout
    }

    fn tp(&self) -> f64 {
        self.layout().tp as f64
    }

    fn element_size(&self) -> f64 {
        super::memory::element_size(self.dtype) as f64
    }

    /// Achieved FLOP/s in the model's dtype.
    fn flops(&self) -> f64 {
        let device = &self.costs.cluster.device;
        let speed = match self.dtype {
            Dtype::F32 => device.f32_share,
            Dtype::Bf16 => 1.0,
        };
        device.flops * device.efficiency * speed
    }

    /// Seconds of an operation on one rank, corrected by the profile of the unsharded model.
    fn corrected(&self, op: Op, pass: PassWork, tp: f64) -> f64 {
        let raw = self.raw(self.shape, op, pass, tp);
        let profile = self.costs.cluster.device.profile.as_ref();
        let correction = profile.and_then(|profile| {
            let model = (self.shape, self.dtype);
            profile.correction(op, model, pass.tokens, |point| {
                let like = PassWork {
                    tokens: point.size,
                    pairs: point.size * point.context,
                };
                let dtype = point.dtype;
                CallCost { dtype, ..*self }.raw(&point.shape, op, like, 1.0)
            })
        });
        raw * correction.unwrap_or(1.0)
    }

    /// Roofline seconds of an operation, from the device's specification.
    fn raw(&self, shape: &ModelShape, op: Op, pass: PassWork, tp: f64) -> f64 {
        let device = &self.costs.cluster.device;
        let (hidden, bandwidth) = (shape.hidden as f64, device.bandwidth);
        let heads = (shape.heads * shape.head_dim) as f64;
        let kv = (shape.kv_heads * shape.head_dim) as f64;
        let PassWork { tokens, pairs } = pass;
        match op {
            Op::Forward | Op::Prefill | Op::Decode => {
                let product = 2.0 * tokens * shape.active() / tp / self.flops();
                let reading = shape.read(tokens) * self.element_size() / tp / bandwidth;
                let attending = shape.attention_layers() as f64 / shape.layers as f64;
                let attention = attending
                    * match op {
                        // Each new token reads the whole KV cache.
                        Op::Decode => {
                            let shared = tp.min(shape.kv_heads as f64);
                            pairs * 2.0 * kv * self.element_size() / shared / bandwidth
                        }
                        _ => 4.0 * pairs * heads / tp / (self.flops() * ATTENTION),
                    };
                let residual = if self.layout().sp {
                    RESIDUAL * hidden / tp
                } else {
                    RESIDUAL * hidden
                };
                let inner = (3.0 * shape.intermediate as f64 + 4.0 * (heads + kv)) / tp;
                let rest = tokens * (residual + inner) * self.element_size() / bandwidth;
                // A decode step reads and writes every recurrent state.
                let states = if op == Op::Decode {
                    tokens * 8.0 * shape.state() as f64 / shape.layers as f64 / tp / bandwidth
                } else {
                    0.0
                };
                product.max(reading) + attention + states + rest
            }
            Op::Backward => 2.0 * self.raw(shape, Op::Forward, pass, tp),
            Op::Head | Op::Sample => {
                let logits = tokens * shape.vocab as f64 / tp;
                let product = 2.0 * logits * hidden / self.flops();
                let reading = shape.vocab as f64 / tp * hidden * self.element_size() / bandwidth;
                product.max(reading) + logits * LOGIT / bandwidth
            }
            Op::HeadBackward => 2.0 * self.raw(shape, Op::Head, pass, tp),
            // Gradient, weights and moments are read, the last two written.
            Op::Optimizer => tokens * 28.0 / bandwidth,
        }
    }

    /// The slowest link among the first `ranks` of the mesh, which is ordered tp (innermost), dp, pp.
    fn link(&self, ranks: usize) -> Link {
        let first = self.mesh.first;
        self.costs.cluster.link(&(first..first + ranks))
    }

    /// Seconds of an all-reduce among the data-parallel replicas.
    fn among_replicas(&self, bytes: f64) -> f64 {
        let Layout { dp, tp, .. } = *self.layout();
        all_reduce(bytes, dp as f64, self.link(tp * dp))
    }

    /// Seconds of a layer's operation, with its two tensor-parallel all-reduces.
    fn layer(&self, op: Op, pass: PassWork) -> f64 {
        let device = &self.costs.cluster.device;
        let bytes = pass.tokens * self.shape.hidden as f64 * self.element_size();
        let all_reduces = 2.0 * all_reduce(bytes, self.tp(), self.link(self.layout().tp));
        let seconds = self.corrected(op, pass, self.tp()) + all_reduces;
        let host = match (self.layout().tp, &device.profile) {
            // Measured times include the launch overhead.
            (_, Some(_)) => 0.0,
            (1, None) => device.launch,
            _ => device.launch + 2.0 * device.meet,
        };
        seconds.max(host)
    }

    /// Seconds to send activations to the next pipeline stage.
    fn stage_transfer(&self, tokens: f64) -> f64 {
        if self.layout().pp == 1 {
            return 0.0;
        }
        let link = self.link(self.layout().ranks());
        let shared = if self.layout().sp { self.tp() } else { 1.0 };
        let bytes = tokens * self.shape.hidden as f64 * self.element_size() / shared;
        link.latency + bytes / link.bandwidth
    }

    /// Seconds of `batches` micro-batches through all pipeline stages, given the seconds of a layer, the head and a transfer.
    fn pipeline(&self, batches: f64, layer: f64, head: f64, stage_transfer: f64) -> f64 {
        let (pp, layers) = (self.layout().pp, self.shape.layers as usize);
        let stage = |i: usize| {
            let own = part(layers, pp, i).len() as f64 * layer;
            own + if i + 1 == pp { head } else { stage_transfer }
        };
        let all: f64 = (0..pp).map(stage).sum();
        let slowest = (0..pp).map(stage).fold(0.0, f64::max);
        all + (batches - 1.0) * slowest
    }

    fn generate(&self, batch: Batch) -> f64 {
        let (limits, layout) = (&self.costs.workload.limits, self.layout());
        let together = batch.together(layout, limits);
        let waves = (batch.prompts / together.prompts).ceil().max(1.0);
        let live = batch.responses() / waves;

        let prompts = Batch {
            group: 0.0,
            ..batch
        };
        let prompts = prompts.micro_batches(limits.of_scoring(&batch, layout), layout.pp);
        let prefill = self.passes(Op::Prefill, &prompts, None);

        let decode_batches = (layout.pp as f64).min(live);
        let context = batch.prompt + batch.response / 2.0;
        let each = PassWork {
            tokens: live / decode_batches,
            pairs: live / decode_batches * context,
        };
        let layer = self.layer(Op::Decode, each);
        let sample = self.corrected(Op::Sample, each, self.tp());
        // While one decode batch is at the last stage, the others are at earlier stages.
        let step = self.pipeline(1.0, layer, sample, self.stage_transfer(each.tokens));
        let busy = decode_batches
            * (self.pipeline(2.0, layer, sample, self.stage_transfer(each.tokens)) - step);
        self.all_gather(1.0) + prefill + waves * batch.response * step.max(busy)
    }

    fn score(&self, batch: Batch, head: Head) -> f64 {
        let (limits, layout) = (&self.costs.workload.limits, self.layout());
        let micro = batch.micro_batches(limits.of_scoring(&batch, layout), layout.pp);
        self.all_gather(micro.count) + self.passes(Op::Forward, &micro, Some(head))
    }

    /// Seconds of the forward passes of all micro-batches.
    fn passes(&self, op: Op, micro: &MicroBatches, head: Option<Head>) -> f64 {
        let (count, each) = (micro.count, micro.mean);
        let layer = self.layer(op, PassWork::of(&each));
        let head = self.head(Op::Head, &each, head);
        self.pipeline(count, layer, head, self.stage_transfer(each.tokens()))
    }

    /// Seconds of the LM head, which computes logits for response tokens only.
    fn head(&self, op: Op, batch: &Batch, head: Option<Head>) -> f64 {
        match head {
            Some(Head::Vocabulary) => {
                let tokens = batch.prompts * batch.group * batch.response;
                self.corrected(op, PassWork { tokens, pairs: 0.0 }, self.tp())
            }
            _ => 0.0,
        }
    }

    fn update(&self, batch: Batch, head: Head) -> f64 {
        let (limits, layout) = (&self.costs.workload.limits, self.layout());
        let micro = batch.micro_batches(limits.of_training(self.shape, layout), layout.pp);
        let (count, each) = (micro.count, micro.mean);
        let forward = self.layer(Op::Forward, PassWork::of(&each));
        // LoRA skips the weight gradients, which are half of the backward pass.
        let back = if self.adapters.is_some() { 0.5 } else { 1.0 };
        let backward = back * self.layer(Op::Backward, PassWork::of(&each));
        let again = if layout.recompute { forward } else { 0.0 };
        let heads = self.head(Op::Head, &each, Some(head))
            + back * self.head(Op::HeadBackward, &each, Some(head));
        let stage_transfer = 2.0 * self.stage_transfer(each.tokens());
        let mut seconds = self.pipeline(count, forward + again + backward, heads, stage_transfer);
        if count > 1.0 {
            let extra = self.passes(Op::Forward, &micro, Some(head));
            seconds += limits.extra_forwards * extra;
        }
        let held = self.shape.parameters() as f64 / (self.tp() * layout.pp as f64);
        let ranks = layout.ranks();
        let (updated, gradient_sync) = match self.adapters {
            Some(all) => (all, all_reduce(4.0 * all, ranks as f64, self.link(ranks))),
            // With ZeRO a reduce-scatter and an all-gather of the weights cost as much as the all-reduce.
            None if layout.zero > 0 => (held / layout.dp as f64, self.among_replicas(4.0 * held)),
            None => (held, self.among_replicas(4.0 * held)),
        };
        let optimizer = PassWork {
            tokens: updated,
            pairs: 0.0,
        };
        seconds
            + gradient_sync
            + self.all_gather(2.0 * count)
            + self.corrected(Op::Optimizer, optimizer, 1.0)
    }

    /// Seconds of `times` ZeRO-3 all-gathers of the weights.
    fn all_gather(&self, times: f64) -> f64 {
        let Layout {
            dp, tp, pp, zero, ..
        } = *self.layout();
        if zero < 3 || dp == 1 {
            return 0.0;
        }
        let held = self.shape.parameters() as f64 * self.element_size() / (tp * pp) as f64;
        times * self.among_replicas(held) / 2.0
    }
}

/// Seconds of a ring all-reduce.
fn all_reduce(bytes: f64, ranks: f64, link: Link) -> f64 {
    if ranks > 1.0 {
        2.0 * (link.latency + (ranks - 1.0) / ranks * bytes / link.bandwidth)
    } else {
        0.0
    }
}
