//! The forecast of a plan: its timeline and peak memory, for people and tools.
//!
//! Every view of a plan, from the terminal to the page, is drawn from it.
//!
//! A run stores its [`Forecast`] as `forecast.json`. `rlhf plan --json` adds four fields to it. `runners_up` lists the
//! plans that lost. `left` is an upper bound on the fraction of an iteration that another of the searched layouts could
//! save; it is at least 0.01, or null without a search. `counts` has the expected counts of each call and rank, which
//! match those of the run in `--like` unless minibatches are shuffled or a loss omits rows. `diagnostics` is the only
//! field if planning fails.

use std::cmp::Ordering::Equal;

use serde::{Deserialize, Serialize};

pub use crate::estimate::cluster::Basis;
use crate::estimate::host::HostCosts;
use crate::estimate::simulate::{self, Call, Calls, Occupancy};
use crate::estimate::work::Work;
use crate::placement::Placement;

/// Version of the JSON form of [`Forecast`].
pub const FORMAT_VERSION: u32 = rlhf_formats::versions::FORECAST;

/// The range of a GPU forecast, as factors of its estimate. It is an assumption, and wider upwards because a forecast
/// leaves out some of the host's work and any slow rank.
pub const RANGE: [f64; 2] = [0.7, 1.6];

/// One iteration of the step under a plan.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Forecast {
    /// [`FORMAT_VERSION`].
    pub format_version: u32,
    /// The program's name.
    pub program: String,
    /// The devices as a command line names them: `2x8:h100-80g`.
    pub cluster: String,
    /// Machines.
    pub nodes: usize,
    /// Devices of each machine.
    pub devices: usize,
    /// Bytes of memory of each device.
    pub device_memory: u64,
    /// The assumed Gb/s from one machine to the others; none for a single machine, and in older files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network_gbps: Option<f64>,
    /// The assumed speeds and link of this machine's GPUs, with their sources; none for devices that the user describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assumptions: Option<String>,
    /// Seconds that an iteration takes.
    pub seconds: f64,
    /// The uncertainty of `seconds` on GPUs.
    #[serde(default)]
    pub range: Option<TimeRange>,
    /// Device utilisation, 0 to 1, averaged over all devices.
    pub busy: f64,
    /// Calls and weight transfers, by start time.
    pub spans: Vec<Interval>,
    /// Peak memory, by range of devices with equal usage.
    pub memory: Vec<PeakMemory>,
    /// Token budget of a training micro-batch, as a run with this much memory chooses it. 0 in older files.
    #[serde(default)]
    pub micro_batch_tokens: usize,
    /// Loading, saving and offloading; none in older files.
    #[serde(default)]
    pub host: Option<HostCosts>,
    /// Whether times were measured on such a device.
    pub basis: Basis,
    /// The `place` item, as source text.
    pub place: String,
}

/// The likely seconds of an iteration.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct TimeRange {
    /// The lower end.
    pub low: f64,
    /// The upper end.
    pub high: f64,
    /// Whether runs on such a cluster have confirmed the cost model.
    pub confirmed: bool,
}

/// A call or a weight transfer on a range of devices.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Interval {
    /// The call's name: `roll`, `train policy`; the model's for a move.
    pub name: String,
    /// The kind of work.
    pub kind: Activity,
    /// The first device.
    pub first: usize,
    /// Devices.
    pub count: usize,
    /// The layout's short form: `d4t2p1`; empty for a move.
    pub layout: String,
    /// Seconds since the iteration began.
    pub start: f64,
    /// Seconds since the iteration began.
    pub end: f64,
}

/// The kind of work of an [`Interval`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Activity {
    /// Samples responses.
    Generate,
    /// Forward pass without a gradient: log-probabilities, values, scores.
    Score,
    /// Calls an external reward.
    Reward,
    /// Updates a model.
    Train,
    /// Reshards weights between layouts.
    Move,
}

/// Peak memory of each device of a range, in bytes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PeakMemory {
    /// The first device.
    pub first: usize,
    /// Number of devices.
    pub count: usize,
    /// Weights of all models.
    pub weights: u64,
    /// Gradients of trained models.
    pub gradients: u64,
    /// Master weights and moments of trained models.
    pub optimizer: u64,
    /// Activations, KV cache and logits of the largest call, and the overhead.
    pub activations: u64,
    /// The part of `activations` that is in no tensor: the process's own memory, NCCL's buffers and CUDA graphs.
    #[serde(default)]
    pub overhead: u64,
    /// The part of `weights`, `gradients` and `optimizer` that LoRA adapters take.
    #[serde(default)]
    pub adapters: u64,
    /// The name of the largest call.
    pub largest: String,
}

impl PeakMemory {
    /// Total bytes.
    pub fn total(&self) -> u64 {
        [self.gradients, self.optimizer, self.activations].into_iter().fold(self.weights, u64::saturating_add)
    }
}

/// A plan that was tried and lost.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RunnerUp {
    /// The plan in few words: `d1t8p1 everywhere`.
    pub plan: String,
    /// Seconds per iteration; none where it does not fit.
    pub seconds: Option<f64>,
    /// The reason it lost: `generating takes 4.2 s longer`.
    pub why: String,
}

