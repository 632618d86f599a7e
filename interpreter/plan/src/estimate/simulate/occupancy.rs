//! Peak memory of the devices under a plan, and the KV cache capacity that is left.
//!
//! Consecutive devices that belong to the same meshes use the same memory, so it is computed once for each such range,
//! called a *share*. A share's peak is its resident weight copies, its fixed overhead, and the needs of its largest
//! call.

use std::collections::BTreeMap;
use std::ops::Range;

use rlhf_graph::{Dtype, ModelId, NodeId, Scope};

use super::{Call, Calls, Resharding};
use crate::estimate::cluster::Cluster;
use crate::estimate::cost::Costs;
use crate::estimate::decoding::Decoding;
use crate::estimate::memory::{self, Memory, Role};
use crate::estimate::overhead;
use crate::estimate::work::Work;
use crate::kv_cache::CacheBudget;
use crate::layout::{Layout, Mesh, Offload};
use crate::logits::LogitsExchange;
use crate::needs::scopes;
use crate::placement::{self, Placement};

/// The part of a GPU that the KV cache leaves free, for fragmentation and for errors of the estimates.
const GPU_RESERVE: f64 = 0.06;
/// The part of a host's free memory that KV caches may take. Reward workers and other programs need some too.
const HOST_SHARE: f64 = 0.5;

/// The memory of all devices under a plan.
#[derive(Clone, Debug)]
pub struct Occupancy {
    /// The peak of each device.
    pub shares: Vec<RangeMemory>,
    /// Capacity of the KV cache of each `generate` call, by node.
    pub caches: BTreeMap<u32, CacheBudget>,
    /// The meshes of the step's calls, with `decode` lowered to as many responses as the cache holds on average.
    pub effective: Vec<Mesh>,
    /// The exchange of logits whose buffers are counted.
    pub logits: LogitsExchange,
}

impl Occupancy {
    /// Peak bytes of the fullest device.
    pub fn peak(&self) -> u64 {
        self.shares.iter().map(|share| share.memory.total()).max().unwrap_or(0)
    }

    /// Bytes of offloaded state on the machine that has most.
    pub fn offloaded(&self, cluster: &Cluster) -> u64 {
        let on_machine = |machine: usize| {
            let start = machine * cluster.devices;
            let end = (machine + 1) * cluster.devices;
            let ranks = |range: &Range<usize>| range.end.min(end).saturating_sub(range.start.max(start));
            let shares = self.shares.iter();
            shares.map(|s| s.offloaded.saturating_mul(ranks(&s.devices) as u64)).fold(0, u64::saturating_add)
        };

        // The machines in the middle of a range are alike.
        let first = self.shares.iter().map(|s| s.devices.start / cluster.devices);
        first.flat_map(|m| [m, m + 1]).map(on_machine).max().unwrap_or(0)
    }
}

/// The peak memory of each device of a range.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeMemory {
    /// The devices.
    pub devices: Range<usize>,
    /// Static memory of all copies, and the activations of the largest call.
    pub memory: Memory,
    /// The part of the activations that is there in every call: the process's own memory, NCCL's buffers and CUDA graphs.
    pub overhead: u64,
    /// The part of a GPU's overhead that is taken before any model is loaded.
    pub startup: u64,
    /// Bytes of host memory that each device's offloaded state takes.
    pub offloaded: u64,
    /// The largest call.
    pub largest: Option<NodeId>,
}

/// A weight copy on a mesh.
struct PlacedCopy {
    model: ModelId,
    mesh: Mesh,
    role: Role,
    late: bool,
}

impl PlacedCopy {
    /// Whether a call on a mesh reads or changes it.
    fn serves(&self, call: &Call, mesh: &Mesh) -> bool {
        Some(self.model) == call.model && self.late == call.late && self.mesh.shards_like(mesh)
    }
}

/// A call of an evaluation, or the part of a call that another model answers for an agent. Plans count its memory but not its time.
#[derive(Debug)]
pub(super) struct Eval {
    call: Call,
    /// The call of the step whose mesh it takes.
    like: Option<usize>,
    /// The mesh in a search if there is no such call: the model is sharded as far as possible.
    alone: Mesh,
}

