//! Branch and bound over all plans.

use super::price::{Price, Prices};
use crate::estimate::simulate::Times;
use crate::layout::Mesh;

/// Devices up to which all plans can be tried.
pub const FEW: usize = 8;

/// The result of branch and bound.
pub struct Proven {
    pub best: Price,
    /// Lower bound on the seconds of any plan.
    pub bound: f64,
}

/// Finds the best plan, given a good one. Stops after `steps` mesh assignments; the bound then gives the remaining gap.
pub fn exact(prices: &Prices, good: Price, steps: usize) -> Proven {
    let calls = prices.calls.all().len();
    let mut areas = vec![0.0; calls + 1];
    for call in (0..calls).rev() {
        areas[call] = areas[call + 1] + prices.least_area(call);
    }
    let timed = |(call, all): (usize, &Vec<Mesh>)| all.iter().map(|m| (prices.call(call, m), *m)).collect();
    let options = prices.options.iter().enumerate().map(timed).collect();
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
    let mut state =
        State { ends: vec![0.0; calls], free: vec![0.0; prices.calls.costs.cluster.ranks()], meshes: vec![] };
    search.place(&mut state);
    Proven { bound: search.bound.min(search.best.seconds), best: search.best }
}

struct Search<'p> {
    prices: &'p Prices<'p>,
    /// Lower bound on the device-seconds of a call and all later ones.
    areas: Vec<f64>,
    /// Lower bound on the critical path from each call's start.
    paths: Vec<f64>,
    options: Vec<Vec<(f64, Mesh)>>,
    /// Whether iterations may overlap.
    overlap: bool,
    best: Price,
    /// The lowest bound among unexplored branches.
    bound: f64,
    steps: usize,
}

/// A partial plan. Weight transfers are left out, since they depend on the whole plan.
struct State {
    ends: Vec<f64>,
    /// The time at which each device is free; with overlapping iterations, its total work.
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
            let following = self.prices.calls.following(call, &state.meshes);
            let timed = |mesh| (self.prices.call(call, &mesh), mesh);
            let (seconds, mesh) = following.map_or(self.options[call][at], timed);
            let devices = mesh.ranks();
            let before: Vec<f64> = state.free[devices.clone()].to_vec();
            let after = self.paths[call] - self.prices.least_seconds(call);
            let (end, taken): (f64, Vec<f64>) = if self.overlap {
                // A waiting device may work on another iteration.
                (ready + seconds, before.iter().map(|b| b + seconds).collect())
            } else {
                // Calls keep their order, so a device's waiting time is lost.

                let end = before.iter().copied().fold(ready, f64::max) + seconds;
                (end, vec![end; devices.len()])
            };
            let spent = state.free.iter().sum::<f64>() - before.iter().sum::<f64>() + taken.iter().sum::<f64>();
            let longest = if self.overlap {
                // An iteration spans two periods at most.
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
