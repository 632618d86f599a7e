//! Branch and bound over all plans.
//!
//! Calls get their meshes in program order. A partial plan is abandoned as soon as a lower bound on its time reaches
//! that of the best plan so far. The bound is the largest of three: the load of the busiest device, the critical *path*
//! of dependent calls, and the total *area* (device-seconds) spread evenly over all devices.

use super::price::{Price, Prices};
use crate::estimate::simulate::Times;
use crate::layout::Mesh;

/// Devices up to which all plans can be tried.
pub const MAX_RANKS: usize = 8;

/// The result of branch and bound.
pub struct Proven {
    pub best: Price,
    /// Lower bound on the seconds of any plan of the candidate meshes, whatever its memory savings.
    pub bound: f64,
}

/// Finds the best plan, given a good one. Stops after `steps` mesh assignments; the bound then gives the remaining gap.
pub fn exact(prices: &Prices, incumbent: Price, steps: usize) -> Proven {
    let calls = prices.calls.all().len();
    let mut areas = vec![0.0; calls + 1];
    for call in (0..calls).rev() {
        areas[call] = areas[call + 1] + prices.least_area(call);
    }
    let timed = |(call, meshes): (usize, &Vec<Mesh>)| meshes.iter().map(|m| (prices.call(call, m), *m)).collect();
    let options = prices.options.iter().enumerate().map(timed).collect();

    let mut search = Search {
        prices,
        areas,
        paths: prices.paths(),
        paths_to_update: prices.paths_to_update(),
        options,
        overlap: prices.calls.can_overlap(),
        best: incumbent,
        bound: f64::INFINITY,
        steps,
    };
    let idle = DeviceLoad { free: if search.overlap { f64::NEG_INFINITY } else { 0.0 }, taken: 0.0 };
    let mut state =
        State { ends: vec![0.0; calls], devices: vec![idle; prices.calls.costs.cluster.ranks()], meshes: vec![] };

    search.place(&mut state);
    Proven { bound: search.bound.min(search.best.cost.seconds()), best: search.best }
}

struct Search<'p> {
    prices: &'p Prices<'p>,
    /// Lower bound on the device-seconds of a call and all later ones.
    areas: Vec<f64>,
    /// Lower bound on the critical path from each call's start.
    paths: Vec<f64>,
    /// See [`Prices::paths_to_update`].
    paths_to_update: Vec<f64>,
    options: Vec<Vec<(f64, Mesh)>>,
    /// Whether iterations may overlap.
    overlap: bool,
    best: Price,
    /// The lowest bound among unexplored branches, and among plans that lost only for lack of memory.
    bound: f64,
    steps: usize,
}

/// A partial plan. Weight transfers are left out, since they depend on the whole plan.
///
/// Times count from the start of the first call. With overlapping iterations they are -∞ for calls that need not follow it.
struct State {
    ends: Vec<f64>,
    devices: Vec<DeviceLoad>,
    meshes: Vec<Mesh>,
}

/// The load of a device under a partial plan.
#[derive(Clone, Copy)]
struct DeviceLoad {
    /// The end of its last call.
    free: f64,
    /// The seconds of a period that later calls cannot use.
    taken: f64,
}

impl Search<'_> {
    /// Gives the next call every mesh in turn.
    fn place(&mut self, state: &mut State) {
        let call = state.meshes.len();
        if call == self.options.len() {
            return self.price(&state.meshes);
        }

        // A reward that runs beside its sampling call has its mesh decided by that call.
        let following = self.prices.calls.following(call, &state.meshes);
        let before = state.devices.clone();
        for option in 0..self.options[call].len() {
            let timed = |mesh| (self.prices.call(call, &mesh), mesh);
            let (seconds, mesh) = following.map_or(self.options[call][option], timed);
            let lower_bound = self.append(state, mesh, seconds);

            if lower_bound < self.best.cost.seconds() * (1.0 - 1e-9) {
                if self.steps == 0 {
                    self.bound = self.bound.min(lower_bound);
                } else {
                    self.steps -= 1;
                    self.place(state);
                }
            }
            state.meshes.pop();
            state.devices.copy_from_slice(&before);
        }
    }

    /// Prices a complete plan, lowers `bound` to its time with unlimited memory, and keeps it if it is the best so far.
    fn price(&mut self, meshes: &[Mesh]) {
        // The search applies each memory saving to all calls or to none. Choosing them per call might be faster, so
        // only the time without any savings is a valid lower bound.
        let relaxed = self.prices.relaxed(meshes);
        self.bound = self.bound.min(relaxed.cost.seconds());

        if let Some(faster) = self.prices.within_memory(meshes, relaxed, self.best.cost) {
            self.best = faster;
        }
    }

    /// Adds the next call to a partial plan. Returns a lower bound on the seconds of all plans that extend it.
    fn append(&self, state: &mut State, mesh: Mesh, seconds: f64) -> f64 {
        let call = state.meshes.len();
        let inputs = self.prices.calls.all()[call].needs.iter().map(|need| state.ends[*need]);
        let devices = state.devices[mesh.ranks()].iter().map(|device| device.free);
        let start = if call == 0 { 0.0 } else { inputs.chain(devices).fold(f64::NEG_INFINITY, f64::max) };
        let end = start + seconds;
        state.ends[call] = end;
        state.meshes.push(mesh);

        for rank in mesh.ranks() {
            // Calls keep their order, so waiting time is lost, unless the device can spend it on the previous iteration.
            let loses_waits = !self.overlap || state.meshes[0].ranks().contains(&rank);
            let device = &mut state.devices[rank];
            *device = DeviceLoad { free: end, taken: if loses_waits { end } else { device.taken + seconds } };
        }

        let taken = state.devices.iter().map(|device| device.taken);
        let area = (taken.clone().sum::<f64>() + self.areas[call + 1]) / state.devices.len() as f64;
        let through = |paths: &[f64]| end + paths[call] - self.prices.least_seconds(call);
        // An iteration that overlaps the next spans two periods at most.
        let periods = if self.overlap { 2.0 } else { 1.0 };
        taken.chain([through(&self.paths) / periods, through(&self.paths_to_update)]).fold(area, f64::max)
    }
}
