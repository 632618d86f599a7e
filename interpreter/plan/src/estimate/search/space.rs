//! The search space: candidate meshes and memory savings.

use std::ops::Range;

use rlhf_lang::graph::NodeKind;

use crate::estimate::cluster::Cluster;
use crate::estimate::simulate::{Call, Calls};
use crate::estimate::work::Work;
use crate::layout::{Layout, Mesh, Offload};
use crate::placement::update_rows;

/// Machines up to which every range is tried; of more, only the aligned ones and those at either end.
const FEW: usize = 8;

/// Every mesh on which a call can run.
pub fn options(calls: &Calls, call: &Call) -> Vec<Mesh> {
    let cluster = calls.costs.cluster;
    let Some(model) = call.model else {
        // A reward is called from one rank.
        return vec![Mesh::default()];
    };
    let shape = &calls.costs.workload.shapes[model.0 as usize];
    let graph = calls.costs.workload.graph;
    let adapted = graph.model(model).lora.is_some();
    let replicas = |dp: usize| match (&graph.dag.node(call.node).kind, call.work) {
        (NodeKind::Train(train), _) => {
            update_rows(graph, train).is_none_or(|rows| rows.is_multiple_of(dp))
        }
        (_, Work::Generate(batch) | Work::Score(batch, _)) => dp as f64 <= batch.prompts,
        _ => dp == 1,
    };
    let mut found = vec![];
    for devices in ranges(cluster) {
        let count = devices.len();
        for tp in divisors(count).filter(|tp| *tp <= cluster.devices) {
            if !shape.shares_heads(tp as u64) {
                continue;
            }
            for pp in divisors(count / tp).filter(|pp| *pp as u64 <= shape.layers) {
                let dp = count / tp / pp;
                if !replicas(dp) {
                    continue;
                }
                let layout = Layout {
                    sp: tp > 1 && !matches!(call.work, Work::Generate(_)),
                    // Every rank updates all adapters.
                    zero: u8::from(call.trains() && dp > 1 && !adapted),
                    ..Layout::of(dp, tp, pp)
                };
                let first = devices.start;
                let mesh = Mesh { first, layout };
                let seconds = |mesh: &Mesh| calls.costs.seconds(call.work, model, mesh);
                let whole = unsplit(call, mesh).filter(|whole| seconds(whole) < seconds(&mesh));
                found.push(whole.unwrap_or(mesh));
            }
        }
    }
    found
}

/// The mesh with the whole minibatch as one micro-batch, which avoids the extra forward pass of a coupled loss.
fn unsplit(call: &Call, mesh: Mesh) -> Option<Mesh> {
    let Work::Train(batch, ..) = call.work else {
        return None;
    };
    let layout = Layout {
        micro: Some(batch.own(mesh.layout.dp).prompts.max(1.0) as usize),
        ..mesh.layout
    };
    Some(Mesh { layout, ..mesh })
}

/// Candidate device ranges: aligned parts of a machine, and whole machines.
fn ranges(cluster: &Cluster) -> Vec<Range<usize>> {
    let Cluster { nodes, devices, .. } = *cluster;
    let mut found = vec![];
    for node in (0..nodes).filter(|n| nodes <= FEW || *n < 2 || *n + 2 >= nodes) {
        let first = node * devices;
        for size in (0..).map(|i| 1 << i).take_while(|size| *size < devices) {
            let starts = (0..devices).step_by(size).filter(|s| s + size <= devices);
            found.extend(starts.map(|s| first + s..first + s + size));
        }
        found.push(first..first + devices);
    }
    for size in 2..=nodes {
        for start in 0..=nodes - size {
            let aligned = size.is_power_of_two() && start.is_multiple_of(size);
            let end = start == 0 || start + size == nodes;
            let even = size.is_multiple_of(nodes.div_ceil(2 * FEW));
            if nodes <= FEW || aligned || (end && even) {
                found.push(start * devices..(start + size) * devices);
            }
        }
    }
    found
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
}

impl Savings {
    /// Everything at once.
    pub const MOST: Savings = Savings {
        split: true,
        recompute: true,
        zero: 3,
        frozen: true,
        optimizer: true,
    };

    /// Every choice, the simple ones first.
    pub fn all() -> impl Iterator<Item = Savings> {
        [1, 2, 3].into_iter().flat_map(|zero| {
            (0..16).map(move |flags| Savings {
                split: flags & 1 > 0,
                recompute: flags & 2 > 0,
                zero,
                frozen: flags & 4 > 0,
                optimizer: flags & 8 > 0,
            })
        })
    }

    /// A call's mesh with these savings; `frozen` says that nothing trains its model.
    pub fn of(self, call: &Call, frozen: bool, mut mesh: Mesh) -> Mesh {
        if self.split && unsplit(call, mesh) == Some(mesh) {
            mesh.layout.micro = None;
        }
        let layout = &mut mesh.layout;
        if call.trains() {
            layout.recompute = self.recompute;
            layout.zero = match layout.zero {
                // Without replicas or with LoRA there is nothing to shard.
                0 => 0,
                own => own.max(self.zero),
            };
            layout.offload = self.optimizer.then_some(Offload::Optimizer);
        } else if frozen {
            layout.offload = self.frozen.then_some(Offload::Host);
        }
        mesh
    }
}
