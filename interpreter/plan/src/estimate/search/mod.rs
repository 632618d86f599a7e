//! The search for the simplest plan that fits and is nearly the fastest.
//!
//! A *plan* is one mesh for each call. The search first finds any plan that fits, then faster ones by a local search and, on few
//! devices, by branch and bound, and last a simpler one. It is deterministic: effort is counted work, not time.

mod climb;
mod complexity;
mod exact;
mod fit;
mod neighbours;
mod price;
mod runners_up;
mod settings;
mod space;
mod starts;
mod warnings;

use crate::estimate::forecast::{Forecast, PeakMemory, RunnerUp};
use crate::estimate::simulate::Calls;
use crate::layout::Mesh;
use crate::placement::Placement;
use climb::Climb;
use fit::{Capacity, Closest};
use price::Prices;
use runners_up::Obvious;
use space::Space;
pub use warnings::{is_rule_of_thumb, searched_source};

/// The part of a GPU's memory that a chosen plan leaves free, for fragmentation and for errors of the estimates.
pub const MARGIN: f64 = 0.04;

/// The part of a GPU's memory that a second search may add when the best plan fills the memory up to the [`MARGIN`], or further.
pub const EDGE_SLACK: f64 = 0.01;
/// The part of an iteration that a plan must save to give up the [`MARGIN`] where another keeps it.
const EDGE_SAVING: f64 = 0.2;

/// The fraction by which a plan may be slower than the fastest, if it is simpler.
pub const TOLERANCE: f64 = 0.02;

/// The random walks of [`fitting_plan`]. A search has one more for every [`PLANS_PER_WALK`] of its budget.
const QUICK_WALKS: usize = 2;
const PLANS_PER_WALK: usize = 15_000;

/// The effort of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SearchBudget {
    /// The work on eight devices, as the number of plans that could be scheduled with it. An estimate of memory counts as many
    /// plans. Fewer devices get less work, and more get up to four times as much.
    pub plans: usize,
    /// Seed of the random steps.
    pub seed: u64,
}

impl Default for SearchBudget {
    /// A budget that takes one or two seconds of one core for eight devices.
    fn default() -> Self {
        SearchBudget { plans: 300_000, seed: 0 }
    }
}

/// The best plan and its alternatives.
#[derive(Clone, Debug, PartialEq)]
pub struct SearchResult {
    /// The best plan.
    pub placement: Placement,
    /// The best plan's forecast.
    pub best: Forecast,
    /// Obvious alternatives that lost.
    pub runners_up: Vec<RunnerUp>,
    /// Optimality gap: the most that a plan of the candidate meshes could save with unlimited memory, 0 to 1 of an iteration.
    pub left: f64,
    /// Whether the plan gives up the [`MARGIN`] only to save time, so that the devices do not count as too small.
    pub spends_margin: bool,
}

/// Finds the simplest plan within the [`TOLERANCE`] of the fastest. It is at least as fast as all of `known` that fit.
///
/// If no plan keeps the [`MARGIN`] or fits the hosts, the result needs at most [`EDGE_SLACK`] more memory than the smallest plan.
/// Only exceeding a device's memory is an error, which holds the forecast of the smallest plan.
pub fn search(calls: &Calls, known: &[Placement], budget: &SearchBudget) -> Result<SearchResult, Box<Forecast>> {
    let known = Vec::from_iter(known.iter().map(|placement| plan_of(calls, placement)));
    let closest = fit::closest(calls, &known, QUICK_WALKS + budget.plans / PLANS_PER_WALK);
    let cluster = calls.costs.cluster;
    if closest.needed.device > cluster.device.memory {
        return Err(Box::new(result(calls, &closest.plan).best));
    }

    // The smallest plans save their last megabytes at any cost in time, such as by decoding few responses at once.
    let slack = if cluster.device.is_host() { 0 } else { (EDGE_SLACK * cluster.device.memory as f64) as u64 };
    let with_slack = |peak: u64| Capacity { device: cluster.device.memory.min(peak + slack), ..closest.needed };
    if closest.needed.device > Capacity::of(cluster).device {
        return Ok(search_within(calls, with_slack(closest.needed.device), &closest, &known, budget));
    }

    let found = search_within(calls, closest.needed, &closest, &known, budget);
    let roomier = with_slack(found.best.peak().map_or(0, PeakMemory::total));
    if roomier.device <= closest.needed.device {
        return Ok(found);
    }
    let at_edge = Closest { plan: plan_of(calls, &found.placement), needed: roomier };
    let beyond = search_within(calls, roomier, &at_edge, &known, budget);
    let saves_enough = beyond.best.seconds < (1.0 - EDGE_SAVING) * found.best.seconds;
    Ok(if saves_enough { SearchResult { spends_margin: true, ..beyond } } else { found })
}

