//! The time of a call in a layout: the passes of its slowest replica, with their communication and the host's work between them.
//!
//! Times are built up in three levels. [`Roofline`] gives the computation of one layer on one rank. `CallCost::layer`
//! adds the collectives inside that layer. `CallCost::pipeline` sums over layers, stages and micro-batches.
//! Communication is *exposed* where no computation hides it. An *agreement* is a small collective by which the ranks of
//! a call coordinate.

use rlhf_graph::{Base, Dtype, ModelId, NodeKind};

use crate::estimate::adapters::{AllReduce, RankAdapters};
use crate::estimate::cluster::{Basis, Cluster, Link};
use crate::estimate::collectives::ProcessGroup;
use crate::estimate::memory::{self, F32};
use crate::estimate::profile::Op;
use crate::estimate::roofline::Roofline;
use crate::estimate::rows::{Pace, PassWork, Passes, Rows, Sampling};
use crate::estimate::work::{Head, Work, Workload};
use crate::kv_cache::ROUND;
use crate::layout::{Layout, Mesh, Offload, part};
use crate::logits::LogitsExchange;
use crate::token_exchange::{CHUNK_COST, Chunking};

/// Fraction of the shorter of a computation and a collective that stays exposed when they overlap on a GPU:
/// NCCL's kernels take SMs and memory bandwidth.
const EXPOSED: f64 = 0.3;
/// Fraction of a layer's weights in the projections that read a block's input: queries, keys, values, gate and up.
const INPUT_PROJECTIONS: f64 = 2.0 / 3.0;
/// Kernels that each further chunk of an MoE's token exchange adds to a forward pass. A backward pass has twice as many.
const CHUNK_KERNELS: f64 = 14.0;
/// The time of a GPU's sampler with top-p, relative to that without a filter. It was measured on flat distributions, which are
/// the slowest.
const TOP_P_SLOWDOWN: f64 = 6.0;
/// Queries for which a GPU's decode attention reads a page of the KV cache once.
const QUERIES_PER_READ: u64 = 16;

// The host's work, during which the device waits. The times are those of one core of a server's CPU.

/// Seconds per pass, to pack its tokens and plan its attention, or to evaluate its loss.
const HOST_PER_PASS: f64 = 0.5e-3;
/// Seconds per token of a pass on a GPU, to pack and upload it and to fetch its results.
const HOST_PER_TOKEN: f64 = 0.8e-6;
/// Seconds per round of decode steps on a GPU, to read its tokens and to fill and upload the tables of the next.
const HOST_PER_ROUND: f64 = 1.2e-3;
/// Seconds per decode step of a pipeline on GPUs, which has no rounds.
const HOST_PER_STEP: f64 = 0.3e-3;
/// Seconds per response token to evaluate and differentiate a loss.
const LOSS_PER_TOKEN: f64 = 70e-9;
/// Seconds per sampled token to detokenize it.
const TEXT_PER_TOKEN: f64 = 0.7e-6;
/// Seconds per response token to send its values to another rank: about 12 bytes over gloo.
const MESSAGES_PER_TOKEN: f64 = 30e-9;
/// Seconds per doubling of a call's ranks for the agreements of a call or an update.
const AGREEMENT: f64 = 0.2e-3;
/// Small collectives of a call, roughly: it fetches tokens, returns results, and compares the ranks' sequences.
const CALL_COLLECTIVES: f64 = 4.0;
/// Small collectives of an update, which also fetches values, and sums its loss, its metrics and its gradient's norm.
const UPDATE_COLLECTIVES: f64 = 12.0;
/// Small collectives of a tensor-parallel decode step on CPUs outside its layers: one for the embedding, and three to sample.
const CPU_STEP_COLLECTIVES: f64 = 4.0;

/// The costs of a workload on a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Costs<'w> {
    /// The program and its sizes.
    pub workload: Workload<'w>,
    /// The devices.
    pub cluster: &'w Cluster,
}

