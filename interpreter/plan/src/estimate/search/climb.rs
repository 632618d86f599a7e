//! Local search: hill climbing, one call at a time, with random restarts.

use super::SearchBudget;
use super::price::{Price, Prices};
use crate::layout::Mesh;

/// Evaluations per distinct plan at most.
const SEEN: f64 = 100.0;
/// Number of starting plans.
const STARTS: usize = 8;

/// The best plan reachable from the `initial` ones by changing one call's mesh at a time, with restarts that perturb a few
/// calls.
pub fn climb(prices: &Prices, initial: &[Vec<Mesh>], budget: &SearchBudget) -> Price {
    // A small space is soon exhausted.
    let all = prices.options.iter().map(|of| of.len() as f64);
    let mut left = (all.product::<f64>() * SEEN).min(budget.plans as f64) as usize;
    let mut starts: Vec<Price> = initial.iter().map(|meshes| prices.of(meshes)).collect();
    starts.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
    starts.truncate(STARTS);
    if starts.is_empty() {
        // The most sharded meshes need the least memory.
        let pieces = |mesh: &&Mesh| mesh.layout.tp * mesh.layout.pp;
        let most = |of: &Vec<Mesh>| of.iter().max_by_key(pieces).copied();
        let sharded = prices.options.iter().map(|of| most(of).unwrap_or_default());
        starts.push(prices.of(&sharded.collect::<Vec<Mesh>>()));
    }
    let mut reached: Vec<Price> = starts
        .into_iter()
        .map(|start| improved(prices, start, &mut left))
        .collect();
    reached.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
    let mut best = reached.swap_remove(0);
    let mut random = Random(budget.seed);
    if !best.fits() {
        // Most likely no plan fits.
        left = left.min(budget.plans / 10);
    }
    while left > 0 {
        let mut meshes = best.meshes.clone();
        for _ in 0..2 + random.below(2) {
            let call = random.below(meshes.len());
            if let Some(any) = prices.options[call].get(random.below(prices.options[call].len())) {
                meshes[call] = *any;
            }
        }
        let found = improved(prices, prices.of(&meshes), &mut left);
        if found.seconds < best.seconds {
            best = found;
        }
    }
    best
}

/// Coordinate descent: gives each call in turn its best mesh, until none changes.
fn improved(prices: &Prices, mut best: Price, left: &mut usize) -> Price {
    loop {
        let before = best.seconds;
        for call in 0..best.meshes.len() {
            for option in &prices.options[call] {
                if *left == 0 {
                    return best;
                }
                *left -= 1;
                let mut meshes = best.meshes.clone();
                meshes[call] = *option;
                if let Some(found) = prices.under(&meshes, best.seconds) {
                    best = found;
                }
            }
        }
        if best.seconds >= before {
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
