//! The search for the fastest plan that fits.
//!
//! It is a local search from several starting plans, followed on few devices by branch and bound. Deterministic:
//! effort is counted in plans, not in seconds.

mod climb;
mod exact;
mod price;
mod space;

use crate::estimate::forecast::{Forecast, RunnerUp};
use crate::estimate::simulate::Calls;
use crate::layout::{Layout, Mesh};
use crate::placement::{Placement, settings};
use indexmap::IndexMap;
use price::{Price, Prices};
use rlhf_graph::display::number::duration;

/// The effort of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SearchBudget {
    /// Plans that the local search simulates at most, and a quarter more if iterations can overlap.
    pub plans: usize,
    /// Seed of the random restarts.
    pub seed: u64,
}

impl Default for SearchBudget {
    /// A budget that takes seconds on one core.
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
    /// It is at least 1 %, since settings that save less are left out.
    pub left: f64,
}

/// Finds a plan at least as fast as all of `known` that fit. If none fits, the error is the forecast of the one that lacks the
/// least memory.
pub fn search(calls: &Calls, known: &[Placement], budget: &SearchBudget) -> Result<SearchResult, Box<Forecast>> {
    let prices = Prices::new(calls);
    let symmetric = symmetric(&prices);
    let known: Vec<Vec<Mesh>> = known.iter().map(|p| calls.meshes(p)).collect();
    let mut initial: Vec<Vec<Mesh>> = known.clone();
    initial.extend(symmetric.iter().map(|(_, meshes)| meshes.clone()));

    let mut best = climb::climb(&prices, &initial, budget);
    let mut bound = prices.least();
    if calls.costs.cluster.ranks() <= exact::MAX_RANKS {
        let proven = exact::exact(&prices, best, budget.plans / 10);
        bound = bound.max(proven.bound);
        best = proven.best;
    } else if best.cost.fits() {
        best = climb::simplified(&prices, best);
    }

    let placement = placement(calls, &best.meshes);
    let forecast = Forecast::new(calls, &placement);
    // Only exceeding a device's memory is an error. A plan that cuts into the safety margin, or needs too much host
    // memory, is still returned.
    if forecast.peak().is_none_or(|peak| peak.total() > forecast.device_memory) {
        return Err(Box::new(forecast));
    }

    let runners_up = runners_up(&prices, &symmetric, &known, &forecast);
    let left = 1.0 - (1.0 - space::WORTHWHILE) * (bound / forecast.seconds).min(1.0);
    Ok(SearchResult { placement, best: forecast, runners_up, left })
}

/// The plans that run every call on all devices with the same `dp`, `tp` and `pp`: one for each such layout that all
/// model calls allow.
fn symmetric(prices: &Prices) -> Vec<(Layout, Vec<Mesh>)> {
    let ranks = prices.calls.costs.cluster.ranks();
    let sharding = |mesh: &Mesh| Layout::of(mesh.layout.dp, mesh.layout.tp, mesh.layout.pp);
    // The fastest mesh of each call for each sharding of all devices.
    let fastest: Vec<IndexMap<Layout, Mesh>> = prices
        .options
        .iter()
        .map(|options| {
            let mut fastest = IndexMap::new();
            for mesh in options.iter().filter(|mesh| mesh.layout.ranks() == ranks) {
                fastest.entry(sharding(mesh)).or_insert(*mesh);
            }
            fastest
        })
        .collect();

    let calls = fastest.iter().zip(prices.calls.all());
    let first = calls.clone().find(|(_, call)| call.model.is_some());
    let mut plans = vec![];
    for &layout in first.into_iter().flat_map(|(meshes, _)| meshes.keys()) {
        let meshes = calls.clone().map(|(fastest, call)| match call.model {
            Some(_) => fastest.get(&layout).copied(),
            None => Some(Mesh::default()),
        });
        let meshes: Option<Vec<Mesh>> = meshes.collect();
        plans.extend(meshes.map(|meshes| (layout, meshes)));
    }
    plans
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

/// Lists the settings that `after` adds to `before`, to fit or to be faster.
fn added_settings(before: &[Mesh], after: &[Mesh]) -> String {
    let settings_of = |meshes: &[Mesh]| -> Vec<String> {
        let layouts = meshes.iter().map(|mesh| settings(&mesh.layout));
        layouts.flatten().collect()
    };
    let known = settings_of(before);
    let mut new_settings = vec![];
    for setting in settings_of(after) {
        if !known.contains(&setting) && !new_settings.contains(&setting) {
            new_settings.push(setting);
        }
    }
    if new_settings.is_empty() { String::new() } else { format!(", with {}", new_settings.join(", ")) }
}

/// Relative difference below which two plans are equally fast.
const TIE_TOLERANCE: f64 = 1e-3;

/// The plans that people try first, and why they lost.
fn runners_up(
    prices: &Prices,
    symmetric: &[(Layout, Vec<Mesh>)],
    known: &[Vec<Mesh>],
    best: &Forecast,
) -> Vec<RunnerUp> {
    let calls = prices.calls;
    let mut tried: Vec<(String, Price)> = symmetric
        .iter()
        .map(|(layout, meshes)| {
            let price = prices.of(meshes);
            // A reward keeps its ranks, which do not count as an added setting.
            let sharding = price.meshes.iter().map(|mesh| Mesh {
                layout: Layout { dp: mesh.layout.dp, tp: mesh.layout.tp, pp: mesh.layout.pp, ..*layout },
                ..*mesh
            });
            let suffix = added_settings(&sharding.collect::<Vec<_>>(), &price.meshes);
            (format!("{layout} for every call{suffix}"), price)
        })
        .collect();
    tried.sort_by(|(_, a), (_, b)| a.cost.total_cmp(&b.cost));
    tried.truncate(3);

    let given = known.iter().map(|meshes| {
        let price = prices.of(meshes);
        let suffix = added_settings(meshes, &price.meshes);
        (format!("the initial plan{suffix}"), price)
    });
    tried.extend(given);
    tried
        .into_iter()
        .filter(|(_, price)| price.cost.seconds() > best.seconds * (1.0 + TIE_TOLERANCE))
        .map(|(plan, price)| {
            let (seconds, why) = if price.cost.fits() {
                let forecast = Forecast::new(calls, &placement(calls, &price.meshes));
                (Some(forecast.seconds), explain_slowdown(&forecast, best))
            } else {
                (None, "it does not fit in memory".into())
            };
            RunnerUp { plan, seconds, why }
        })
        .collect()
}

/// Explains why a plan is slower than the best.
fn explain_slowdown(runner_up: &Forecast, best: &Forecast) -> String {
    let seconds_of = |forecast: &Forecast, name: &str| {
        let spans = forecast.spans.iter().filter(|s| s.name == name);
        spans.map(|s| s.end - s.start).sum::<f64>()
    };
    let names = runner_up.spans.iter().map(|s| s.name.as_str());
    let excess = names.map(|name| (seconds_of(runner_up, name) - seconds_of(best, name), name));
    let largest = excess.max_by(|a, b| a.0.total_cmp(&b.0));

    let lost = runner_up.seconds - best.seconds;
    match largest {
        Some((excess, name)) if excess > 0.3 * lost => {
            format!("`{name}` takes {} longer", duration(excess))
        }
        _ => "calls that could run together wait for each other".into(),
    }
}