/// The calls of all evaluations, given those of the step.
pub(super) fn evals(costs: &Costs, step: &[Call]) -> Vec<Eval> {
    let workload = &costs.workload;
    let cluster = costs.cluster;
    let graph = workload.graph;
    let models = |id: NodeId| {
        let node = graph.dag.node(id);
        let evaluated = if node.scope == Scope::Step { None } else { workload.model(id) };
        evaluated.into_iter().chain(node.kind.other_models()).map(move |model| (id, model))
    };

    let eval = |(id, model): (NodeId, ModelId)| {
        let like = placement::like(graph, id);
        let shape = &workload.shapes[model.0 as usize];
        let tp = (1..=cluster.devices)
            .rev()
            .find(|tp| shape.shares_heads(*tp as u64) && cluster.devices.is_multiple_of(*tp));
        let tp = tp.unwrap_or(1);
        let pp = if cluster.nodes as u64 <= shape.layers { cluster.nodes } else { 1 };
        let layout = Layout::of(cluster.ranks() / tp / pp, tp, pp);

        Some(Eval {
            call: Call {
                node: id,
                model: Some(model),
                work: workload.of(id)?,
                longest: workload.longest(id)?,
                needs: vec![],
                late: crate::copies::samples_late(graph, graph.dag.node(id)) && graph.changes(model),
                follows: None,
            },
            like: like.and_then(|like| step.iter().position(|call| call.node == like)),
            alone: placement::mesh(&graph.dag.node(id).kind, 0, layout),
        })
    };
    scopes(graph).flat_map(|scope| graph.order(scope)).flat_map(models).filter_map(eval).collect()
}

