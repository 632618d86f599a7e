//! The search space: ranges of devices, and the layouts of a call on each.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::rc::Rc;

use foldhash::fast::FixedState;
use rlhf_graph::diag::Level;

use super::settings::Settings;
use crate::estimate::cluster::Cluster;
use crate::estimate::memory::{self, Role};
use crate::estimate::simulate::{Call, Calls};
use crate::estimate::work::Work;
use crate::layout::{Layout, Mesh};
use crate::placement::Placement;

/// Up to this many devices, a call may get any number of them, with any `cp` and `ep`. The same holds for machines.
const FEW: usize = 16;
/// Minimum tokens of the longest sequence per context-parallel rank, on CPUs and on many GPUs.
const CONTEXT_TOKENS: f64 = 4096.0;
/// The largest `ep`. Each member of an expert group has NCCL buffers for every other.
const MAX_EP: usize = 64;

/// Values that have been computed, by key.
pub type Memo<K, V> = RefCell<HashMap<K, V, FixedState>>;

/// Rates a call's mesh, the lower the better, and gives it its initial settings. `None` excludes it.
type Rating<'c> = &'c dyn Fn(usize, Mesh) -> Option<(f64, Layout)>;

/// The candidate meshes of all calls. Those of a range are listed when they are first asked for.
pub struct Space<'c> {
    pub calls: &'c Calls<'c>,
    pub settings: Settings<'c>,
    /// The indices of the calls that have a model.
    pub model_calls: Vec<usize>,
    /// The numbers of devices that a call may get, ascending.
    pub counts: Vec<usize>,
    /// By call, whether it shares a server. Such calls need the same first rank.
    shares_server: Vec<bool>,
    rating: Rating<'c>,
    layouts: Memo<(usize, Range<usize>), Rc<[Layout]>>,
}

