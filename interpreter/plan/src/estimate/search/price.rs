//! The times of plans, memoised by call and by weight transfer.
//!
//! A plan is one mesh for each call, and its *price* is its seconds per iteration, or the reason why it does not fit.
//! *Savings* are settings that trade time for memory, such as recomputation, ZeRO and offloading. A plan is priced in
//! up to three steps, each more expensive than the one before:
//!
//! * *relaxed*: without savings and with unlimited memory, which gives a lower bound;
//! * *plain*: without savings, in the real memory;
//! * with each combination of savings, if the plain plan does not fit or is slowed by a lack of memory.

use std::cell::{Cell, RefCell};
use std::cmp::Ordering;
use std::collections::HashMap;

use foldhash::fast::FixedState;
use rlhf_graph::ModelId;

use super::space::{self, Savings, WORTHWHILE};
use crate::estimate::simulate::{self, Call, Calls, Times};
use crate::layout::Mesh;
use crate::logits::LogitsExchange;

/// The part of a GPU's memory that a chosen plan leaves free, for fragmentation and for errors of the estimates.
const MARGIN: f64 = 0.04;

/// Seconds that have been computed, by key.
type Memo<K> = RefCell<HashMap<K, f64, FixedState>>;

/// The prices of all plans.
pub struct Prices<'c> {
    pub calls: &'c Calls<'c>,
    /// Candidate meshes, by call, the fastest first.
    pub options: Vec<Vec<Mesh>>,
    /// Memoised times, keyed by call, mesh, tokens of a training micro-batch (`None` for the best size) and exchange of logits.
    seconds: Memo<(usize, Mesh, Option<usize>, LogitsExchange)>,
    reshard_seconds: Memo<(ModelId, Mesh, Mesh)>,
    /// The number of plans whose memory was counted, which costs more than their time.
    pub counted: Cell<usize>,
}

/// A plan with its cost.
#[derive(Clone, Debug, PartialEq)]
pub struct Price {
    pub cost: Cost,
    /// The meshes, with their memory savings applied.
    pub meshes: Vec<Mesh>,
}

/// The objective that the search minimises. Plans that do not fit are ordered too, so that it can move towards one that does.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub enum Cost {
    /// The plan fits, and an iteration takes this long.
    Seconds(f64),
    /// The devices have enough memory, but the offloaded state exceeds a machine's host memory.
    HostFull,
    /// The fullest device exceeds its memory, less the [`MARGIN`].
    DeviceFull { missing_bytes: u64 },
}

impl Cost {
    const WORST: Cost = Cost::DeviceFull { missing_bytes: u64::MAX };

    /// Whether the devices and their hosts have enough memory.
    pub fn fits(self) -> bool {
        matches!(self, Cost::Seconds(_))
    }

    /// Seconds per iteration; infinite for a plan that does not fit.
    pub fn seconds(self) -> f64 {
        match self {
            Cost::Seconds(seconds) => seconds,
            Cost::HostFull | Cost::DeviceFull { .. } => f64::INFINITY,
        }
    }

    /// A total order for sorting, as [`f64::total_cmp`] is.
    pub fn total_cmp(&self, other: &Cost) -> Ordering {
        match (self, other) {
            (Cost::Seconds(a), Cost::Seconds(b)) => a.total_cmp(b),
            _ => self.partial_cmp(other).unwrap_or(Ordering::Equal),
        }
    }
}