impl Calls<'_> {
    /// Peak memory, given the meshes of the step's calls; evaluations take the same meshes.
    pub fn memory(&self, meshes: &[Mesh]) -> Occupancy {
        let graph = self.costs.workload.graph;
        let evals = self.evals.iter().map(|eval| match eval.like {
            Some(like) => {
                let Mesh { first, layout } = meshes[like];
                placement::mesh(&graph.dag.node(eval.call.node).kind, first, layout)
            }
            None => eval.alone,
        });
        self.occupancy(meshes, &evals.collect::<Vec<_>>())
    }

    /// Peak memory under a placement.
    pub fn memory_of(&self, placement: &Placement) -> Occupancy {
        let mesh = |eval: &Eval| placement.mesh(eval.call.node).copied();
        let evals = self.evals.iter().map(|e| mesh(e).unwrap_or(e.alone));
        self.occupancy(&self.meshes(placement), &evals.collect::<Vec<_>>())
    }

    /// The calls of the step and of all evaluations.
    pub(crate) fn with_evals(&self) -> impl Iterator<Item = &Call> {
        self.all.iter().chain(self.evals.iter().map(|eval| &eval.call))
    }

    /// The evaluation calls without a similar call in the step, and their meshes in a search.
    pub fn standalone_evals(&self) -> impl Iterator<Item = (NodeId, Mesh)> {
        let alone = self.evals.iter().filter(|eval| eval.like.is_none());
        alone.map(|eval| (eval.call.node, eval.alone))
    }

    /// Peak memory and KV cache capacities with a given exchange of logits. `meshes` are those of the step's calls, and
    /// `evals` those of the evaluations' calls.
    pub(super) fn occupancy_with(&self, meshes: &[Mesh], evals: &[Mesh], logits: LogitsExchange) -> Occupancy {
        let evals = self.evals.iter().map(|eval| &eval.call).zip(evals);
        let calls: Vec<(&Call, &Mesh)> = self.all.iter().zip(meshes).chain(evals).collect();
        let copies = self.copies(&calls);
        let weights: Vec<CopyMemory> = copies.iter().map(|copy| self.weights(copy)).collect();

        // Divide the devices into ranges that belong to the same meshes.
        let mut bounds: Vec<usize> = calls
            .iter()
            .flat_map(|(_, mesh)| [mesh.ranks().start, mesh.ranks().end])
            .chain([0, self.costs.cluster.ranks()])
            .collect();
        bounds.sort_unstable();
        bounds.dedup();
        let resident = |pair: &[usize]| resident(pair[0]..pair[1], &weights);
        let mut shares: Vec<RangeMemory> = bounds.windows(2).map(resident).collect();

        let workload = &self.costs.workload;
        let device = &self.costs.cluster.device;
        let decodings: Vec<Option<Decoding>> =
            calls.iter().map(|(call, mesh)| Decoding::of(self, call, &mesh.layout, logits)).collect();

        let reshardings = self.reshardings(&calls, meshes);

        // Add what else each range holds throughout the run: vision towers, NCCL's buffers and CUDA graphs.
        for share in &mut shares {
            let rank = share.devices.start;
            let models = copies.iter().filter(|copy| copy.mesh.ranks().contains(&rank)).map(|copy| copy.model);
            share.memory.weights = share.memory.weights.saturating_add(memory::towers(workload, models));

            share.overhead = device.process;
            if device.is_host() {
                continue;
            }
            share.overhead += overhead::communicators(copies.iter().map(|copy| &copy.mesh), rank);
            if logits == LogitsExchange::AllToAll {
                let samplers = calls.iter().zip(&decodings).filter_map(|((_, mesh), decoding)| decoding.map(|_| *mesh));
                share.overhead += overhead::logits_buffers(samplers, copies.iter().map(|copy| &copy.mesh), rank);
            }

            share.startup = share.overhead + reshardings.communicators_at_startup(rank, self.costs.cluster);
            share.overhead += reshardings.communicators(rank, self.costs.cluster);
            for copy in copies.iter().filter(|c| c.mesh.ranks().contains(&rank)) {
                // The calls of one copy share their graphs.
                let served = calls.iter().zip(&decodings);
                let served = served.filter(|((call, mesh), _)| copy.serves(call, mesh));
                let graphs = served.filter_map(|(_, decoding)| decoding.map(|d| d.graphs));
                share.overhead = share.overhead.saturating_add(graphs.max().unwrap_or(0));
            }
        }

        // Find what each call needs while it runs. A `generate` call sizes its KV cache from the memory that is left.
        let mut needs = vec![];
        let mut caches = BTreeMap::new();
        let mut effective = meshes.to_vec();
        for (index, (call, mesh)) in calls.iter().enumerate() {
            let Some(model) = call.model else {
                continue;
            };
            let copy = copies.iter().position(|c| c.serves(call, mesh));
            let mut need = CallMemory {
                call: call.node,
                devices: mesh.ranks(),
                activations: memory::activation_bytes(
                    workload,
                    model,
                    workload.rescoring(call.node, call.longest).unwrap_or(call.longest),
                    &mesh.layout,
                    self.width(call),
                )
                .saturating_add(self.distribution_bytes(call, &mesh.layout)),
                reloaded: copy.map_or(Memory::default(), |c| weights[c].reloaded),
                frees_gradients: false,
            };
            if call.trains() && mesh.layout.offload == Some(Offload::Optimizer) && !device.is_host() {
                let state = copy.map_or(0, |c| weights[c].offloaded.optimizer);
                need.activations = need.activations.max(state.min(memory::OPTIMIZER_BUCKETS));
            }

            if let (Work::Generate(usual), Some(decoding)) = (call.work, decodings[index]) {
                need.frees_gradients = !device.is_host();
                let capacity = decoding.capacity(self.cache_bytes(&shares, &need, &decoding));
                need.activations = need.activations.max(decoding.peak(capacity));
                // The models of one call share a capacity.
                let shared = &mut caches.entry(call.node.0).or_insert(decoding.budget(capacity)).capacity;
                shared.tokens = shared.tokens.min(capacity.tokens);
                shared.sequences = shared.sequences.min(capacity.sequences);

                // Lower the call's `decode` if the cache holds fewer responses than it would otherwise run at once.
                let cap = usual
                    .largest_share(mesh.layout.dp)
                    .in_flight(workload.graph.staleness(workload.graph.dag.node(call.node)))
                    .decoded_at_once(&mesh.layout, &workload.limits)
                    .responses();
                let running = decoding.concurrency(capacity, &usual).filter(|n| (*n as f64) < cap);
                if let Some((mesh, running)) = effective.get_mut(index).zip(running) {
                    mesh.layout.decode = Some(running);
                }
            }

            for (_, sync) in reshardings.syncs.iter().filter(|(reader, _)| *reader == call.node) {
                needs.extend(shares.iter().filter_map(|share| need.of_sync(sync, &share.devices, self.costs.cluster)));
            }
            needs.push(need);
        }

        // Calls on one device run one after another, so only the largest counts.
        for share in &mut shares {
            share.add_largest(&needs);
            let activations = &mut share.memory.activations;
            if device.is_host() && share.devices.start == 0 {
                *activations = (*activations).max(self.save_bytes(meshes));
            }
            *activations = activations.saturating_add(share.overhead);
        }
        Occupancy { shares, caches, effective, logits }
    }

    /// Bytes that a KV cache may take on each device of a call, given what is resident on all devices.
    fn cache_bytes(&self, shares: &[RangeMemory], need: &CallMemory, decoding: &Decoding) -> u64 {
        let cluster = self.costs.cluster;
        let memory = cluster.device.memory as f64;
        let free = |share: &RangeMemory| {
            let resident = share.memory.total() - need.freed(&share.memory);
            let beside = [need.reloaded.total(), decoding.buffers, share.overhead];
            memory - resident as f64 - beside.iter().map(|bytes| *bytes as f64).sum::<f64>()
        };

        let of_call = shares.iter().filter(|share| need.devices.contains(&share.devices.start));
        let min_free = of_call.map(free).fold(memory, f64::min);
        if !cluster.device.is_host() {
            return (min_free - GPU_RESERVE * memory) as u64;
        }

        // Ranks on CPUs share their machine's memory: one may exceed its part where others stay below theirs.
        let total_free: f64 = shares.iter().map(|share| free(share) * share.devices.len() as f64).sum();
        let shared = HOST_SHARE * total_free / cluster.ranks() as f64;
        let fits_alone = min_free >= decoding.least() as f64;
        (if fits_alone { shared.min(min_free) } else { shared }) as u64
    }

    /// Bytes per activation element. A CPU computes in f32 whatever the weights' dtype.
    pub(crate) fn width(&self, call: &Call) -> u64 {
        let dtype = call.model.map(|model| self.costs.workload.dtype(model));
        let dtype = if self.costs.cluster.device.is_host() { None } else { dtype };
        memory::element_size(dtype.unwrap_or(Dtype::F32))
    }

    /// See [`memory::distribution_bytes`]. The small chunks of a CPU are not counted, nor are its states.
    pub(crate) fn distribution_bytes(&self, call: &Call, layout: &Layout) -> u64 {
        if self.costs.cluster.device.is_host() {
            return 0;
        }
        memory::distribution_bytes(&self.costs.workload, call.node, layout)
    }

    /// Divides a copy's memory into the resident and the offloaded part.
    fn weights(&self, copy: &PlacedCopy) -> CopyMemory {
        let mut memory = self.static_memory(copy.model, &copy.mesh, copy.role);
        let is_host = self.costs.cluster.device.is_host();
        let mut offloaded = Memory::default();
        let offload = if is_host { None } else { copy.mesh.layout.offload };
        if offload.is_some() {
            offloaded.optimizer = std::mem::take(&mut memory.optimizer);
        }
        if offload == Some(Offload::Host) && !memory::has_frozen_base(&self.costs.workload, copy.model) {
            offloaded.weights = std::mem::take(&mut memory.weights);
        }

        CopyMemory {
            devices: copy.mesh.ranks(),
            memory,
            offloaded,
            reloaded: match offload {
                Some(Offload::Host) => offloaded,
                _ => Memory::default(),
            },
        }
    }

    /// Bytes that saving takes: rank 0 gathers a trained model that it does not hold whole, and copies one matrix at a time.
    fn save_bytes(&self, meshes: &[Mesh]) -> u64 {
        let trained = self.all.iter().zip(meshes).filter(|(call, _)| call.trains());
        let needs = trained.filter_map(|(call, mesh)| {
            let model = call.model?;
            let Layout { tp, pp, zero, .. } = mesh.layout;
            let is_whole = mesh.first == 0 && tp * pp == 1 && zero < 3;
            let shape = &self.costs.workload.shapes[model.0 as usize];
            let table = shape.vocab as f64 * shape.hidden as f64 / shape.parameters() as f64;
            let gathered = if is_whole { 0.0 } else { 1.0 };
            Some(self.bytes(model) * (table + gathered))
        });
        needs.fold(0.0, f64::max) as u64
    }

    /// All weight copies; calls with the same sharding share one.
    fn copies(&self, calls: &[(&Call, &Mesh)]) -> Vec<PlacedCopy> {
        let mut copies: Vec<PlacedCopy> = vec![];
        for (call, mesh) in calls {
            let Some(model) = call.model else {
                continue;
            };
            let role = call.role();
            match copies.iter_mut().find(|c| c.serves(call, mesh)) {
                Some(known) if call.trains() => {
                    (known.role, known.mesh) = (role, **mesh);
                }
                Some(known) => {
                    let offload = known.mesh.layout.offload.or(mesh.layout.offload);
                    known.mesh.layout.offload = offload;
                }
                None => copies.push(PlacedCopy { model, mesh: **mesh, role, late: call.late }),
            }
        }

        for (model, _) in &self.emas {
            if let Some(first) = copies.iter_mut().find(|c| c.model == *model && !c.late) {
                first.role = Role::Ema;
            }
        }

        let workload = &self.costs.workload;
        // Copies with the same sharding share a frozen LoRA base, which is counted with the trained one, or else with the
        // first.
        let base = |copy: &PlacedCopy| {
            let layout = crate::copies::storage_layout(workload.graph, copy.model, copy.mesh.layout);
            let origin = workload.graph.head(copy.model);
            memory::has_frozen_base(workload, copy.model).then_some((origin, Mesh { layout, ..copy.mesh }))
        };
        let mut order: Vec<usize> = (0..copies.len()).collect();
        order.sort_by_key(|i| copies[*i].role != Role::Trained);
        let mut bases: Vec<(_, Mesh)> = vec![];
        for i in order {
            let Some((origin, mesh)) = base(&copies[i]) else {
                continue;
            };
            if bases.iter().any(|(known, other)| std::ptr::eq(*known, origin) && other.shards_like(&mesh)) {
                copies[i].role = Role::Borrows;
            }
            bases.push((origin, mesh));
        }
        copies
    }
}

