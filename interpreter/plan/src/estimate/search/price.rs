//! The times of plans, memoised by call and by weight transfer.

use std::cell::RefCell;
use std::collections::HashMap;

use foldhash::fast::FixedState;
use rlhf_lang::graph::ModelId;

use super::space::{self, Savings};
use crate::estimate::simulate::{self, Calls, Times};
use crate::layout::Mesh;

/// The prices of all plans.
pub struct Prices<'c> {
    pub calls: &'c Calls<'c>,
    /// Candidate meshes, by call.
    pub options: Vec<Vec<Mesh>>,
    seconds: RefCell<HashMap<(usize, Mesh), f64, FixedState>>,
    moving: RefCell<HashMap<(ModelId, Mesh, Mesh), f64, FixedState>>,
}

/// A plan with its price.
#[derive(Clone, Debug, PartialEq)]
pub struct Price {
    /// Seconds per iteration; for a plan that does not fit, [`NEVER`] plus the missing bytes.
    pub seconds: f64,
    /// The meshes, with their memory savings applied.
    pub meshes: Vec<Mesh>,
}

/// Penalty in seconds, above the time of any plan.
const NEVER: f64 = 1e12;

impl Price {
    /// Whether the devices have enough memory.
    pub fn fits(&self) -> bool {
        self.seconds < NEVER
    }
}

impl<'c> Prices<'c> {
    pub fn new(calls: &'c Calls<'c>) -> Prices<'c> {
        let options = calls.all().iter().map(|c| space::options(calls, c));
        Prices {
            options: options.collect(),
            calls,
            seconds: RefCell::default(),
            moving: RefCell::default(),
        }
    }

    /// Seconds of an iteration with these meshes as they are.
    pub fn seconds(&self, meshes: &[Mesh]) -> f64 {
        simulate::length(&self.calls.run(meshes, self))
    }

    /// A plan with as few savings as it needs to fit.
    pub fn of(&self, meshes: &[Mesh]) -> Price {
        // Everything costs less than this.
        let price = self.under(meshes, f64::INFINITY);
        price.unwrap_or_else(|| Price {
            seconds: f64::INFINITY,
            meshes: meshes.to_vec(),
        })
    }

    /// Prices a plan as [`Prices::of`] does, if it costs less than `limit`.
    pub fn under(&self, meshes: &[Mesh], limit: f64) -> Option<Price> {
        // Savings never shorten a task, and time is cheaper to estimate than memory.
        let bare = self.saved(meshes, Savings::default());
        let seconds = self.seconds(&bare);
        if seconds >= limit {
            return None;
        }
        let (over, effective) = self.over(&bare);
        if over == 0 && effective == bare {
            let meshes = bare;
            return Some(Price { seconds, meshes });
        }
        let least = self.saved(meshes, Savings::MOST);
        let over = over.min(self.over(&least).0);
        if over > 0 {
            let seconds = NEVER + over as f64;
            let meshes = least;
            return (seconds < limit).then_some(Price { seconds, meshes });
        }
        self.cheapest(meshes, limit)
    }

    /// The fastest savings with which a plan fits, if it then costs less than `limit`. Savings that it does not need to fit may
    /// still pay, by leaving more memory to the KV cache.
    fn cheapest(&self, meshes: &[Mesh], limit: f64) -> Option<Price> {
        let mut ways: Vec<(f64, Vec<Mesh>)> = vec![];
        for savings in Savings::all() {
            let meshes = self.saved(meshes, savings);
            // Not every plan has replicas, or a frozen model.
            if !ways.iter().any(|(_, known)| *known == meshes) {
                ways.push((self.seconds(&meshes), meshes));
            }
        }
        ways.sort_by(|a, b| a.0.total_cmp(&b.0));
        let mut best: Option<Price> = None;
        for (least, meshes) in ways {
            let limit = best.as_ref().map_or(limit, |best| best.seconds);
            if least >= limit {
                break;
            }
            if let (0, effective) = self.over(&meshes) {
                let seconds = self.seconds(&effective).max(least);
                if seconds < limit {
                    best = Some(Price { seconds, meshes });
                }
            }
        }
        best
    }

    fn saved(&self, meshes: &[Mesh], savings: Savings) -> Vec<Mesh> {
        let all = self.calls.all();
        let frozen = |model| !all.iter().any(|c| c.model == model && c.trains());
        let calls = all.iter().zip(meshes);
        calls
            .map(|(call, mesh)| savings.of(call, frozen(call.model), *mesh))
            .collect()
    }

    /// Bytes that the fullest device lacks, and the meshes with the `decode` that memory allows.
    fn over(&self, meshes: &[Mesh]) -> (u64, Vec<Mesh>) {
        let occupancy = self.calls.memory(meshes);
        let fullest = occupancy.shares.iter().map(|s| s.memory.total()).max();
        let memory = self.calls.costs.cluster.device.memory;
        (
            fullest.unwrap_or(0).saturating_sub(memory),
            occupancy.effective,
        )
    }

    /// Lower bound on an iteration's seconds: no device idles, and each call has its cheapest mesh.
    pub fn least(&self) -> f64 {
        let ranks = self.calls.costs.cluster.ranks() as f64;
        let areas = (0..self.options.len()).map(|call| self.least_area(call));
        let path = self.paths().into_iter().fold(0.0, f64::max);
        // An iteration that overlaps the next spans two periods at most.
        let path = path / if self.calls.can_overlap() { 2.0 } else { 1.0 };
        (areas.sum::<f64>() / ranks).max(path)
    }

    /// Lower bound on a call's device-seconds.
    pub fn least_area(&self, call: usize) -> f64 {
        self.least_of(call, |mesh, seconds| seconds * mesh.layout.ranks() as f64)
    }

    /// Lower bound on a call's seconds.
    pub fn least_seconds(&self, call: usize) -> f64 {
        self.least_of(call, |_, seconds| seconds)
    }

    fn least_of(&self, call: usize, value: impl Fn(&Mesh, f64) -> f64) -> f64 {
        let all = self.options[call].iter();
        let all = all.map(|mesh| value(mesh, self.call(call, mesh)));
        let least = all.fold(f64::INFINITY, f64::min);
        if least.is_finite() { least } else { 0.0 }
    }

    /// Lower bound on the critical path from each call's start, in seconds.
    pub fn paths(&self) -> Vec<f64> {
        let calls = self.calls.all();
        let mut paths: Vec<f64> = vec![0.0; calls.len()];
        for i in (0..calls.len()).rev() {
            paths[i] += self.least_seconds(i);
            for need in &calls[i].needs {
                paths[*need] = paths[*need].max(paths[i]);
            }
        }
        paths
    }
}

impl Times for Prices<'_> {
    fn call(&self, call: usize, mesh: &Mesh) -> f64 {
        let mut known = self.seconds.borrow_mut();
        let entry = known.entry((call, *mesh));
        *entry.or_insert_with(|| self.calls.call(call, mesh))
    }

    fn reshard(&self, model: ModelId, from: &Mesh, to: &Mesh) -> f64 {
        let mut known = self.moving.borrow_mut();
        let entry = known.entry((model, *from, *to));
        *entry.or_insert_with(|| self.calls.reshard(model, from, to))
    }
}