/// The result for a plan, without alternatives.
fn result(calls: &Calls, plan: &[Mesh]) -> SearchResult {
    let placement = placement(calls, plan);
    let workload = &calls.costs.workload;
    let place = searched_source(&placement, workload.graph, workload.shapes, &calls.costs.cluster.device.name);
    let best = Forecast { place, ..Forecast::new(calls, &placement) };
    SearchResult { best, placement, runners_up: vec![], left: 0.0, spends_margin: false }
}

/// Searches among the plans that stay within a capacity, as `closest` does.
fn search_within(
    calls: &Calls,
    capacity: Capacity,
    closest: &Closest,
    known: &[Vec<Mesh>],
    budget: &SearchBudget,
) -> SearchResult {
    let prices = Prices::new(calls, capacity);
    let rating = |call, mesh| prices.rate(call, mesh);
    let space = Space::new(calls, &rating);
    if space.model_calls.is_empty() {
        return result(calls, &closest.plan);
    }
    // Few plans are as small as one that does not fit.
    let work = work(&space, budget) / if closest.fits(calls) { 1 } else { 4 };

    let mut climb = Climb::new(&space, &prices, budget.seed);
    let obvious = Obvious::all(&mut climb, known);
    let mut starts = starts::starts(&mut climb, work / 4);
    starts.extend(known.iter().chain([&closest.plan]).filter_map(|plan| climb.repaired(plan.clone(), f64::INFINITY)));
    climb.speed_up(starts, work);
    let bound = exact::lower_bound(&mut climb, work / 16);

    let ceiling = known.iter().filter_map(|plan| prices.price(plan).ok()).fold(f64::INFINITY, f64::min);
    let simplest = climb.simplest(ceiling, work / 6);
    let mut result = result(calls, simplest.as_ref().map_or(&closest.plan, |simplest| &simplest.plan));
    result.runners_up = obvious.into_iter().filter_map(|plan| plan.runner_up(&climb, &result.best)).collect();
    result.left = 1.0 - (bound.min(climb.fastest) / result.best.seconds).min(1.0);
    result
}

/// Any plan that fits the hosts, and the devices with their [`MARGIN`]. It takes milliseconds, and the plan may be slow.
///
/// If there is one, [`search`] finds a plan that fits with any budget. The search tries harder, so it may also where this fails.
pub fn fitting_plan(calls: &Calls) -> Option<Placement> {
    let closest = fit::closest(calls, &[], QUICK_WALKS);
    closest.fits(calls).then(|| placement(calls, &closest.plan))
}

/// The work of the local search, in the units of [`Prices::work`].
fn work(space: &Space, budget: &SearchBudget) -> usize {
    const WORK_PER_CALL: usize = 3;
    const MAX_CALLS: usize = 4;

    let eighths = match space.ranks() {
        ranks @ ..=8 => ranks,
        ranks => 8 * (ranks.ilog2() as usize / 2).clamp(2, 4),
    };
    budget.plans.saturating_mul(WORK_PER_CALL * space.model_calls.len().min(MAX_CALLS) * eighths) / 8
}

/// The meshes of a placement, with its rewards beside their sampling calls.
fn plan_of(calls: &Calls, placement: &Placement) -> Vec<Mesh> {
    let meshes = calls.meshes(placement);
    (0..meshes.len()).map(|call| calls.following(call, &meshes).unwrap_or(meshes[call])).collect()
}

fn placement(calls: &Calls, meshes: &[Mesh]) -> Placement {
    let cluster = calls.costs.cluster;
    let placed = calls.all().iter().zip(meshes);
    let placed = placed.filter(|(call, _)| call.follows.is_none());
    let placed = placed.map(|(call, mesh)| (call.node, *mesh)).chain(calls.standalone_evals());
    let placement = Placement {
        ranks: cluster.ranks(),
        machine: cluster.devices,
        calls: placed.map(|(node, mesh)| (node.0, mesh)).collect(),
    };
    placement.complete(calls.costs.workload.graph)
}