impl<'c> Prices<'c> {
    pub fn new(calls: &'c Calls<'c>) -> Prices<'c> {
        let mut prices = Prices {
            options: vec![],
            calls,
            seconds: RefCell::default(),
            reshard_seconds: RefCell::default(),
            counted: Cell::new(0),
        };
        let options = |(i, call)| space::options(calls, call, |mesh| prices.call(i, mesh));
        prices.options = calls.all().iter().enumerate().map(options).collect();
        prices
    }

    /// Lower bound on the seconds of an iteration with these meshes: as if memory were unlimited.
    fn bound(&self, meshes: &[Mesh]) -> f64 {
        simulate::length(&self.calls.run(meshes, self))
    }

    /// A plan with as few savings as it needs to fit.
    pub fn of(&self, meshes: &[Mesh]) -> Price {
        self.under(meshes, Cost::WORST).unwrap_or_else(|| Price { cost: Cost::WORST, meshes: meshes.to_vec() })
    }

    /// Prices a plan as [`Prices::of`] does, if it costs less than `limit`.
    pub fn under(&self, meshes: &[Mesh], limit: Cost) -> Option<Price> {
        self.within_memory(meshes, self.relaxed(meshes), limit)
    }

    /// A plan without savings, as if memory were unlimited. Savings never shorten a task, so no choice of them is faster.
    pub fn relaxed(&self, meshes: &[Mesh]) -> Price {
        let bare = Savings::default().apply(self.calls, meshes);
        Price { cost: Cost::Seconds(self.bound(&bare)), meshes: bare }
    }

    /// [`Prices::under`] for a caller that has the [relaxed](Prices::relaxed) price.
    pub fn within_memory(&self, meshes: &[Mesh], relaxed: Price, limit: Cost) -> Option<Price> {
        // Time is cheaper to estimate than memory.
        if relaxed.cost >= limit {
            return None;
        }

        let plain = self.exact(relaxed.meshes);
        let is_near_lower_bound = (1.0 - WORTHWHILE) * plain.cost.seconds() <= relaxed.cost.seconds();
        if is_near_lower_bound {
            return (plain.cost < limit).then_some(plain);
        }

        let with_all_savings = self.exact(Savings::MOST.apply(self.calls, meshes));
        let mut best = plain;
        // Fewer savings may fit where only the host lacks memory.
        if best.cost.fits() || with_all_savings.cost <= Cost::HostFull {
            best = self.cheapest(meshes, best, limit);
        }
        if !best.cost.fits() && with_all_savings.cost < best.cost {
            best = with_all_savings;
        }
        (best.cost < limit).then_some(best)
    }

    /// The fastest memory savings with which a plan fits, given its `plain` price without any. Savings that are not needed to fit
    /// may still help, by leaving more memory to the KV cache and to micro-batches.
    fn cheapest(&self, meshes: &[Mesh], plain: Price, limit: Cost) -> Price {
        let mut tried = vec![plain.meshes.clone()];
        let mut best = plain;
        for savings in Savings::all() {
            let meshes = savings.apply(self.calls, meshes);
            // A saving may change nothing: ZeRO needs replicas, and offloading frozen models needs such a model.
            if tried.contains(&meshes) {
                continue;
            }
            tried.push(meshes.clone());

            let seconds_to_beat = limit.seconds().min((1.0 - WORTHWHILE) * best.cost.seconds());
            if self.bound(&meshes) < seconds_to_beat {
                let candidate = self.exact(meshes);
                if candidate.cost.seconds() < seconds_to_beat {
                    best = candidate;
                }
            }
        }
        best
    }

    /// The price of these meshes as they are, with the `decode` and the micro-batches that memory allows.
    fn exact(&self, meshes: Vec<Mesh>) -> Price {
        self.counted.set(self.counted.get() + 1);
        let cluster = self.calls.costs.cluster;
        let occupancy = self.calls.memory(&meshes);
        let memory = cluster.device.memory;
        let margin = if cluster.device.is_host() { 0.0 } else { MARGIN };
        let missing_bytes = occupancy.peak().saturating_sub(((1.0 - margin) * memory as f64) as u64);

        let cost = if missing_bytes > 0 {
            Cost::DeviceFull { missing_bytes }
        } else if occupancy.offloaded(cluster) > cluster.host_memory() {
            Cost::HostFull
        } else {
            let pass_tokens = self.calls.pass_tokens_of(&meshes, &occupancy, memory);
            let times = WithinMemory { prices: self, pass_tokens, logits: occupancy.logits };
            Cost::Seconds(simulate::length(&self.calls.run(&occupancy.effective, &times)))
        };
        Price { cost, meshes }
    }

    /// Seconds of a call with training micro-batches of `pass_tokens`, or of the best size that a run may choose.
    fn seconds(&self, call: usize, mesh: &Mesh, pass_tokens: Option<usize>, logits: LogitsExchange) -> f64 {
        let calls = self.calls;
        // Reset the arguments that do not affect this call, so that they share one cache entry.
        let pass_tokens = if calls.all()[call].trains() { pass_tokens } else { None };
        let logits = if calls.exchanges_logits(&calls.all()[call], mesh) { logits } else { LogitsExchange::default() };
        let key = (call, *mesh, pass_tokens, logits);
        if let Some(cached) = self.seconds.borrow().get(&key) {
            return *cached;
        }

        let seconds = match pass_tokens {
            Some(tokens) => calls.seconds(call, mesh, tokens, logits),
            None => {
                // Only a pipeline can gain from smaller micro-batches.
                let is_pipelined = mesh.layout.pp > 1 && calls.all()[call].trains();
                let sizes = calls.pass_sizes().take(if is_pipelined { usize::MAX } else { 1 });
                sizes.map(|tokens| calls.seconds(call, mesh, tokens, logits)).fold(f64::INFINITY, f64::min)
            }
        };
        self.seconds.borrow_mut().insert(key, seconds);
        seconds
    }

    /// Lower bound on an iteration's seconds: no device idles, and each call has its cheapest mesh.
    pub fn least(&self) -> f64 {
        let ranks = self.calls.costs.cluster.ranks() as f64;
        let areas = (0..self.options.len()).map(|call| self.least_area(call));
        let path = self.paths().into_iter().fold(0.0, f64::max);
        // An iteration that overlaps the next spans two periods at most.
        let path = path / if self.calls.can_overlap() { 2.0 } else { 1.0 };
        let cycle = self.paths_to_update().first().copied().unwrap_or(0.0);
        (areas.sum::<f64>() / ranks).max(path).max(cycle)
    }

    /// Lower bound on a call's device-seconds.
    pub fn least_area(&self, call: usize) -> f64 {
        if self.calls.all()[call].model.is_none() {
            return self.least_seconds(call);
        }
        let areas = self.options[call].iter();
        let areas = areas.map(|mesh| self.call(call, mesh) * mesh.layout.ranks() as f64);
        areas.reduce(f64::min).unwrap_or(0.0)
    }

    /// Lower bound on a call's seconds.
    pub fn least_seconds(&self, call: usize) -> f64 {
        self.options[call].first().map_or(0.0, |mesh| self.call(call, mesh))
    }

    /// Lower bound on the critical path from each call's start, in seconds.
    pub fn paths(&self) -> Vec<f64> {
        self.paths_to(|_| true)
    }

    /// [`Prices::paths`] up to the update that the first call of the next iteration waits for; -∞ where none leads there.
    pub fn paths_to_update(&self) -> Vec<f64> {
        let calls = self.calls.all();
        self.paths_to(|call| call.trains() && call.model == calls[0].model && !calls[0].late)
    }

    fn paths_to(&self, is_end: impl Fn(&Call) -> bool) -> Vec<f64> {
        let calls = self.calls.all();
        let mut paths = Vec::from_iter(calls.iter().map(|call| if is_end(call) { 0.0 } else { f64::NEG_INFINITY }));
        for i in (0..calls.len()).rev() {
            paths[i] += self.least_seconds(i);
            for need in &calls[i].needs {
                paths[*need] = paths[*need].max(paths[i]);
            }
        }
        paths
    }
}