/// The memory of a weight copy on each of its devices.
struct CopyMemory {
    devices: Range<usize>,
    memory: Memory,
    offloaded: Memory,
    /// The offloaded part that returns for a call. An optimizer that is offloaded alone stays on the host.
    reloaded: Memory,
}

/// The memory that a call needs beside the resident weights.
struct CallMemory {
    call: NodeId,
    devices: Range<usize>,
    /// Activations, caches and logits.
    activations: u64,
    /// Offloaded state that is reloaded for the call.
    reloaded: Memory,
    /// Whether gradient buffers are released during the call. They are zeros between updates.
    frees_gradients: bool,
}

impl CallMemory {
    /// The memory of the weight sync for this call on a range of devices; `None` if they have no buffers for it.
    fn of_sync(&self, sync: &Resharding, devices: &Range<usize>, cluster: &Cluster) -> Option<CallMemory> {
        let buffers = sync.buffers(devices.start, cluster);
        (buffers > 0).then(|| CallMemory {
            call: self.call,
            devices: devices.clone(),
            activations: buffers,
            reloaded: if self.devices.contains(&devices.start) { self.reloaded } else { Memory::default() },
            frees_gradients: false,
        })
    }

    /// Bytes of the `resident` memory that are free during the call.
    fn freed(&self, resident: &Memory) -> u64 {
        if self.frees_gradients { resident.gradients } else { 0 }
    }
}

