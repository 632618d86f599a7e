//! The passes and the weight traffic that each rank is expected to count in one iteration.
//!
//! With the lengths of a run they equal its [`RankCounts`](crate::counts::RankCounts), unless minibatches are shuffled or responses
//! are skipped. Activations are not counted: a pass packs equal prefixes once, so their size depends on the tokens.
//!
//! A *share* is the part of a batch that one data-parallel replica computes. Replicas that communicate within a pass
//! must run equally many passes, so one with fewer adds *fillers*: dummy passes of two tokens.

use rlhf_checkpoint::Config;
use rlhf_checkpoint::layers::{Layer, Param};
use rlhf_graph::{ModelId, ModelKind, NodeKind};
use serde::Serialize;

use crate::coupling::Coupling;
use crate::estimate::adapters::{AllReduce, RankAdapters};
use crate::estimate::memory::{self, F32};
use crate::estimate::rows::{Pace, Rows};
use crate::estimate::simulate::{Call, Calls};
use crate::estimate::work::{Work, Workload};
use crate::layout::{Coordinates, Layout, Mesh};
use crate::merged_calls;
use crate::micro_batch::{self, Lengths, Schedule};
use crate::placement::Placement;

/// One rank's work in a forward or `train` call. The fields are those of [`Counts`](crate::counts::Counts).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ExpectedCounts {
    /// The call's name.
    pub call: String,
    /// The rank.
    pub rank: usize,
    /// Forward passes, including fillers.
    pub micro_batches: u64,
    /// Tokens of those passes.
    pub tokens: u64,
    /// Layers all-gathered under ZeRO-3.
    pub gathers: u64,
    /// Bytes of weights and gradients that it sends.
    pub weight_bytes: u64,
}

/// The counts of all forward and `train` calls of the step. `configs` are the models', in the graph's order.
pub fn of(calls: &Calls, placement: &Placement, configs: &[Config]) -> Vec<ExpectedCounts> {
    let device = &calls.costs.cluster.device;
    let mut workload = calls.costs.workload;
    if !device.is_host() {
        workload.limits.scoring = calls.scoring_tokens(placement, device.memory) as f64;
    }
    workload.limits.ceilings = calls.ceilings(placement, device.memory);
    let workload = &workload;
    let pass_tokens = calls.pass_tokens(placement, calls.costs.cluster.device.memory);

    let mut counts = vec![];
    for (call, mesh) in calls.all().iter().zip(calls.meshes(placement)) {
        let (Some(model), Work::Score(..) | Work::Train(..)) = (call.model, call.work) else {
            continue;
        };
        let layout = workload.layout(model, &mesh.layout);
        let mesh = Mesh { layout, ..mesh };
        let rows = match &merged_calls::computed_by(workload.graph, placement, call.node)[..] {
            [] => Rows::default(),
            [_, followers @ ..] => Rows::of(workload, call.node, followers, call.work),
        };
        let shares = shares(workload, call, &rows, (model, &layout), pass_tokens);

        for (pp, tp) in (0..layout.pp).flat_map(|pp| (0..layout.tp).map(move |tp| (pp, tp))) {
            let coords = Coordinates { dp: 0, tp, pp };
            let traffic = Traffic::new(workload, (model, &configs[model.0 as usize]), &mesh, coords);
            counts.extend((0..layout.dp).map(|dp| ExpectedCounts {
                call: workload.graph.dag.node(call.node).name.clone(),
                rank: mesh.rank(Coordinates { dp, ..coords }),
                ..traffic.counts(&layout, &shares[dp / layout.cp])
            }));
        }
    }
    counts
}

/// The passes of one share of a call's rows.
#[derive(Clone, Copy, Default)]
struct SharePasses {
    forward: u64,
    backward: u64,
    tokens: u64,
    updates: u64,
}

/// Counts the passes of each share of a call, by building the micro-batch schedules that the runtime
/// would.
fn shares(
    workload: &Workload,
    call: &Call,
    rows: &Rows,
    (model, layout): (ModelId, &Layout),
    pass_tokens: usize,
) -> Vec<SharePasses> {
    let graph = workload.graph;
    let shape = &workload.shapes[model.0 as usize];
    let budget = rows.budget(workload, (call.work, model), layout, pass_tokens);
    let train = match &graph.dag.node(call.node).kind {
        NodeKind::Train(train) => Some(train),
        _ => None,
    };
    let epochs = train.map_or(1, |train| train.epochs as u64);

    let mut shares = vec![SharePasses::default(); layout.batch_shards()];
    for batch in &rows.batches {
        let schedules = Schedule::all(batch, |r| batch.response(r) > 0, layout, budget);
        for (share, schedule) in shares.iter_mut().zip(schedules) {
            let without_fillers = schedule.micro_batches.len();
            let count = match Pace::of(call.work, layout) {
                Pace::Lockstep => schedule.most,
                Pace::Free => without_fillers,
            } as u64;
            // A filler has one token of a prompt and one of a response.
            let tokens = schedule.micro_batches.iter().map(|pass| micro_batch::tokens(batch, pass));
            let tokens = tokens.sum::<usize>() as u64 + 2 * (count - without_fillers as u64);

            let extra_forwards = train.map_or(0, |train| {
                // A minibatch in several parts takes one more forward pass if the loss couples the parts, and one more
                // to count the routing for an MoE's balance loss.
                let is_coupled = match Coupling::of(graph, train) {
                    Coupling::Response => false,
                    Coupling::Row => !schedule.has_whole_groups,
                    Coupling::All => true,
                };
                let is_split = schedule.most > 1;
                let counts_routing = shape.passes.has_balance_loss && (is_split || layout.ranks() > 1);
                u64::from(is_coupled && is_split) + u64::from(counts_routing)
            });

            share.forward += epochs * (1 + extra_forwards) * count;
            share.tokens += epochs * (1 + extra_forwards) * tokens;
            if train.is_some() {
                share.backward += epochs * count;
                share.updates += epochs;
            }
        }
    }
    shares
}