/// The cost model of one call: a model on a mesh.
struct CallCost<'c> {
    cluster: &'c Cluster,
    shard: Roofline<'c>,
    /// The mesh's first rank.
    first: usize,
    /// The LoRA parameters of a rank, if only those are trained.
    adapters: Option<RankAdapters>,
    base: Base,
}

impl Costs<'_> {
    /// Seconds that a call of a model takes on a mesh. A training micro-batch has at most `pass_tokens`.
    pub(crate) fn seconds(
        &self,
        (work, rows): (Work, &Rows),
        model: ModelId,
        mesh: &Mesh,
        pass_tokens: usize,
        logits: LogitsExchange,
    ) -> f64 {
        let Workload { graph, limits, .. } = self.workload;
        let shape = &self.workload.shapes[model.0 as usize];
        let layout = self.workload.layout(model, &mesh.layout);
        let lora = graph.model(model).lora.as_ref();
        let cost = CallCost {
            cluster: self.cluster,
            shard: Roofline {
                device: &self.cluster.device,
                shape,
                dtype: self.workload.dtype(model),
                layout,
                has_adapters: lora.is_some(),
            },
            first: mesh.first,
            adapters: lora.map(|lora| RankAdapters::new(shape, lora, &layout)),
            base: graph.lora(model).map_or(Base::Full, |lora| lora.base),
        };

        let collectives = if matches!(work, Work::Train(..)) { UPDATE_COLLECTIVES } else { CALL_COLLECTIVES };
        let agreement =
            (AGREEMENT * (layout.ranks() as f64).log2()).max(collectives * cost.group(1, layout.ranks()).latency);
        let passes = || {
            let budget = rows.budget(&self.workload, (work, model), &layout, pass_tokens);
            rows.passes(&layout, budget, Pace::of(work, &layout))
        };

        let decoder_seconds = match work {
            Work::Generate(_) => {
                let concurrent = layout.decode.unwrap_or(limits.decoding as usize);
                let replicas = rows.sampling(layout.dp, concurrent);
                let seconds = replicas.iter().map(|replica| cost.generate(rows, replica, logits));
                seconds.fold(0.0, f64::max) + agreement
            }
            Work::Score(_, head) => {
                let passes = passes();
                cost.score(&passes, head) + cost.messages(&passes) + agreement
            }
            Work::Train(_, head, updates) => {
                let passes = passes();
                // A coupled loss and an MoE's balance loss each need a forward pass over the minibatch before its gradient.
                let mut extra_forwards = if passes.is_split { limits.extra_forwards } else { 0.0 };
                if shape.passes.has_balance_loss && (passes.is_split || layout.ranks() > 1) {
                    extra_forwards += 1.0;
                }
                // A pass that has grown beyond what memory can keep recomputes its activations.
                let kept = limits.ceilings.kept.max(pass_tokens) as f64 * layout.cp as f64;
                let recompute = layout.recompute
                    || (layout.micro.is_none() && limits.ceilings.kept > 0 && passes.mean.tokens > kept);
                let cost =
                    CallCost { shard: Roofline { layout: Layout { recompute, ..layout }, ..cost.shard }, ..cost };

                let offloaded = match layout.offload {
                    Some(Offload::Optimizer) => self.offloaded_step(model, &layout),
                    _ => 0.0,
                };
                let update = extra_forwards * cost.score(&passes, head) + cost.update(&passes, head);
                updates * (update + offloaded + cost.messages(&passes) + agreement)
            }
            Work::Reward(seconds) => seconds,
        };
        decoder_seconds + shape.passes.tower.map_or(0.0, |_| self.uncached_prompts(work, &layout) * cost.shard.tower())
    }

    /// The number of prompts whose images a rank has to encode. A rank caches the image features of the prompts that it
    /// sampled, and a trained model shares that cache with its reference. So later calls encode only the prompts that
    /// were sampled elsewhere.
    fn uncached_prompts(&self, work: Work, layout: &Layout) -> f64 {
        let graph = self.workload.graph;
        let samples =
            graph.timed_nodes().into_iter().any(|id| matches!(graph.dag.node(id).kind, NodeKind::Generate { .. }));
        let sampled_elsewhere = 1.0 - (layout.tp * layout.pp) as f64 / self.cluster.ranks() as f64;
        match work {
            Work::Generate(batch) => batch.largest_share(layout.dp).prompts,
            Work::Score(batch, _) => sampled_elsewhere * batch.largest_share(layout.batch_shards()).prompts,
            Work::Train(batch, _, updates) => {
                updates
                    * batch.largest_share(layout.batch_shards()).prompts
                    * if samples { sampled_elsewhere } else { 1.0 }
            }
            Work::Reward(_) => 0.0,
        }
    }

    /// Whether a model's times were measured, in its own dtype.
    pub fn basis(&self, model: ModelId) -> Basis {
        let shape = &self.workload.shapes[model.0 as usize];
        let dtype = self.workload.dtype(model);
        let profile = self.cluster.device.profile.iter();
        if profile.flat_map(|p| &p.points).any(|point| (point.shape.stored(), point.dtype) == (shape.stored(), dtype)) {
            Basis::Measured
        } else {
            Basis::Estimated
        }
    }

    /// Seconds for which a step waits for optimizer state on the host. Buckets move in both directions at once.
    fn offloaded_step(&self, model: ModelId, layout: &Layout) -> f64 {
        let device = &self.cluster.device;
        if device.is_host() {
            return 0.0;
        }
        let state = memory::static_memory(&self.workload, model, layout, memory::Role::Trained);
        state.optimizer as f64 / device.host
    }
}

