//! The times of plans, memoised by plan, by call and by weight transfer, and the count of the work that they took.
//!
//! A plan's *relaxed* time assumes unlimited memory. It is a lower bound, and much cheaper than its *price*, for which memory
//! decides whether it fits, and sizes its KV caches and micro-batches.

use std::cell::Cell;

use rlhf_graph::ModelId;

use super::fit::{Capacity, Lack};
use super::settings::MAX_DECODE;
use super::space::{self, Memo};
use crate::estimate::memory::SCORING_TOKENS;
use crate::estimate::pass_size::PassTokens;
use crate::estimate::simulate::{self, Calls, Times};
use crate::estimate::work::Work;
use crate::layout::{Layout, Mesh};
use crate::logits::LogitsExchange;
use crate::micro_batch::Ceilings;

// Work is counted in scheduled calls. These weights are roughly in proportion to CPU time.

/// The work of estimating a plan's memory, per call, and again per call and range of devices.
const MEMORY_WORK: usize = 12;
/// The work of estimating the time of a call or a transfer.
const ESTIMATE_WORK: usize = 30;
/// The work of assigning a response to a pass or to decode steps.
const RESPONSE_WORK: usize = 1;

/// Tokens of the passes by which layouts are rated.
const TYPICAL_TOKENS: usize = 8192;

/// The prices of all plans.
pub struct Prices<'c> {
    calls: &'c Calls<'c>,
    capacity: Capacity,
    plans: Memo<Vec<Mesh>, Result<f64, Lack>>,
    /// Times by call, mesh, tokens and ceilings of a pass, and exchange of logits.
    seconds: Memo<(usize, Mesh, usize, Ceilings, LogitsExchange), f64>,
    least_seconds: Memo<(usize, Mesh), f64>,
    reshard_seconds: Memo<(ModelId, Mesh, Mesh), f64>,
    /// The divisions of rows that have been paid for. `calls` memoises them across searches, which must not affect this one.
    divisions: Memo<([usize; 4], Option<usize>), ()>,
    work: Cell<usize>,
}

impl<'c> Prices<'c> {
    pub fn new(calls: &'c Calls<'c>, capacity: Capacity) -> Prices<'c> {
        Prices {
            calls,
            capacity,
            plans: Memo::default(),
            seconds: Memo::default(),
            least_seconds: Memo::default(),
            reshard_seconds: Memo::default(),
            divisions: Memo::default(),
            work: Cell::new(0),
        }
    }

    /// The work so far.
    pub fn work(&self) -> usize {
        self.work.get()
    }

    pub fn charge(&self, work: usize) {
        self.work.set(self.work.get() + work);
    }

    /// A call's typical time on a mesh that might fit, and its layout, in which a GPU decodes all its responses together.
    pub fn rate(&self, call: usize, mut mesh: Mesh) -> Option<(f64, Layout)> {
        self.charge(ESTIMATE_WORK);
        if space::least_memory(self.calls, call, &mesh.layout) > self.capacity.device {
            return None;
        }

        let costs = &self.calls.costs;
        if let Work::Generate(batch) = self.calls.all()[call].work {
            let responses = batch.largest_share(mesh.layout.dp).responses();
            if responses > costs.workload.limits.decoding && !costs.cluster.device.is_host() {
                mesh.layout.decode = Some((responses as usize).min(MAX_DECODE).next_power_of_two());
            }
        }
        Some((self.seconds(call, &mesh, self.budgets(&mesh, TYPICAL_TOKENS), LogitsExchange::AllToAll), mesh.layout))
    }

    /// Seconds of an iteration if memory were unlimited.
    pub fn relaxed(&self, plan: &[Mesh]) -> f64 {
        simulate::length(&self.calls.run(plan, self))
    }

    /// Whether the relaxed time is below `limit`. Most plans already fail by the load of one device, without a schedule.
    pub fn may_beat(&self, plan: &[Mesh], limit: f64) -> bool {
        let timed = Vec::from_iter(plan.iter().enumerate().map(|(call, mesh)| (mesh.ranks(), self.call(call, mesh))));
        let load =
            |rank| timed.iter().filter(|(ranks, _)| ranks.contains(rank)).map(|(_, seconds)| seconds).sum::<f64>();
        plan.iter().all(|mesh| load(&mesh.first) < limit) && self.relaxed(plan) < limit
    }

    /// Seconds of an iteration, or the memory that the plan lacks.
    pub fn price(&self, plan: &[Mesh]) -> Result<f64, Lack> {
        if let Some(price) = self.plans.borrow().get(plan) {
            return *price;
        }

        let cluster = self.calls.costs.cluster;
        let occupancy = self.calls.memory(plan);
        self.charge(MEMORY_WORK * self.calls.with_evals().count() * (1 + occupancy.ranges.len()));
        let lack = self.capacity.lack(&occupancy, cluster);
        let price = if lack.total() > 0.0 {
            Err(lack)
        } else {
            let pass_tokens = self.calls.budgets(plan, &occupancy);
            let times = WithinMemory { prices: self, pass_tokens, logits: occupancy.logits };
            Ok(simulate::length(&self.calls.run(&occupancy.effective, &times)))
        };
        self.plans.borrow_mut().insert(plan.to_vec(), price);
        price
    }

    /// The budgets of a call on a mesh, where memory allows passes of `tokens`. A pipeline scores in passes of the default size.
    fn budgets(&self, mesh: &Mesh, tokens: usize) -> PassTokens {
        let scoring = if mesh.layout.pp == 1 { tokens } else { SCORING_TOKENS as usize };
        PassTokens {
            scoring: self.calls.chooses_scoring_tokens().then_some(scoring),
            ..PassTokens::of_training(tokens)
        }
    }

    /// Seconds of a call with these budgets.
    fn seconds(&self, index: usize, mesh: &Mesh, tokens: PassTokens, logits: LogitsExchange) -> f64 {
        let calls = self.calls;
        let call = &calls.all()[index];
        let layout = mesh.layout;
        self.charge(1);

        // Reset the arguments that do not affect this call, so that they share one cache entry.
        let mesh = Mesh { first: space::equivalent_first(calls.costs.cluster, &mesh.ranks()), layout };
        let pass_tokens = match (call.work, layout.micro) {
            (Work::Train(..), None) => tokens.training,
            (Work::Score(..), None) => tokens.scoring.unwrap_or(0),
            _ => 0,
        };
        let ceilings = match calls.grown_tokens(index, &layout, tokens.training) {
            Some(grown) if call.trains() && grown > tokens.ceilings.kept => Ceilings { scoring: 0, ..tokens.ceilings },
            Some(grown) if !call.trains() && grown > tokens.ceilings.scoring => {
                Ceilings { kept: 0, recomputed: 0, ..tokens.ceilings }
            }
            _ => Ceilings::UNLIMITED,
        };
        let logits = if calls.exchanges_logits(call, &mesh) { logits } else { LogitsExchange::default() };

        *self.seconds.borrow_mut().entry((index, mesh, pass_tokens, ceilings, logits)).or_insert_with(|| {
            let division =
                ([index, layout.batch_shards(), layout.pp, pass_tokens * layout.cp], layout.micro.or(layout.decode));
            if self.divisions.borrow_mut().insert(division, ()).is_none() {
                // Only the slowest replicas' sampling is simulated.
                let replicas = if matches!(call.work, Work::Generate(_)) { layout.dp } else { 1 };
                self.charge(calls.rows(index).priced_responses() / replicas * RESPONSE_WORK);
            }
            self.charge(ESTIMATE_WORK);
            calls.seconds(index, &mesh, PassTokens { ceilings, ..tokens }, logits)
        })
    }
}