impl<'c> Space<'c> {
    pub fn new(calls: &'c Calls<'c>, rating: Rating<'c>) -> Space<'c> {
        let graph = calls.costs.workload.graph;
        Space {
            calls,
            settings: Settings::new(calls),
            model_calls: (0..calls.all().len()).filter(|call| calls.all()[*call].model.is_some()).collect(),
            counts: counts(calls.costs.cluster),
            shares_server: calls.all().iter().map(|call| !graph.calls_sharing_servers(call.node).is_empty()).collect(),
            rating,
            layouts: Memo::default(),
        }
    }

    pub fn ranks(&self) -> usize {
        self.calls.costs.cluster.ranks()
    }

    /// The layouts of a call on some devices, the best rated first. There are none on a range outside the space.
    pub fn layouts(&self, call: usize, devices: &Range<usize>) -> Rc<[Layout]> {
        if !self.contains(devices) || (self.shares_server[call] && devices.start > 0) {
            return Rc::new([]);
        }

        let first = equivalent_first(self.calls.costs.cluster, devices);
        let devices = first..first + devices.len();
        let mut cache = self.layouts.borrow_mut();
        let layouts = cache.entry((call, devices.clone())).or_insert_with(|| {
            let valid = layouts(self.calls, &self.calls.all()[call], &devices).into_iter();
            let mut rated = Vec::from_iter(valid.filter_map(|layout| (self.rating)(call, Mesh { first, layout })));
            rated.sort_by(|a, b| a.0.total_cmp(&b.0));
            rated.into_iter().map(|(_, layout)| layout).collect()
        });
        layouts.clone()
    }

    /// A call's best rated mesh on some devices.
    pub fn best(&self, call: usize, devices: &Range<usize>) -> Option<Mesh> {
        Some(Mesh { first: devices.start, layout: *self.layouts(call, devices).first()? })
    }

    /// A call's mesh on some devices whose sharding is nearest to that of `like`; of several, the best rated.
    pub fn nearest(&self, call: usize, devices: &Range<usize>, like: &Layout) -> Option<Mesh> {
        let distance = |l: &&Layout| (l.tp.abs_diff(like.tp), l.pp.abs_diff(like.pp), l.ep.abs_diff(like.ep));
        Some(Mesh { first: devices.start, layout: *self.layouts(call, devices).iter().min_by_key(distance)? })
    }

    /// A call's best rated mesh on each range that has been listed so far, in no order.
    pub fn listed(&self, call: usize) -> Vec<Mesh> {
        let cache = self.layouts.borrow();
        let of_call = cache.iter().filter(|((other, _), _)| *other == call);
        of_call.filter_map(|((_, devices), all)| Some(Mesh { first: devices.start, layout: *all.first()? })).collect()
    }

    /// The plan in which every model call has the given mesh, if all have one.
    pub fn plan(&self, mesh: impl Fn(usize) -> Option<Mesh>) -> Option<Vec<Mesh>> {
        let mut plan = vec![Mesh::default(); self.calls.all().len()];
        for &call in &self.model_calls {
            plan[call] = mesh(call)?;
        }
        Some(self.settings.reconciled(plan))
    }

    /// The plans that run all calls on the first `count` devices, sharded alike as far as they can be. The plan with the best
    /// layout of `leader` comes first.
    pub fn symmetric(&self, leader: usize, count: usize) -> impl Iterator<Item = Vec<Mesh>> {
        let layouts = self.layouts(leader, &(0..count));
        (0..layouts.len()).filter_map(move |index| {
            let layout = layouts[index];
            let led = Mesh { first: 0, layout };
            self.plan(|call| if call == leader { Some(led) } else { self.nearest(call, &(0..count), &layout) })
        })
    }

    /// Whether a call may get these devices. A range across machines begins or ends with one, unless there are few devices.
    fn contains(&self, devices: &Range<usize>) -> bool {
        let machine = self.calls.costs.cluster.devices;
        let is_aligned = devices.start.is_multiple_of(machine) || devices.end.is_multiple_of(machine);
        devices.end <= self.ranks()
            && self.counts.binary_search(&devices.len()).is_ok()
            && (is_aligned || self.ranks() <= FEW || devices.start % machine + devices.len() <= machine)
    }
}

/// The lowest first rank at which a range of this length has the same links.
pub fn equivalent_first(cluster: &Cluster, devices: &Range<usize>) -> usize {
    match devices.start % cluster.devices {
        offset if offset + devices.len() <= cluster.devices => 0,
        offset if cluster.is_one_domain(devices) => offset,
        _ => devices.start % cluster.domain(),
    }
}

/// Lower bound on the bytes that a call needs on a device: with all savings, and no other model beside it.
pub fn least_memory(calls: &Calls, call: usize, layout: &Layout) -> u64 {
    let workload = &calls.costs.workload;
    let call = &calls.all()[call];
    let Some(model) = call.model else {
        return 0;
    };

    let role = if call.trains() { Role::Trained } else { Role::Read };
    // A replica decodes with all its weights.
    let zero = if matches!(call.work, Work::Generate(_)) { 0 } else { 3 };
    let resident = memory::static_memory(workload, model, &Layout { zero, ..*layout }, role);
    let activations = |micro| {
        let layout = Layout { recompute: true, micro, ..*layout };
        memory::activation_bytes(workload, model, call.longest, &layout, calls.width(call))
    };
    resident.weights.saturating_add(resident.gradients).saturating_add(activations(None).min(activations(Some(1))))
}

/// The numbers of devices that a call may get: a part of a machine, or whole machines, or on a small cluster halves of them.
fn counts(cluster: &Cluster) -> Vec<usize> {
    // Of many, only numbers with three significant bits, and what they leave.
    let parts = |total: usize| {
        let is_round = |n: usize| n == 0 || n >> n.trailing_zeros() < 8;
        (1..=total).filter(move |n| total <= FEW || is_round(*n) || is_round(total - n))
    };

    let mut counts = BTreeSet::from_iter(parts(cluster.devices));
    counts.extend(parts(cluster.nodes).map(|nodes| nodes * cluster.devices));
    if cluster.ranks() <= FEW {
        counts.extend(1..cluster.ranks());
    } else if 2 * cluster.nodes < FEW && cluster.devices.is_multiple_of(2) {
        counts.extend((1..2 * cluster.nodes).map(|halves| halves * cluster.devices / 2));
    }
    counts.into_iter().collect()
}

/// The valid layouts of a call on some devices, with the usual settings.
fn layouts(calls: &Calls, call: &Call, devices: &Range<usize>) -> Vec<Layout> {
    let workload = &calls.costs.workload;
    let cluster = calls.costs.cluster;
    let (Some(model), Work::Generate(batch) | Work::Score(batch, _) | Work::Train(batch, ..)) =
        (call.model, call.longest)
    else {
        return vec![];
    };

    let shape = &workload.shapes[model.0 as usize];
    let count = devices.len();
    let samples = matches!(call.work, Work::Generate(_));
    let is_exhaustive = cluster.ranks() <= FEW && !cluster.device.is_host();
    let stays_in_machine = |tp: usize| devices.clone().step_by(tp).all(|i| i % cluster.devices + tp <= cluster.devices);
    let longest_row = batch.prompt + calls.costs.workload.prompt_excess(call.node) + batch.response;
    let is_long = |cp: usize| longest_row >= cp as f64 * CONTEXT_TOKENS;

    let mut layouts = vec![];
    for tp in divisors(count).filter(|tp| stays_in_machine(*tp) && shape.shares_heads(*tp as u64)) {
        for pp in divisors(count / tp).filter(|pp| *pp as u64 <= shape.layers) {
            let dp = count / tp / pp;
            let has_rows = |cp: &usize| (dp / cp) as f64 <= batch.responses().max(1.0);
            let least_cp = divisors(dp).find(has_rows).filter(|_| !cluster.device.is_host());
            let may_pay = |cp: usize| is_exhaustive || Some(cp) == least_cp || (cp.is_power_of_two() && is_long(cp));
            let cps = Vec::from_iter(divisors(dp).filter(has_rows).filter(|cp| *cp == 1 || (!samples && may_pay(*cp))));

            let divides_experts = |ep: usize| shape.experts > 0 && shape.experts.is_multiple_of(ep as u64);
            let eps = divisors(if samples { tp } else { tp * dp }).take_while(|ep| *ep <= MAX_EP);
            for ep in eps.filter(|ep| *ep == 1 || (divides_experts(*ep) && (is_exhaustive || *ep >= tp))) {
                layouts.extend(cps.iter().map(|&cp| usual(calls, call, &Layout { ep, cp, ..Layout::of(dp, tp, pp) })));
            }
        }
    }
    layouts.retain(|layout| is_valid(calls, call, *layout));
    layouts
}

/// The degrees of parallelism of `layout`, with the settings that a call has unless others pay.
pub fn usual(calls: &Calls, call: &Call, layout: &Layout) -> Layout {
    let Layout { dp, tp, pp, ep, cp, .. } = *layout;
    // ZeRO does not shard LoRA adapters.
    let has_lora = call.model.is_some_and(|model| calls.costs.workload.graph.model(model).lora.is_some());
    Layout {
        ep,
        cp,
        sp: tp > 1 && !matches!(call.work, Work::Generate(_)),
        zero: u8::from(call.trains() && dp > 1 && !has_lora),
        ..Layout::of(dp, tp, pp)
    }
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

fn divisors(n: usize) -> impl Iterator<Item = usize> {
    (1..=n).filter(move |d| n.is_multiple_of(*d))
}
