//! Local search: hill climbing, one call at a time, with random restarts.
//!
//! A plan is one mesh for each call. The *options* of a call are its candidate meshes, the fastest first.

use std::collections::BTreeSet;
use std::ops::Range;

use super::SearchBudget;
use super::price::{Cost, Price, Prices};
use super::space::WORTHWHILE;
use crate::estimate::simulate::{Call, Times};
use crate::layout::Mesh;
use crate::placement::settings;

/// Evaluations per distinct plan at most.
const MAX_EVALUATIONS_PER_PLAN: f64 = 100.0;
/// Number of starting plans.
const STARTS: usize = 8;
/// Number of starting plans whose iterations overlap.
const OVERLAPPING_STARTS: usize = 3;

/// The best plan reachable from the `initial` ones by changing one call's mesh at a time, with restarts that perturb a few
/// calls.
pub fn climb(prices: &Prices, initial: &[Vec<Mesh>], budget: &SearchBudget) -> Price {
    // A small space is soon exhausted.
    let option_counts = prices.options.iter().map(|options| options.len() as f64);
    let mut evaluations_left =
        (option_counts.product::<f64>() * MAX_EVALUATIONS_PER_PLAN).min(budget.plans as f64) as usize;

    let mut starts: Vec<Price> = initial.iter().map(|meshes| prices.of(meshes)).collect();
    // The most sharded meshes need the least memory.
    let shards = |mesh: &&Mesh| mesh.layout.tp * mesh.layout.pp;
    let most_sharded = |options: &Vec<Mesh>| options.iter().rev().max_by_key(shards).copied();
    let sharded = prices.options.iter().map(|options| most_sharded(options).unwrap_or_default());
    let sharded: Vec<Mesh> = sharded.collect();
    starts.push(prices.of(&sharded));
    starts.sort_by(|a, b| a.cost.total_cmp(&b.cost));
    starts.truncate(STARTS);
    starts.insert(0, prices.of(&around_longest(prices, sharded)));

    let mut optima: Vec<Price> =
        starts.into_iter().map(|start| descend(prices, start, &mut evaluations_left)).collect();
    optima.extend(overlapping(prices, budget));
    optima.sort_by(|a, b| a.cost.total_cmp(&b.cost));
    let mut best = optima.swap_remove(0);

    let mut random = Random(budget.seed);
    if !best.cost.fits() {
        // Most likely no plan fits.
        evaluations_left = evaluations_left.min(budget.plans / 10);
    }
    // Random restarts: give two or three calls of the best plan a random mesh, and descend again.
    while evaluations_left > 0 {
        let mut meshes = best.meshes.clone();
        for _ in 0..2 + random.below(2) {
            let call = random.below(meshes.len());
            // The faster options are drawn more often.
            let among = 1 + random.below(prices.options[call].len());
            if let Some(mesh) = prices.options[call].get(random.below(among)) {
                meshes[call] = *mesh;
            }
        }
        evaluations_left -= 1;
        let candidate = descend(prices, prices.of(&meshes), &mut evaluations_left);
        if candidate.cost < best.cost {
            best = candidate;
        }
    }
    best
}

/// Simplifies `best` one call at a time, towards fewer settings and fewer weight copies. The result is slower by at
/// most the fraction [`WORTHWHILE`].
pub fn simplified(prices: &Prices, mut best: Price) -> Price {
    let limit = Cost::Seconds(best.cost.seconds() * (1.0 + WORTHWHILE));
    let complexity = |meshes: &[Mesh]| -> usize {
        let is_new = |i: usize| !meshes[..i].iter().any(|other| other.shards_like(&meshes[i]));
        let of_call = |i: usize| settings(&meshes[i].layout).len() + 2 * usize::from(is_new(i));
        (0..meshes.len()).map(of_call).sum()
    };

    for call in 0..best.meshes.len() {
        let ranks = best.meshes[call].ranks();
        for option in prices.options[call].iter().filter(|mesh| mesh.ranks() == ranks) {
            let mut meshes = best.meshes.clone();
            meshes[call] = *option;
            if let Some(candidate) = prices.under(&meshes, limit)
                && complexity(&candidate.meshes) < complexity(&best.meshes)
            {
                best = candidate;
            }
        }
    }
    best
}

