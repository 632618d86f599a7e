//! A lower bound on the time of all plans, tightened on few devices by branch and bound.
//!
//! Calls get their meshes in program order. A partial plan is abandoned as soon as a lower bound on its time reaches
//! that of the best plan so far. The bound is the largest of three: the load of the busiest device, the critical *path*
//! of dependent calls, and the total *area* (device-seconds) spread evenly over all devices.

use super::climb::Climb;
use crate::estimate::simulate::{Call, Calls, Times};
use crate::layout::{Layout, Mesh};

/// Devices up to which all plans can be tried.
const MAX_RANKS: usize = 8;

/// Lower bound on the seconds of any plan of the candidate meshes, with unlimited memory. Faster plans that turn up within the
/// given `work` enter `climb`.
pub fn lower_bound(climb: &mut Climb, work: usize) -> f64 {
    let calls = climb.space.calls;
    let ranks = climb.space.ranks();
    let count = calls.all().len();
    let options = Vec::from_iter((0..count).map(|call| options(climb, call)));
    let least = Vec::from_iter(options.iter().map(|options| options.first().map_or(0.0, |(seconds, _)| *seconds)));

    let mut areas = vec![0.0; count + 1];
    for call in (0..count).rev() {
        let devices = |mesh: &Mesh| calls.all()[call].model.map_or(1, |_| mesh.layout.ranks()) as f64;
        let of_options = options[call].iter().map(|(seconds, mesh)| seconds * devices(mesh));
        areas[call] = areas[call + 1] + of_options.reduce(f64::min).unwrap_or(0.0);
    }

    let overlap = calls.can_overlap();
    let first = &calls.all()[0];
    let paths = paths_to(calls, &least, |_| true);
    let paths_to_update = paths_to(calls, &least, |call| call.trains() && call.model == first.model && !first.late);
    // An iteration that overlaps the next spans two periods at most.
    let path = paths.iter().copied().fold(0.0, f64::max) / if overlap { 2.0 } else { 1.0 };
    let bound = (areas[0] / ranks as f64).max(path).max(paths_to_update[0]);
    if ranks > MAX_RANKS {
        return bound.min(climb.fastest);
    }

    let deadline = climb.prices.work() + work;
    let mut search =
        Search { climb, least, areas, paths, paths_to_update, options, overlap, bound: f64::INFINITY, deadline };
    let idle = DeviceLoad { free: if overlap { f64::NEG_INFINITY } else { 0.0 }, taken: 0.0 };
    search.place(&mut State { ends: vec![0.0; count], devices: vec![idle; ranks], meshes: vec![] });
    bound.max(search.bound).min(climb.fastest)
}

/// The meshes of a call with their fastest settings and their seconds, the fastest first. On many devices, only the best of each
/// range that the local search has tried, mostly with the usual settings; the bound is then an estimate.
fn options(climb: &Climb, call: usize) -> Vec<(f64, Mesh)> {
    let Climb { space, prices, .. } = *climb;
    let ranks = space.ranks();
    let mut meshes = vec![];
    if let Call { model: None, follows, .. } = space.calls.all()[call] {
        // The sampling call decides the mesh of a reward beside it. All devices give a lower bound on its time.
        meshes.push(Mesh { first: 0, layout: Layout::of(follows.map_or(1, |_| ranks), 1, 1) });
    } else if ranks > MAX_RANKS {
        meshes = space.listed(call);
    } else {
        for devices in (0..ranks).flat_map(|start| (start..ranks).map(move |last| start..last + 1)) {
            meshes.extend(space.layouts(call, &devices).iter().map(|&layout| Mesh { first: devices.start, layout }));
        }
    }

    let timed = |mesh: Mesh| (prices.call(call, &mesh), mesh);
    let fastest = |mesh: Mesh| {
        if ranks > MAX_RANKS && mesh.layout.ranks() < ranks {
            return timed(mesh);
        }
        space.settings.choices[call].iter().flatten().fold(timed(mesh), |best, setting| {
            let other = timed(Mesh { layout: setting.applied(best.1.layout), ..mesh });
            if other.0 < best.0 && other.1.shards_like(&mesh) { other } else { best }
        })
    };
    let mut options = Vec::from_iter(meshes.into_iter().map(fastest));
    options.sort_by(|a, b| a.0.total_cmp(&b.0));
    options
}

/// Lower bounds on the critical path from each call's start to an end, given the calls' `least` seconds; -∞ where none leads there.
fn paths_to(calls: &Calls, least: &[f64], is_end: impl Fn(&Call) -> bool) -> Vec<f64> {
    let calls = calls.all();
    let mut paths = Vec::from_iter(calls.iter().map(|call| if is_end(call) { 0.0 } else { f64::NEG_INFINITY }));
    for i in (0..calls.len()).rev() {
        paths[i] += least[i];
        for need in &calls[i].needs {
            paths[*need] = paths[*need].max(paths[i]);
        }
    }
    paths
}

struct Search<'s, 'c> {
    climb: &'s mut Climb<'c>,
    /// Lower bound on each call's seconds.
    least: Vec<f64>,
    /// Lower bound on the device-seconds of a call and all later ones.
    areas: Vec<f64>,
    /// Lower bound on the critical path from each call's start.
    paths: Vec<f64>,
    /// Lower bound on the critical path from each call's start to the update that the next iteration's first call waits for.
    paths_to_update: Vec<f64>,
    options: Vec<Vec<(f64, Mesh)>>,
    /// Whether iterations may overlap.
    overlap: bool,
    /// The lowest bound among unexplored branches, and among plans that lost only for lack of memory.
    bound: f64,
    /// The count of work at which the search stops.
    deadline: usize,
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

impl Search<'_, '_> {
    /// Gives the next call every mesh in turn.
    fn place(&mut self, state: &mut State) {
        let call = state.meshes.len();
        if call == self.options.len() {
            return self.price(&state.meshes);
        }

        // A reward that runs beside its sampling call has its mesh decided by that call.
        let following = self.climb.space.calls.following(call, &state.meshes);
        self.climb.prices.charge(self.options[call].len() / 2);
        let before = state.devices.clone();
        for option in 0..self.options[call].len() {
            let timed = |mesh| (self.climb.prices.call(call, &mesh), mesh);
            let (seconds, mesh) = following.map_or(self.options[call][option], timed);
            let lower_bound = self.append(state, mesh, seconds);

            if lower_bound < self.climb.fastest * (1.0 - 1e-9) {
                if self.climb.prices.work() >= self.deadline {
                    self.bound = self.bound.min(lower_bound);
                } else {
                    self.place(state);
                }
            }
            state.meshes.pop();
            state.devices.copy_from_slice(&before);
        }
    }

    /// Prices a complete plan, lowers `bound` to its time with unlimited memory, and keeps it if it is the best so far.
    fn price(&mut self, meshes: &[Mesh]) {
        self.bound = self.bound.min(self.climb.prices.relaxed(meshes));
        self.climb.repaired(meshes.to_vec(), self.climb.fastest);
    }

    /// Adds the next call to a partial plan. Returns a lower bound on the seconds of all plans that extend it.
    fn append(&self, state: &mut State, mesh: Mesh, seconds: f64) -> f64 {
        let call = state.meshes.len();
        let inputs = self.climb.space.calls.all()[call].needs.iter().map(|need| state.ends[*need]);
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
        let through = |paths: &[f64]| end + paths[call] - self.least[call];
        // An iteration that overlaps the next spans two periods at most.
        let periods = if self.overlap { 2.0 } else { 1.0 };
        taken.chain([through(&self.paths) / periods, through(&self.paths_to_update)]).fold(area, f64::max)
    }
}
