//! Trying every plan, but for those that a bound rules out.

use super::price::{Price, Prices};
use crate::estimate::simulate::Times;
use crate::layout::Mesh;

/// Devices up to which all plans can be tried.
pub const FEW: usize = 8;

/// What trying all plans came to.
pub struct Proven {
    pub best: Price,
    /// Seconds that no plan undercuts.
    pub bound: f64,
}

/// The best plan, given a good one. Ends after so many calls were given a mesh; then the bound says what is open.
pub fn exact(prices: &Prices, good: Price, steps: usize) -> Proven {
    let calls = prices.calls.all().len();
    let mut areas = vec![0.0; calls + 1];
    for call in (0..calls).rev() {
        areas[call] = areas[call + 1] + prices.least_area(call);
    }
    // The cheapest first, so that good plans come early.
    let mut options: Vec<Vec<(f64, Mesh)>> = vec![];
    for (call, all) in prices.options.iter().enumerate() {
        let mut own: Vec<(f64, Mesh)> = all.iter().map(|m| (prices.call(call, m), *m)).collect();
        own.sort_by(|a, b| a.0.total_cmp(&b.0));
        options.push(own);
    }
    let mut search = Search {
        prices,
        areas,
        paths: prices.paths(),
        options,
        overlap: prices.calls.can_overlap(),
        best: good,
        bound: f64::INFINITY,
        steps,
    };
    let mut state = State {
        ends: vec![0.0; calls],
        free: vec![0.0; prices.calls.costs.cluster.ranks()],
        meshes: vec![],
    };
    search.place(&mut state);
    Proven {
        bound: search.bound.min(search.best.seconds),
        best: search.best,
    }
}

struct Search<'p> {
    prices: &'p Prices<'p>,
    /// Seconds times devices that a call and those after it take at least.
    areas: Vec<f64>,
    /// Seconds from a call's start to the end at least.
    paths: Vec<f64>,
    options: Vec<Vec<(f64, Mesh)>>,
    /// Whether a plan may work at two iterations at a time.
    overlap: bool,
    best: Price,
    /// The least that was left untried.
    bound: f64,
    steps: usize,
}

/// The calls that have a mesh, without the moves of weights, which need the whole plan.
struct State {
    ends: Vec<f64>,
    /// When each device is free; where iterations overlap, how long it works.
    free: Vec<f64>,
    meshes: Vec<Mesh>,
}

impl Search<'_> {
    /// Gives the next call every mesh in turn.
    fn place(&mut self, state: &mut State) {
        let call = state.meshes.len();
        if call == self.options.len() {
            if let Some(found) = self.prices.under(&state.meshes, self.best.seconds) {
                self.best = found;
            }
            return;
        }
        let needs = &self.prices.calls.all()[call].needs;
        let ready = needs.iter().map(|n| state.ends[*n]).fold(0.0, f64::max);
        let ranks = state.free.len() as f64;
        for at in 0..self.options[call].len() {
            let (seconds, mesh) = self.options[call][at];
            let devices = mesh.ranks();
            let before: Vec<f64> = state.free[devices.clone()].to_vec();
            let after = self.paths[call] - self.prices.least_seconds(call);
            let (end, taken): (f64, Vec<f64>) = if self.overlap {
                // Meanwhile it may work at another iteration.
                (
                    ready + seconds,
                    before.iter().map(|b| b + seconds).collect(),
                )
            } else {
                // What a device misses while it waits is lost, as calls keep their order.

                let end = before.iter().copied().fold(ready, f64::max) + seconds;
                (end, vec![end; devices.len()])
            };
            let spent = state.free.iter().sum::<f64>() - before.iter().sum::<f64>()
                + taken.iter().sum::<f64>();
            let longest = if self.overlap {
                // An iteration goes on for two periods at most.
                taken.iter().copied().fold((end + after) / 2.0, f64::max)
            } else {
                end + after
            };
            let least = ((spent + self.areas[call + 1]) / ranks).max(longest);
            if least >= self.best.seconds * (1.0 - 1e-9) {
                continue;
            }
            if self.steps == 0 {
                self.bound = self.bound.min(least);
                continue;
            }
            self.steps -= 1;
            state.free[devices.clone()].copy_from_slice(&taken);
            state.ends[call] = end;
            state.meshes.push(mesh);
            self.place(state);
            state.meshes.pop();
            state.free[devices].copy_from_slice(&before);
        }
    }
}
