//! The search space: candidate meshes and memory savings.

use std::collections::HashMap;
use std::ops::Range;

use rlhf_graph::ModelId;
use rlhf_graph::diag::Level;

use crate::estimate::cluster::Cluster;
use crate::estimate::memory::{self, Role};
use crate::estimate::simulate::{Call, Calls};
use crate::estimate::work::{Work, Workload};
use crate::layout::{Layout, Mesh, Offload};
use crate::placement::Placement;

/// Machines up to which every range is tried; of more, only the aligned ones and those at either end.
const EXHAUSTIVE_NODES: usize = 8;
/// Minimum tokens of the longest sequence per context-parallel rank.
const CONTEXT_TOKENS: f64 = 4096.0;
/// The largest `ep`. Each member of an expert group has NCCL buffers for every other.
const MAX_EP: usize = 64;
/// The largest `decode`.
const MAX_DECODE: usize = 1024;
/// The part of a call's time that a setting must save to be worth writing.
pub const WORTHWHILE: f64 = 0.01;

/// Every mesh on which a call can run and might fit, the fastest first. If none fits, the result is the one mesh that
/// needs the least memory. `seconds` gives the call's time on a mesh.
pub fn options(calls: &Calls, call: &Call, seconds: impl Fn(&Mesh) -> f64) -> Vec<Mesh> {
    let cluster = calls.costs.cluster;
    let Some(model) = call.model else {
        // A reward has a single option. If it runs beside its sampling call, that call decides its real mesh, and all
        // devices are used here to get a lower bound on its time.
        let ranks = call.follows.map_or(1, |_| cluster.ranks());
        return vec![Mesh { first: 0, layout: Layout::of(ranks, 1, 1) }];
    };

    let mut fitting = vec![];
    let mut smallest = None;
    let mut by_count: HashMap<usize, Vec<Layout>> = HashMap::new();
    // Calls that share a server need the same first rank.
    let can_start_anywhere = calls.costs.workload.graph.calls_sharing_servers(call.node).is_empty();
    for devices in ranges(cluster).into_iter().filter(|devices| can_start_anywhere || devices.start == 0) {
        let layouts = by_count.entry(devices.len()).or_insert_with(|| {
            let mut candidates = layouts(calls, (call, model), devices.len());
            candidates.retain(|layout| {
                let bytes = least_memory(calls, (call, model), layout);
                if smallest.is_none_or(|(least, _)| bytes < least) {
                    smallest = Some((bytes, *layout));
                }
                bytes <= cluster.device.memory
            });
            candidates
        });

        for layout in layouts {
            let plain = Mesh { first: devices.start, layout: *layout };
            let larger = with_larger_batches(calls, call, plain);
            let mesh = larger.filter(|mesh| seconds(mesh) < (1.0 - WORTHWHILE) * seconds(&plain));
            fitting.push(mesh.unwrap_or(plain));
        }
    }
    if fitting.is_empty() {
        fitting.extend(smallest.map(|(_, layout)| Mesh { first: 0, layout }));
    }

    let mut timed: Vec<(f64, Mesh)> = fitting.into_iter().map(|m| (seconds(&m), m)).collect();
    timed.sort_by(|a, b| a.0.total_cmp(&b.0));
    timed.into_iter().map(|(_, mesh)| mesh).collect()
}