impl Forecast {
    /// Validates a stored forecast: its ranges lie within its cluster, whose size is within the limit.
    pub fn is_sound(&self) -> bool {
        let ranks = self.nodes.saturating_mul(self.devices);
        let mut ranges =
            self.spans.iter().map(|s| (s.first, s.count)).chain(self.memory.iter().map(|h| (h.first, h.count)));
        (1..=crate::layout::MAX_DEVICES).contains(&ranks)
            && ranges.all(|(first, count)| count > 0 && first.saturating_add(count) <= ranks)
            && self.memory.iter().all(|peak| peak.total() < u64::MAX)
    }

    /// The peak memory of a device.
    pub fn of(&self, device: usize) -> Option<&PeakMemory> {
        let has_device = |peak: &&PeakMemory| (peak.first..peak.first + peak.count).contains(&device);
        self.memory.iter().find(has_device)
    }

    /// Forecasts one iteration of the step under a placement.
    pub fn new(calls: &Calls, placement: &Placement) -> Forecast {
        Forecast::with_occupancy(calls, placement, &calls.memory_of(placement))
    }

    /// [`Forecast::new`] for a caller that has the placement's occupancy.
    pub fn with_occupancy(calls: &Calls, placement: &Placement, occupancy: &Occupancy) -> Forecast {
        let workload = &calls.costs.workload;
        let cluster = calls.costs.cluster;
        let graph = workload.graph;
        let meshes = calls.meshes(placement);
        let pass_tokens = calls.budgets(&meshes, occupancy);
        let tasks = calls.run(&occupancy.effective, &calls.times_within(pass_tokens, occupancy.logits));
        let host = HostCosts::new(calls, &meshes, occupancy);
        let seconds = simulate::length(&tasks);

        let name = |call: usize| graph.dag.node(calls.all()[call].node).name.clone();
        let mut spans: Vec<Interval> = tasks
            .iter()
            .map(|task| Interval {
                name: match task.moves {
                    Some(model) => graph.model(model).name.clone(),
                    None => name(task.call),
                },
                kind: match (task.moves, calls.all()[task.call].work) {
                    (Some(_), _) => Activity::Move,
                    (_, Work::Generate(_)) => Activity::Generate,
                    (_, Work::Score(..)) => Activity::Score,
                    (_, Work::Train(..)) => Activity::Train,
                    (_, Work::Reward(_)) => Activity::Reward,
                },
                first: task.devices.start,
                count: task.devices.len(),
                layout: match task.moves {
                    Some(_) => String::new(),
                    None => meshes[task.call].layout.to_string(),
                },
                start: task.start,
                end: task.end,
            })
            .collect();
        spans.sort_by(|a, b| (a.start, a.first).partial_cmp(&(b.start, b.first)).unwrap_or(Equal));
        let device_seconds: f64 = tasks.iter().map(|t| (t.end - t.start) * t.devices.len() as f64).sum();

        let mut memory: Vec<PeakMemory> = vec![];
        for range in &occupancy.ranges {
            let peak = PeakMemory {
                first: range.devices.start,
                count: range.devices.len(),
                weights: range.memory.weights,
                gradients: range.memory.gradients,
                optimizer: range.memory.optimizer,
                activations: range.memory.activations,
                overhead: range.overhead,
                adapters: range.memory.adapters,
                largest: range.largest.map_or(String::new(), |id| graph.dag.node(id).name.clone()),
            };
            match memory.last_mut() {
                Some(last) if last.has_same_usage(&peak) => last.count += peak.count,
                _ => memory.push(peak),
            }
        }

        let is_measured = |call: &Call| call.model.is_none_or(|m| calls.costs.basis(m) == Basis::Measured);
        Forecast {
            format_version: FORMAT_VERSION,
            program: graph.name.clone(),
            cluster: cluster.to_string(),
            nodes: cluster.nodes,
            devices: cluster.devices,
            device_memory: cluster.device.memory,
            network_gbps: (cluster.nodes > 1).then(|| cluster.network_gbps()),
            assumptions: cluster.device.reported.as_ref().map(|reported| reported.assumptions.clone()),
            seconds,
            range: (!cluster.device.is_host()).then_some(TimeRange {
                low: RANGE[0] * seconds,
                high: RANGE[1] * seconds,
                confirmed: cluster.is_confirmed(),
            }),
            micro_batch_tokens: pass_tokens.training,
            host: Some(host),
            busy: device_seconds / (seconds * cluster.ranks() as f64).max(f64::MIN_POSITIVE),
            spans,
            memory,
            basis: if calls.all().iter().all(is_measured) { Basis::Measured } else { Basis::Estimated },
            place: placement.source_on(graph, &cluster.device.name),
        }
    }

    /// The peak memory of the fullest device.
    pub fn peak(&self) -> Option<&PeakMemory> {
        self.memory.iter().max_by_key(|peak| peak.total())
    }
}

impl PeakMemory {
    fn has_same_usage(&self, other: &PeakMemory) -> bool {
        let without_range = |peak: &PeakMemory| PeakMemory { first: 0, count: 0, ..peak.clone() };
        without_range(self) == without_range(other)
    }
}