/// The memory that devices in the same meshes hold between calls.
fn resident(devices: Range<usize>, weights: &[CopyMemory]) -> RangeMemory {
    let mut memory = Memory::default();
    let mut offloaded = 0;
    for copy in weights.iter().filter(|w| w.devices.contains(&devices.start)) {
        memory.weights += copy.memory.weights;
        memory.gradients += copy.memory.gradients;
        memory.optimizer += copy.memory.optimizer;
        offloaded += copy.offloaded.total();
    }
    RangeMemory { devices, memory, overhead: 0, startup: 0, offloaded, largest: None }
}

impl RangeMemory {
    /// Adds the call on these devices that needs most beyond the resident memory.
    fn add_largest(&mut self, needs: &[CallMemory]) {
        let on_devices = needs.iter().filter(|need| need.devices.contains(&self.devices.start));
        let beyond = on_devices.map(|need| (need, need.activations.saturating_sub(need.freed(&self.memory))));
        if let Some((need, activations)) =
            beyond.max_by_key(|(need, activations)| activations.saturating_add(need.reloaded.total()))
        {
            self.memory.weights += need.reloaded.weights;
            self.memory.optimizer += need.reloaded.optimizer;
            self.memory.activations = activations;
            self.largest = Some(need.call);
        }
    }
}