/// The valid layouts of a call on `count` devices, without memory savings.
fn layouts(calls: &Calls, (call, model): (&Call, ModelId), count: usize) -> Vec<Layout> {
    let workload = &calls.costs.workload;
    let cluster = calls.costs.cluster;
    let graph = workload.graph;
    let shape = &workload.shapes[model.0 as usize];
    let (Work::Generate(batch) | Work::Score(batch, _) | Work::Train(batch, ..)) = call.longest else {
        return vec![];
    };

    let samples = matches!(call.work, Work::Generate(_));
    let doublings = |first: usize| std::iter::successors(Some(first), |n| n.checked_mul(2));
    let is_long = |cp: &usize| !samples && batch.prompt + batch.response >= *cp as f64 * CONTEXT_TOKENS;
    let cps: Vec<usize> = doublings(1).take_while(|cp| *cp == 1 || is_long(cp)).collect();

    let mut layouts = vec![];
    for tp in divisors(count).filter(|tp| *tp <= cluster.devices && shape.shares_heads(*tp as u64)) {
        for pp in divisors(count / tp).filter(|pp| *pp as u64 <= shape.layers) {
            let dp = count / tp / pp;
            let max_ep = if samples { tp } else { MAX_EP.min(tp * dp) };
            let eps = doublings(tp).take_while(|ep| *ep <= max_ep).filter(|ep| *ep > 1 && shape.experts > 0);
            for (ep, &cp) in [1].into_iter().chain(eps).flat_map(|ep| cps.iter().map(move |cp| (ep, cp))) {
                let layout = Layout {
                    ep,
                    cp,
                    sp: tp > 1 && !samples,
                    // Training with replicas starts from ZeRO-1, except with LoRA, whose adapters ZeRO does not shard.
                    zero: u8::from(call.trains() && dp > 1 && graph.model(model).lora.is_none()),
                    ..Layout::of(dp, tp, pp)
                };
                let divides = dp.is_multiple_of(cp) && (tp * dp).is_multiple_of(ep);
                if divides
                    && layout.batch_shards() as f64 <= batch.responses().max(1.0)
                    && is_valid(calls, call, layout)
                {
                    layouts.push(layout);
                }
            }
        }
    }
    layouts
}

/// Whether the checks of a plan accept a layout for a call.
fn is_valid(calls: &Calls, call: &Call, layout: Layout) -> bool {
    let workload = &calls.costs.workload;
    let placement = Placement {
        ranks: layout.ranks(),
        machine: calls.costs.cluster.devices,
        calls: [(call.node.0, Mesh { first: 0, layout })].into(),
    };
    let diagnostics = placement.check(workload.graph, workload.shapes);
    diagnostics.iter().all(|d| d.level != Level::Error)
}

/// Lower bound on the bytes that a call needs on a device: with all savings, and no other model beside it.
fn least_memory(calls: &Calls, (call, model): (&Call, ModelId), layout: &Layout) -> u64 {
    let workload = &calls.costs.workload;
    let mesh = Mesh { first: 0, layout: *layout };
    let layout = Savings::MOST.of(workload, call, false, mesh).layout;
    let role = if call.trains() { Role::Trained } else { Role::Read };
    let resident = memory::static_memory(workload, model, &layout, role);
    let activations = memory::activation_bytes(workload, model, call.longest, &layout, calls.width(call));
    (resident.weights + resident.gradients).saturating_add(activations)
}

/// The mesh with more rows at a time than by default: a GPU decodes all its responses together, or [`unsplit`].
fn with_larger_batches(calls: &Calls, call: &Call, mesh: Mesh) -> Option<Mesh> {
    let Work::Generate(batch) = call.work else {
        // Only a loss that couples the whole minibatch gains from not being split.
        let has_coupled_loss = calls.costs.workload.limits.extra_forwards > 0.0;
        return if has_coupled_loss { unsplit(call, mesh) } else { None };
    };

    let responses = batch.largest_share(mesh.layout.dp).responses();
    let layout =
        Layout { decode: Some((responses.min(MAX_DECODE as f64) as usize).next_power_of_two()), ..mesh.layout };
    let is_larger = responses > calls.costs.workload.limits.decoding && !calls.costs.cluster.device.is_host();
    is_larger.then_some(Mesh { layout, ..mesh })
}

/// The mesh with the whole minibatch as one micro-batch, which avoids the extra forward pass of a coupled loss.
fn unsplit(call: &Call, mesh: Mesh) -> Option<Mesh> {
    let Work::Train(batch, ..) = call.work else {
        return None;
    };
    let layout = Layout { micro: Some(batch.prompts.max(1.0) as usize), ..mesh.layout };
    Some(Mesh { layout, ..mesh })
}