/// A starting plan that puts the longest call on its fastest mesh, and gives the other readers of that model the same
/// sharding, so that they share one weight copy.
///
/// If that mesh needs most of the memory, hill climbing cannot reach this plan: moving one call at a time adds a copy
/// that does not fit.
fn around_longest(prices: &Prices, mut meshes: Vec<Mesh>) -> Vec<Mesh> {
    let calls = prices.calls.all();
    let by_time = |a: &usize, b: &usize| prices.least_seconds(*a).total_cmp(&prices.least_seconds(*b));
    let longest = (0..calls.len()).max_by(by_time);
    if let Some((longest, fastest)) = longest.and_then(|i| Some((i, prices.options[i].first()?))) {
        for (i, call) in calls.iter().enumerate() {
            if i == longest || call.model == calls[longest].model && !call.trains() {
                let sharing = prices.options[i].iter().find(|mesh| mesh.shards_like(fastest));
                meshes[i] = *sharing.unwrap_or(&meshes[i]);
            }
        }
    }
    meshes
}

/// Local optima near the best plans that divide the devices between a `train` call and the opening call of the next iteration.
/// Several calls have to move before iterations overlap, so no change of a single call leads there.
fn overlapping(prices: &Prices, budget: &SearchBudget) -> Vec<Price> {
    let ranks = prices.calls.costs.cluster.ranks();
    let borders = BTreeSet::from_iter(prices.options.iter().flatten().map(|mesh| mesh.first));

    let mut plans: Vec<Vec<Mesh>> = vec![];
    for [opening, train] in prices.calls.independent_pairs() {
        // The opening call gets the ranks below `border`, and the trained model the rest. Calls of other models are
        // tried on either side and on all ranks.
        for &border in &borders {
            for others in [0..border, border..ranks, 0..ranks] {
                let devices = |call: &Call| match call.model {
                    _ if call.node == opening.node => 0..border,
                    model if model == train.model => border..ranks,
                    model if model == opening.model => 0..border,
                    _ => others.clone(),
                };
                plans.extend(fastest_on(prices, devices).filter(|plan| !plans.contains(plan)));
            }
        }
    }

    let mut starts: Vec<Price> = plans.iter().map(|meshes| prices.of(meshes)).collect();
    starts.sort_by(|a, b| a.cost.total_cmp(&b.cost));

    // These starts have their own budget, since on many devices the others use up theirs.
    let mut evaluations_left = budget.plans / 4;
    starts.into_iter().take(OVERLAPPING_STARTS).map(|start| descend(prices, start, &mut evaluations_left)).collect()
}

/// The plan in which each model call has its fastest mesh of the given devices, if all have one.
fn fastest_on(prices: &Prices, devices: impl Fn(&Call) -> Range<usize>) -> Option<Vec<Mesh>> {
    let fastest = |(call, options): (&Call, &Vec<Mesh>)| {
        options.iter().find(|mesh| call.model.is_none() || mesh.ranks() == devices(call)).copied()
    };
    prices.calls.all().iter().zip(&prices.options).map(fastest).collect()
}

/// Coordinate descent: gives each call in turn its best mesh, until none changes.
fn descend(prices: &Prices, mut best: Price, evaluations_left: &mut usize) -> Price {
    loop {
        let before = best.cost;
        for call in 0..best.meshes.len() {
            for option in &prices.options[call] {
                if *evaluations_left == 0 {
                    return best;
                }
                // The options are sorted by their own time.
                if prices.call(call, option) >= best.cost.seconds() {
                    break;
                }

                let counted = prices.counted.get();
                let mut meshes = best.meshes.clone();
                meshes[call] = *option;
                if let Some(candidate) = prices.under(&meshes, best.cost) {
                    best = candidate;
                }
                // The candidate costs one evaluation, and one more for each memory estimate that it needed.
                *evaluations_left = evaluations_left.saturating_sub(1 + prices.counted.get() - counted);
            }
        }

        if best.cost >= before {
            return best;
        }
    }
}

/// SplitMix64 (Steele et al., 2014).
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % bound.max(1) as u64) as usize
    }
}