/// The times with the training micro-batches and the exchange of logits that a plan's memory allows.
struct WithinMemory<'p> {
    prices: &'p Prices<'p>,
    pass_tokens: usize,
    logits: LogitsExchange,
}

impl Times for WithinMemory<'_> {
    fn call(&self, call: usize, mesh: &Mesh) -> f64 {
        self.prices.seconds(call, mesh, Some(self.pass_tokens), self.logits)
    }

    fn reshard(&self, model: ModelId, from: &Mesh, to: &Mesh) -> f64 {
        self.prices.reshard(model, from, to)
    }
}

/// Lower bounds, for any size of micro-batches and either exchange of logits.
impl Times for Prices<'_> {
    fn call(&self, call: usize, mesh: &Mesh) -> f64 {
        let gathered = self.seconds(call, mesh, None, LogitsExchange::AllGather);
        if !self.calls.exchanges_logits(&self.calls.all()[call], mesh) {
            return gathered;
        }
        gathered.min(self.seconds(call, mesh, None, LogitsExchange::AllToAll))
    }

    fn reshard(&self, model: ModelId, from: &Mesh, to: &Mesh) -> f64 {
        let mut cached = self.reshard_seconds.borrow_mut();
        let entry = cached.entry((model, *from, *to));
        *entry.or_insert_with(|| self.calls.reshard(model, from, to))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_orders_any_time_before_a_full_host_before_a_full_device() {
        let ascending = [
            Cost::Seconds(1.0),
            Cost::Seconds(1e15),
            Cost::HostFull,
            Cost::DeviceFull { missing_bytes: 1 },
            Cost::DeviceFull { missing_bytes: 2 },
            Cost::WORST,
        ];
        assert!(ascending.is_sorted_by(|a, b| a < b && a.total_cmp(b).is_lt()));
    }
}