/// Candidate device ranges: aligned parts of a machine, and whole machines.
fn ranges(cluster: &Cluster) -> Vec<Range<usize>> {
    let Cluster { nodes, devices, .. } = *cluster;
    let mut ranges = vec![];
    for node in (0..nodes).filter(|n| nodes <= EXHAUSTIVE_NODES || *n < 2 || *n + 2 >= nodes) {
        let first = node * devices;
        for size in (0..).map(|i| 1 << i).take_while(|size| *size < devices) {
            let starts = (0..devices).step_by(size).filter(|s| s + size <= devices);
            ranges.extend(starts.map(|s| first + s..first + s + size));
        }
        ranges.push(first..first + devices);
    }

    for size in 2..=nodes {
        for start in 0..=nodes - size {
            let aligned = size.is_power_of_two() && start.is_multiple_of(size);
            let is_at_an_end = start == 0 || start + size == nodes;
            let is_round_size = size.is_multiple_of(nodes.div_ceil(2 * EXHAUSTIVE_NODES));
            if nodes <= EXHAUSTIVE_NODES || aligned || (is_at_an_end && is_round_size) {
                ranges.push(start * devices..(start + size) * devices);
            }
        }
    }
    ranges
}

fn divisors(n: usize) -> impl Iterator<Item = usize> {
    (1..=n).filter(move |d| n.is_multiple_of(*d))
}

/// Memory savings of a plan. Each costs some time.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Savings {
    /// Unsplit minibatches are split into micro-batches.
    split: bool,
    /// Activation checkpointing.
    recompute: bool,
    /// ZeRO stage of trained models: 2 also shards gradients, 3 also weights.
    zero: u8,
    /// Frozen models are offloaded between their calls.
    frozen: bool,
    /// Optimizer state is offloaded between updates.
    optimizer: bool,
    /// Scoring calls shard their weights by ZeRO-3.
    scoring: bool,
}

impl Savings {
    /// Everything at once.
    pub const MOST: Savings =
        Savings { split: true, recompute: true, zero: 3, frozen: true, optimizer: true, scoring: true };

    /// Every choice, the simple ones first.
    pub fn all() -> impl Iterator<Item = Savings> {
        (0..32).flat_map(|flags| {
            [1, 2, 3].map(|zero| Savings {
                split: flags & 1 > 0,
                recompute: flags & 2 > 0,
                zero,
                frozen: flags & 4 > 0,
                optimizer: flags & 8 > 0,
                scoring: flags & 16 > 0,
            })
        })
    }

    /// The meshes of all calls with these savings.
    pub fn apply(self, calls: &Calls, meshes: &[Mesh]) -> Vec<Mesh> {
        let step_calls = calls.all();
        let frozen = |model| !step_calls.iter().any(|call| call.model == model && call.trains());
        let with_savings = |(i, call): (usize, &Call)| {
            let following = calls.following(i, meshes);
            following.unwrap_or_else(|| self.of(&calls.costs.workload, call, frozen(call.model), meshes[i]))
        };
        let mut saved: Vec<Mesh> = step_calls.iter().enumerate().map(with_savings).collect();

        // Sharding the weights that another call keeps whole would only add a copy.
        for i in (0..step_calls.len()).filter(|i| self.scoring && matches!(step_calls[*i].work, Work::Score(..))) {
            let keeps_whole = |(call, mesh): (&Call, &Mesh)| {
                call.model == step_calls[i].model && !call.late && mesh.shards_like(&meshes[i])
            };
            if step_calls.iter().zip(&saved).any(keeps_whole) {
                saved[i].layout.zero = meshes[i].layout.zero;
            }
        }
        saved
    }

    /// A call's mesh with these savings; `frozen` says that nothing trains its model.
    fn of(self, workload: &Workload, call: &Call, frozen: bool, mut mesh: Mesh) -> Mesh {
        if self.split && unsplit(call, mesh) == Some(mesh) {
            mesh.layout.micro = None;
        }

        let layout = &mut mesh.layout;
        if call.trains() {
            layout.recompute = self.recompute;
            layout.zero = match layout.zero {
                // Without replicas or with LoRA there is nothing to shard.
                0 => 0,
                stage => stage.max(self.zero),
            };
            layout.offload = self.optimizer.then_some(Offload::Optimizer);
        } else if frozen {
            layout.offload = self.frozen.then_some(Offload::Host);
        }

        // The base of a LoRA model is shared with its training, which keeps it whole.
        let owns_weights = |model| !memory::has_frozen_base(workload, model);
        if self.scoring && matches!(call.work, Work::Score(..)) && layout.dp > 1 && call.model.is_some_and(owns_weights)
        {
            layout.zero = 3;
        }
        mesh
    }
}
