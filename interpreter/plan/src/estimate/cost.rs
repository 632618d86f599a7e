//! How long a call takes in a layout.
//!
//! Matrix products take their operations at the part of the peak that they reach, or the reading of their weights
//! where that is longer; everything else takes its bytes. What ranks tell each other is added, not hidden. A device's
//! profile corrects what a layer, a head and the optimizer take.

use std::ops::Range;

use rlhf_lang::graph::{Dtype, ModelId};

use crate::estimate::cluster::{Basis, Cluster, Link};
use crate::estimate::profile::Op;
use crate::estimate::work::{Batch, Head, MicroBatches, Work, Workload};
use crate::layout::{Layout, Mesh, part};
use crate::shape::ModelShape;

/// Attention reaches less of the peak than matrix products do.
const ATTENTION: f64 = 0.6;
/// Numbers of the residual stream that a layer reads and writes beside its matrix products: two norms, two sums.
const RESIDUAL: f64 = 10.0;
/// Bytes that a logit costs: written, read for its maximum, its sum and the token's own.
const LOGIT: f64 = 16.0;

/// The costs of a workload on a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Costs<'w> {
    /// What is computed.
    pub workload: Workload<'w>,
    /// On what.
    pub cluster: &'w Cluster,
}

/// A model as one call sees it.
#[derive(Clone, Copy)]
struct CallCost<'c> {
    costs: &'c Costs<'c>,
    shape: &'c ModelShape,
    dtype: Dtype,
    mesh: Mesh,
    /// Numbers of its adapters, where only those are trained.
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

    /// Whether the times of a model's calls were measured, in its own type.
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

/// How much a pass of one layer or head computes.
#[derive(Clone, Copy)]
struct PassWork {
    /// Tokens, or responses that get their next one.
    tokens: f64,
    /// Tokens that attend to each other.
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

    /// Bytes of a number.
    fn element_size(&self) -> f64 {
        match self.dtype {
            Dtype::F32 => 4.0,
            Dtype::Bf16 => 2.0,
        }
    }

    /// Operations a second in this type.
    fn flops(&self) -> f64 {
        let device = &self.costs.cluster.device;
        let speed = match self.dtype {
            Dtype::F32 => device.f32_share,
            Dtype::Bf16 => 1.0,
        };
        device.flops * device.efficiency * speed
    }

    /// An operation of one rank, corrected by what was measured on the whole model.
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

    /// What the device's description promises.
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
                        // Keys and values of all earlier tokens are read for one new one.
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
                // A step of decoding reads and writes every state.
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

    /// The ranks of a tensor-parallel group, of all replicas, and of two stages.
    fn tensor(&self) -> Range<usize> {
        self.mesh.first..self.mesh.first + self.layout().tp
    }

    fn replicas(&self) -> Range<usize> {
        self.mesh.first..self.mesh.first + self.layout().tp * self.layout().dp
    }

    fn link(&self, ranks: &Range<usize>) -> Link {
        self.costs.cluster.link(ranks)
    }

    /// An operation of a layer, with both meetings of its tensor-parallel ranks.
    fn layer(&self, op: Op, pass: PassWork) -> f64 {
        let device = &self.costs.cluster.device;
        let bytes = pass.tokens * self.shape.hidden as f64 * self.element_size();
        let all_reduces = 2.0 * all_reduce(bytes, self.tp(), self.link(&self.tensor()));
        let seconds = self.corrected(op, pass, self.tp()) + all_reduces;
        let host = match (self.layout().tp, &device.profile) {
            // What was measured had to be launched, too.
            (_, Some(_)) => 0.0,
            (1, None) => device.launch,
            _ => device.launch + 2.0 * device.meet,
        };
        seconds.max(host)
    }

    /// What a stage sends the next one.
    fn stage_transfer(&self, tokens: f64) -> f64 {
        if self.layout().pp == 1 {
            return 0.0;
        }
        let link = self.link(&self.mesh.ranks());
        let shared = if self.layout().sp { self.tp() } else { 1.0 };
        let bytes = tokens * self.shape.hidden as f64 * self.element_size() / shared;
        link.latency + bytes / link.bandwidth
    }

    /// Seconds of `batches` micro-batches that follow each other through all stages, of which a layer and the head
    /// take so long.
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
        // While one lot is at the last stage, the others are at the stages before.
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

    /// Forward passes over rows in micro-batches.
    fn passes(&self, op: Op, micro: &MicroBatches, head: Option<Head>) -> f64 {
        let (count, each) = (micro.count, micro.mean);
        let layer = self.layer(op, PassWork::of(&each));
        let head = self.head(Op::Head, &each, head);
        self.pipeline(count, layer, head, self.stage_transfer(each.tokens()))
    }

    /// Only what follows a response's tokens has logits.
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
        // Half of the way back is for the gradients of weights.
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
        let dp = layout.dp as f64;
        let (updated, gradient_sync) = match self.adapters {
            Some(all) => (
                all,
                all_reduce(
                    4.0 * all,
                    layout.ranks() as f64,
                    self.link(&self.mesh.ranks()),
                ),
            ),
            // Replicas that share the optimizer send each other half as much, and then the weights.
            None => (
                if layout.zero > 0 { held / dp } else { held },
                all_reduce(4.0 * held, dp, self.link(&self.replicas())),
            ),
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

    /// Bringing the weights together that replicas share, so many times.
    fn all_gather(&self, times: f64) -> f64 {
        let Layout {
            dp, tp, pp, zero, ..
        } = *self.layout();
        if zero < 3 || dp == 1 {
            return 0.0;
        }
        let held = self.shape.parameters() as f64 * self.element_size() / (tp * pp) as f64;
        times * all_reduce(held, dp as f64, self.link(&self.replicas())) / 2.0
    }
}

/// Seconds in which ranks add up what each has, in a ring.
fn all_reduce(bytes: f64, ranks: f64, link: Link) -> f64 {
    if ranks > 1.0 {
        2.0 * (link.latency + (ranks - 1.0) / ranks * bytes / link.bandwidth)
    } else {
        0.0
    }
}