impl CallCost<'_> {
    fn layout(&self) -> &Layout {
        &self.shard.layout
    }

    /// Seconds that one replica samples: gathering its weights under ZeRO-3, prefill, decoding, and the host's work on
    /// the responses.
    fn generate(&self, rows: &Rows, replica: &Sampling, logits: LogitsExchange) -> f64 {
        let is_host = self.cluster.device.is_host();
        let largest = if is_host { memory::CPU_PREFILL_TOKENS } else { memory::GPU_PREFILL_TOKENS };
        let count = (replica.prefill.tokens / largest as f64).ceil().max(1.0);
        let mean = replica.prefill * count.recip();
        let prefill = Passes { count, mean, largest: mean, stalls: 0.0, is_split: count > 1.0 };
        let prefill = self.pipeline(&prefill, 1.0, |pass| StageCost {
            layer: self.layer(Op::Prefill, pass),
            head: 0.0,
            transfer: self.stage_transfer(pass),
            host: HOST_PER_PASS,
        });

        let cache_reads = self.cache_reads(replica);
        let filter = if rows.has_top_p && !is_host { TOP_P_SLOWDOWN - 1.0 } else { 0.0 };
        let host_per_step = match self.layout().pp {
            _ if is_host => 0.0,
            1 => HOST_PER_ROUND / ROUND as f64,
            _ => HOST_PER_STEP,
        };
        let step = |(count, batch): &(f64, PassWork)| {
            // Each stage works on a micro-batch, and reads its weights again for each.
            let micro_batches = (self.layout().pp as f64).min(batch.tokens).max(1.0);
            let micro_batch = PassWork { pairs: cache_reads * batch.pairs, ..*batch } * micro_batches.recip();
            let (all_stages, slowest) = self.stages(&StageCost {
                layer: self.layer(Op::Decode, micro_batch),
                head: self.shard.seconds(Op::Sample, micro_batch)
                    + filter * self.shard.sampler(micro_batch.tokens)
                    + self.logits_exchange(micro_batch, logits),
                transfer: self.stage_transfer(micro_batch),
                host: host_per_step,
            });
            count * all_stages.max(micro_batches * slowest)
        };

        let gather = self.layers() * self.weight_gather();
        let host = replica.prefill.outputs * (TEXT_PER_TOKEN + MESSAGES_PER_TOKEN);
        gather + prefill + replica.steps.iter().map(step).sum::<f64>() + host
    }

    /// The fraction of decoding's query-key pairs that read the KV cache. On a GPU, a group's responses read their prompt together.
    fn cache_reads(&self, replica: &Sampling) -> f64 {
        let shape = self.shard.shape;
        // Latent attention is bound by its products, which are not shared.
        if self.cluster.device.is_host() || shape.passes.latent.is_some() {
            return 1.0;
        }

        let responses_per_read = (QUERIES_PER_READ * shape.kv_heads / shape.heads) as f64;
        let readers = replica.responses_per_prompt.min(responses_per_read).max(1.0);
        1.0 - replica.prompt_share * (1.0 - readers.recip())
    }

    /// Seconds of the host's work on the tokens of a pass. A CPU's own times include it.
    fn packing(&self, pass: PassWork) -> f64 {
        if self.cluster.device.is_host() { 0.0 } else { pass.tokens * HOST_PER_TOKEN }
    }

    /// Seconds of forward passes without a gradient.
    fn score(&self, passes: &Passes, head: Head) -> f64 {
        self.pipeline(passes, 1.0, |pass| StageCost {
            layer: self.overlapped(self.layer(Op::Forward, pass), self.weight_gather()),
            head: self.head(Op::Head, pass, head),
            transfer: self.stage_transfer(pass),
            host: HOST_PER_PASS + self.packing(pass),
        })
    }

    /// Seconds of an update's forward and backward passes, its gradient reduction and its optimizer step.
    fn update(&self, passes: &Passes, head: Head) -> f64 {
        let layout = self.layout();
        let backward = |pass| {
            let recomputation = if layout.recompute { self.layer(Op::Forward, pass) } else { 0.0 };
            recomputation + self.layer(Op::Backward, pass)
        };

        let reduction = if self.adapters.is_some() { 0.0 } else { self.layer_among_replicas() };
        // From ZeRO-2 on, gradients are sharded, so every backward pass reduces them.
        let per_pass = if layout.zero >= 2 { reduction } else { 0.0 };
        let seconds = self.pipeline(passes, passes.stalls, |pass| StageCost {
            layer: self.overlapped(self.layer(Op::Forward, pass), self.weight_gather())
                + self.overlapped(backward(pass), self.weight_gather() + per_pass),
            head: self.head(Op::Head, pass, head) + self.head(Op::HeadBackward, pass, head),
            transfer: 2.0 * self.stage_transfer(pass),
            host: 2.0 * HOST_PER_PASS + self.packing(pass) + pass.outputs * layout.cp as f64 * LOSS_PER_TOKEN,
        });

        let step = |parameters| self.shard.seconds(Op::Optimizer, PassWork::decoding(parameters, 0.0));
        if let Some(adapters) = self.adapters {
            let reduce = |AllReduce { elements, ranks, stride }| {
                self.group(stride, ranks).all_reduce(F32 as f64 * elements as f64)
            };
            return seconds
                + adapters.all_reduces(layout).map(reduce).sum::<f64>()
                + step(adapters.parameters() as f64);
        }

        // Unless gradients are sharded, the last backward pass overlaps their reduction: under ZeRO-1 a reduce-scatter, else an
        // all-reduce. Under ZeRO-1 and ZeRO-2 the updated weights are all-gathered.
        let (reductions, gathers) = match layout.zero {
            0 => (2.0, 0.0),
            1 => (1.0, 1.0),
            2 => (0.0, 1.0),
            _ => (0.0, 0.0),
        };
        let last_backward = backward(passes.mean * (layout.cp as f64).recip());
        let layers = self.overlapped(last_backward, reductions * reduction) - last_backward + gathers * reduction;

        let shape = self.shard.shape;
        let tables = memory::tables(shape) as f64 / (layout.tp * layout.pp.min(2)) as f64;
        let tables = self.replicas().all_reduce(tables * self.shard.element_size()) + self.tied_gradient_sum(head);

        let updated = match layout.zero {
            0 => shape.rank_parameters(layout).iter().sum::<u64>() as f64,
            _ => shape.parameters() as f64 / layout.ranks() as f64,
        };
        seconds + self.layers() * layers + tables + step(updated)
    }

    /// Seconds in which the first and the last stage sum their gradients of a tied embedding.
    fn tied_gradient_sum(&self, head: Head) -> f64 {
        let shape = self.shard.shape;
        if !shape.tied || matches!(head, Head::Scalar) || self.layout().pp == 1 {
            return 0.0;
        }
        let bytes = (shape.vocab * shape.hidden) as f64 / self.layout().tp as f64 * self.shard.element_size();
        bytes / self.stage_link().bandwidth
    }

    /// Seconds to bring a replica the tokens and values of its responses.
    fn messages(&self, passes: &Passes) -> f64 {
        if self.cluster.ranks() <= 1 {
            return 0.0;
        }
        passes.count * passes.mean.outputs * MESSAGES_PER_TOKEN
    }

    /// Seconds of all micro-batches through the pipeline: the slowest stage's time for each, plus the pipeline bubble.
    ///
    /// `fills` is the size of the bubble, where 1 means filling and draining the pipeline once. `cost` prices one
    /// rank's part of a pass.
    fn pipeline(&self, passes: &Passes, fills: f64, cost: impl Fn(PassWork) -> StageCost) -> f64 {
        let stages = |pass: PassWork| self.stages(&cost(pass * (self.layout().cp as f64).recip()));
        let steady = passes.count * stages(passes.mean).1;
        if self.layout().pp == 1 {
            return steady;
        }
        let (all_stages, slowest) = stages(passes.largest);
        steady + fills * (all_stages - slowest)
    }

    /// Seconds of one pass through all stages, and in the slowest.
    fn stages(&self, cost: &StageCost) -> (f64, f64) {
        let pp = self.layout().pp;
        let layers = self.shard.shape.layers as usize;
        let last = part(layers, pp, pp - 1).len() as f64 * cost.layer + cost.head;
        let all_stages = layers as f64 * cost.layer + (pp - 1) as f64 * cost.transfer + cost.head;
        let earlier = match pp {
            1 => 0.0,
            _ => self.layers() * cost.layer + cost.transfer,
        };

        // A CPU stage spends its own time on the message that it receives, and on the one that it sends.
        let messages = if pp > 1 && self.cluster.device.is_host() { 2.0 * self.stage_link().latency } else { 0.0 };
        (all_stages + cost.host + messages, last.max(earlier) + cost.host + messages)
    }

    /// Layers of the largest stage.
    fn layers(&self) -> f64 {
        self.shard.shape.layers.div_ceil(self.layout().pp as u64) as f64
    }

    /// Seconds of a layer's operation with the collectives inside it, and at least the host's time to launch them.
    fn layer(&self, op: Op, pass: PassWork) -> f64 {
        let device = &self.cluster.device;
        let layout = self.layout();
        let shape = self.shard.shape;
        let layers = shape.layers as f64;
        let token_bytes = shape.hidden as f64 * self.shard.element_size();

        // Under sequence parallelism the backward pass also gathers the inputs of both blocks again.
        let all_reduces = if op == Op::Backward && layout.sp { 3.0 } else { 2.0 };
        let mut traffic = all_reduces * self.group(1, layout.tp).all_reduce(pass.tokens * token_bytes);
        if op == Op::Backward {
            traffic -= self.backward_overlap_saving(pass, traffic / all_reduces);
        }
        if layout.cp > 1 {
            let keys = memory::kv_bytes_per_token(shape, &Layout { pp: 1, ..*layout }, 1) as f64;
            let bytes = pass.tokens * layout.cp as f64 * keys / layers * self.shard.element_size();
            let collectives = if op == Op::Backward { 2.0 } else { 1.0 };
            traffic += collectives * self.group(layout.tp, layout.cp).all_gather(bytes);
        }

        let collective_kernels = if layout.tp > 1 { all_reduces } else { 0.0 };
        let kernels = self.shard.kernels(op) + collective_kernels;
        // An MoE is captured only with its bf16 kernels, and sparse attention never.
        let has_kernels =
            (shape.experts == 0 || self.shard.dtype == Dtype::Bf16) && shape.extras().dense_tokens.is_none();
        let is_captured = op == Op::Decode && !device.is_host() && has_kernels;
        // Measured times include the launches.
        let launches = if is_captured || device.profile.is_some() { 0.0 } else { kernels * device.launch };
        if layout.expert_replicas() > 1 {
            // A forward pass waits for the experts' counts, so the host cannot launch ahead.
            let stall = if op == Op::Backward { 0.0 } else { launches / 2.0 };
            traffic += shape.passes.moe_layers as f64 / layers * (self.token_exchange(op, pass) + stall);
        }
        (self.shard.seconds(op, pass) + traffic).max(launches)
    }

    /// Seconds of a layer's tensor-parallel collectives that its backward pass hides, given those of one all-reduce.
    fn backward_overlap_saving(&self, pass: PassWork, all_reduce: f64) -> f64 {
        let layout = self.layout();
        let size = self.shard.element_size();
        let dense = self.shard.dense_matmuls(pass.tokens, size);

        // Each block reduces its input's gradient beside the weight gradients of its first projections. The experts of other replicas
        // have finished theirs by then.
        let (blocks, matmuls) = match layout.expert_replicas() {
            1 => (2.0, dense + self.shard.expert_matmuls(pass.tokens, size)),
            _ => (1.0, dense),
        };
        let weight_gradients = if self.adapters.is_none() { INPUT_PROJECTIONS * matmuls } else { 0.0 };
        if !layout.sp {
            return self.overlap_saving(weight_gradients, blocks * all_reduce);
        }

        // The reduction is a reduce-scatter, and a block without experts gathers its input beside the gradients of its last projection.
        let gathers = 2.0 - self.shard.shape.passes.moe_layers as f64 / self.shard.shape.layers as f64;
        let last_projections = self.shard.gradients() * (1.0 - INPUT_PROJECTIONS) * dense;
        self.overlap_saving(weight_gradients, blocks * all_reduce / 2.0)
            + self.overlap_saving(last_projections, gathers * all_reduce / 2.0)
    }

    /// Seconds that the all-to-alls among replicas add to an MoE layer.
    fn token_exchange(&self, op: Op, pass: PassWork) -> f64 {
        let device = &self.cluster.device;
        let shape = self.shard.shape;
        let size = self.shard.element_size();
        let bytes =
            pass.tokens / self.layout().tp as f64 * shape.passes.chosen_experts as f64 * shape.hidden as f64 * size;
        let chunking =
            Chunking { is_on_gpu: !device.is_host(), has_nf4_experts: self.base == Base::Nf4, chunk_cost: CHUNK_COST };
        let chunks = chunking.chunks(|| bytes as usize) as f64;
        let all_to_all = self.group(1, self.layout().ep).all_to_all(bytes / chunks);

        // The first dispatch is exposed, and so is the last return unless weight gradients follow it.
        let has_weight_gradients = op == Op::Backward && self.adapters.is_none();
        let (exposed, forward_passes) = if has_weight_gradients { (1.0, 2.0) } else { (2.0, 1.0) };
        let per_moe_layer = shape.layers as f64 / shape.passes.moe_layers.max(1) as f64;
        let experts = per_moe_layer * self.shard.expert_matmuls(pass.tokens, size);
        let overlapping_compute = experts * if chunks > 1.0 { forward_passes } else { INPUT_PROJECTIONS };

        let kernels = (chunks - 1.0) * forward_passes * CHUNK_KERNELS;
        2.0 * chunks * all_to_all - self.overlap_saving(overlapping_compute, (2.0 * chunks - exposed) * all_to_all)
            + kernels * device.kernel
    }

    /// Seconds of the LM head, which computes logits for response tokens only.
    ///
    /// Under `tp` a pass also sums its embeddings, or the gradient of its last states.
    fn head(&self, op: Op, pass: PassWork, head: Head) -> f64 {
        let bytes = pass.tokens * self.shard.shape.hidden as f64 * self.shard.element_size();
        let sum = self.group(1, self.layout().tp).all_reduce(bytes);
        match head {
            Head::Vocabulary => sum + self.shard.seconds(op, PassWork::decoding(pass.outputs, 0.0)),
            Head::Scalar => sum,
        }
    }

    /// Seconds to exchange the vocabulary-parallel logits of a decode step, and the draws from them.
    fn logits_exchange(&self, step: PassWork, exchange: LogitsExchange) -> f64 {
        let Layout { tp, pp, .. } = *self.layout();
        let group = self.group(1, tp);
        let bytes = step.tokens * (self.shard.shape.vocab * F32) as f64;
        if self.cluster.device.is_host() {
            return CPU_STEP_COLLECTIVES * group.latency;
        }

        match exchange {
            LogitsExchange::AllGather => group.all_gather(bytes),
            LogitsExchange::AllToAll => {
                // Tokens are summed after every step, and log-probabilities after every round.
                let sums = 1.0 + if pp == 1 { (ROUND as f64).recip() } else { 1.0 };
                group.all_to_all(bytes / tp as f64) + sums * group.all_reduce(step.tokens * size_of::<i64>() as f64)
            }
        }
    }

    /// Seconds to send activations to the next pipeline stage.
    fn stage_transfer(&self, pass: PassWork) -> f64 {
        let layout = self.layout();
        let link = self.stage_link();
        let senders = if layout.sp { layout.tp as f64 } else { 1.0 };
        let size =
            if self.shard.shape.passes.f32_residual { size_of::<f32>() as f64 } else { self.shard.element_size() };
        let bytes = pass.tokens * self.shard.shape.extras().residual_width as f64 * size;
        link.latency + bytes / senders / link.bandwidth
    }

    fn stage_link(&self) -> Link {
        self.cluster.link(&(self.first..self.first + self.layout().ranks()))
    }

    /// Seconds of the ZeRO-3 all-gather of a layer's weights.
    fn weight_gather(&self) -> f64 {
        match self.layout().zero {
            3 => self.layer_among_replicas(),
            _ => 0.0,
        }
    }

    /// Seconds to all-gather a layer's weights among the replicas that hold them, or to reduce-scatter their gradient.
    fn layer_among_replicas(&self) -> f64 {
        let layout = self.layout();
        let shape = self.shard.shape;
        let bytes = |parameters: f64| parameters * self.shard.element_size() / layout.tp as f64;
        let sharing = layout.expert_replicas();
        if sharing == 1 {
            return self.replicas().all_gather(bytes(shape.layer_parameters()));
        }

        let experts = shape.passes.routed_parameters as f64 / shape.layers as f64;
        let expert_data_group = self.group(layout.ep, layout.expert_dp());
        self.replicas().all_gather(bytes(shape.layer_parameters() - experts))
            + expert_data_group.all_gather(bytes(experts / sharing as f64))
    }

    /// Seconds of a computation overlapped with communication among replicas.
    fn overlapped(&self, compute: f64, communication: f64) -> f64 {
        if self.cluster.device.is_host() {
            return compute + communication
                - (1.0 - EXPOSED) * compute.min(self.replicas().waiting_share() * communication);
        }
        compute + communication - self.overlap_saving(compute, communication)
    }

    /// Seconds saved by overlapping a computation with communication. A CPU does both on the same cores.
    fn overlap_saving(&self, compute: f64, communication: f64) -> f64 {
        if self.cluster.device.is_host() { 0.0 } else { (1.0 - EXPOSED) * compute.min(communication) }
    }

    fn replicas(&self) -> ProcessGroup {
        self.group(self.layout().tp, self.layout().dp)
    }

    fn group(&self, stride: usize, size: usize) -> ProcessGroup {
        ProcessGroup::new(self.cluster, self.first, stride, size)
    }
}

/// The seconds of the parts of one pass on a rank.
struct StageCost {
    layer: f64,
    /// The LM head, on the last stage.
    head: f64,
    /// The send to the next stage, on each stage but the last.
    transfer: f64,
    host: f64,
}