/// The times with the passes and the exchange of logits that a plan's memory allows.
struct WithinMemory<'p> {
    prices: &'p Prices<'p>,
    pass_tokens: PassTokens,
    logits: LogitsExchange,
}

impl Times for WithinMemory<'_> {
    fn call(&self, call: usize, mesh: &Mesh) -> f64 {
        self.prices.seconds(call, mesh, self.pass_tokens, self.logits)
    }

    fn reshard(&self, model: ModelId, from: &Mesh, to: &Mesh) -> f64 {
        self.prices.reshard(model, from, to)
    }
}

/// Lower bounds, for any size of micro-batches and either exchange of logits.
impl Times for Prices<'_> {
    fn call(&self, call: usize, mesh: &Mesh) -> f64 {
        self.charge(1);
        *self.least_seconds.borrow_mut().entry((call, *mesh)).or_insert_with(|| {
            // Only a pipeline can gain from smaller micro-batches.
            let is_pipelined = mesh.layout.pp > 1 && self.calls.all()[call].trains();
            let sizes = self.calls.pass_sizes().take(if is_pipelined { usize::MAX } else { 1 });
            let exchanges = [LogitsExchange::AllGather, LogitsExchange::AllToAll];
            let times = sizes.flat_map(|tokens| {
                exchanges.map(|logits| self.seconds(call, mesh, self.budgets(mesh, tokens), logits))
            });
            times.fold(f64::INFINITY, f64::min)
        })
    }

    fn reshard(&self, model: ModelId, from: &Mesh, to: &Mesh) -> f64 {
        if from.shards_like(to) {
            return 0.0;
        }

        let [from, to] = [from, to].map(|mesh| {
            let Layout { dp, tp, pp, ep, zero, offload, .. } = mesh.layout;
            Mesh {
                layout: Layout { ep, offload, zero: if zero == 3 { 3 } else { 0 }, ..Layout::of(dp, tp, pp) },
                ..*mesh
            }
        });
        *self.reshard_seconds.borrow_mut().entry((model, from, to)).or_insert_with(|| {
            self.charge(ESTIMATE_WORK);
            self.calls.reshard(model, &from, &to)
        })
    }
}