/// Bytes that a rank sends in one all-gather or reduce-scatter among its replicas.
struct Traffic {
    layers: u64,
    /// Bytes for all its layers.
    layer_bytes: u64,
    /// Bytes for its embeddings, final norm and head.
    end_bytes: u64,
    /// Additional bytes per update: the gradient of a tied embedding between pipeline stages.
    tied_bytes: u64,
    /// Bytes of the all-reduces of LoRA's gradients, which replace all other reductions.
    adapter_bytes: Option<u64>,
}

impl Traffic {
    fn new(workload: &Workload, (model, config): (ModelId, &Config), mesh: &Mesh, coords: Coordinates) -> Traffic {
        let layout = &mesh.layout;
        let shard = mesh.shard(coords);
        let shape = &workload.shapes[model.0 as usize];
        let size = memory::element_size(workload.dtype(model));

        let ring_bytes = |elements: u64, ranks: usize| (ranks as u64 - 1) * elements.div_ceil(ranks as u64) * size;
        let layer = |index: usize| -> u64 {
            let params = Layer::of(config, &shard, index).params;
            let is_shared = |p: &Param| layout.expert_replicas() > 1 && p.stack.is_some();
            let buckets = params.chunk_by(|a, b| is_shared(a) == is_shared(b));
            buckets
                .map(|bucket| {
                    let ranks = if is_shared(&bucket[0]) { layout.expert_dp() } else { layout.dp };
                    ring_bytes(bucket.iter().map(|p| p.elements()).sum(), ranks)
                })
                .sum()
        };

        let table = shard.vocabulary(config).len() as u64 * shape.hidden;
        let is_scalar = matches!(workload.graph.head(model), ModelKind::Scalar { .. });
        let is_tied = shape.tied && !is_scalar;
        let head = match (is_scalar, is_tied && shard.is_first()) {
            (true, _) => shape.hidden,
            (false, true) => 0,
            (false, false) => table,
        };
        let first_stage_elements = if shard.is_first() { table + shape.places } else { 0 };
        let last_stage_elements = if shard.is_last() { shape.last_norm + head } else { 0 };

        let exchanges_tied_gradient = is_tied && shard.is_first() != shard.is_last();
        let sent_bytes = |AllReduce { elements, ranks, .. }| 2 * (ranks as u64 - 1) * elements * F32 / ranks as u64;
        let lora = workload.graph.model(model).lora.as_ref();
        Traffic {
            layers: shard.layers(config).len() as u64,
            layer_bytes: shard.layers(config).map(layer).sum(),
            end_bytes: ring_bytes(first_stage_elements, layout.dp) + ring_bytes(last_stage_elements, layout.dp),
            tied_bytes: if exchanges_tied_gradient { table * F32 } else { 0 },
            adapter_bytes: lora
                .map(|lora| RankAdapters::new(shape, lora, layout).all_reduces(layout).map(sent_bytes).sum()),
        }
    }

    fn counts(&self, layout: &Layout, passes: &SharePasses) -> ExpectedCounts {
        let gathering_passes = if layout.zero == 3 && layout.dp > 1 { passes.forward + passes.backward } else { 0 };
        // Gradients are reduce-scattered; then either they or the updated weights are all-gathered.
        let layer_collectives = match layout.zero {
            0 | 1 => 2 * passes.updates,
            2 => passes.backward + passes.updates,
            _ => passes.backward,
        };
        let update_bytes = match self.adapter_bytes {
            Some(bytes) => passes.updates * bytes,
            None => layer_collectives * self.layer_bytes + passes.updates * (2 * self.end_bytes + self.tied_bytes),
        };

        ExpectedCounts {
            micro_batches: passes.forward,
            tokens: passes.tokens,
            gathers: gathering_passes * self.layers,
            weight_bytes: gathering_passes * self.layer_bytes + update_bytes,
            ..ExpectedCounts::default()
        }
    }
}
