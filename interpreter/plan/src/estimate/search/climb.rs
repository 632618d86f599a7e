//! Local search among the plans that fit: first for speed, then for simplicity.
//!
//! Several starting plans are annealed, and after each round the slower half is dropped. Every plan that is priced on the way
//! enters a *front*, which keeps the fastest plan of each complexity. The result is chosen from it.

use std::collections::BTreeMap;

use super::TOLERANCE;
use super::complexity::{Complexity, Structure};
use super::neighbours::Random;
use super::price::Prices;
use super::space::Space;
use crate::layout::Mesh;

/// For each round of annealing, the largest fraction by which one of its first steps may slow a plan.
const TEMPERATURES: [f64; 4] = [0.06, 0.06, 0.04, 0.03];
/// The work of making a neighbour, per call.
const STEP_WORK: usize = 2;
/// One in so many random neighbours gets further memory savings if it does not fit.
const REPAIRED: usize = 4;
/// Plans of the front from which a simpler one is sought.
const SIMPLE_STARTS: usize = 4;

/// A plan that fits.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub plan: Vec<Mesh>,
    pub seconds: f64,
    complexity: Complexity,
}

impl Candidate {
    /// The key by which the simplest plan is the least.
    fn simplicity(&self) -> (Structure, f64) {
        (self.complexity.structure, self.seconds * self.complexity.penalty())
    }
}

/// The state of a local search.
pub struct Climb<'c> {
    pub space: &'c Space<'c>,
    pub prices: &'c Prices<'c>,
    /// The seconds of the fastest plan so far.
    pub fastest: f64,
    front: BTreeMap<Complexity, Candidate>,
    random: Random,
}

impl<'c> Climb<'c> {
    pub fn new(space: &'c Space<'c>, prices: &'c Prices<'c>, seed: u64) -> Climb<'c> {
        Climb { space, prices, fastest: f64::INFINITY, front: BTreeMap::new(), random: Random(seed) }
    }

    /// Prices a plan as it is, if it fits and takes less than `limit` seconds.
    pub fn priced(&mut self, plan: Vec<Mesh>, limit: f64) -> Option<Candidate> {
        if !self.prices.may_beat(&plan, limit) {
            return None;
        }
        let seconds = self.prices.price(&plan).ok().filter(|seconds| *seconds < limit)?;

        let candidate = Candidate { complexity: Complexity::of(self.space, &plan), plan, seconds };
        self.fastest = self.fastest.min(seconds);
        if self.front.get(&candidate.complexity).is_none_or(|known| seconds < known.seconds) {
            self.front.insert(candidate.complexity, candidate.clone());
        }
        Some(candidate)
    }

    /// Prices a plan as [`Climb::priced`] does, after adding the memory savings that it needs, the cheapest first.
    pub fn repaired(&mut self, mut plan: Vec<Mesh>, limit: f64) -> Option<Candidate> {
        let prices = self.prices;
        let settings = &self.space.settings;
        if !prices.may_beat(&plan, limit) {
            return None;
        }
        let Err(mut lack) = prices.price(&plan) else {
            return self.priced(plan, limit);
        };

        let timed = |(call, setting)| (prices.relaxed(&settings.with(&plan, call, setting)), (call, setting));
        let mut savings = Vec::from_iter(settings.savings(&plan).into_iter().map(timed));
        savings.retain(|(seconds, _)| *seconds < limit);
        let smallest = settings.with_all(&plan, savings.iter().map(|(_, saving)| *saving));
        if prices.price(&smallest).is_err_and(|lack| lack.devices > 0.0) {
            return None;
        }

        savings.sort_by(|a, b| a.0.total_cmp(&b.0));
        for (_, (call, setting)) in savings {
            let next = settings.with(&plan, call, setting);
            match prices.price(&next) {
                Ok(_) => return self.priced(next, limit),
                // Of two calls with the same peak, the first saving shows no gain.
                Err(next_lack) if next_lack.total() <= lack.total() => (plan, lack) = (next, next_lack),
                Err(_) => {}
            }
        }
        self.priced(smallest, limit)
    }

    /// Gives each call in turn its best settings.
    pub fn tuned(&mut self, mut best: Candidate) -> Candidate {
        let space = self.space;
        for &call in space.model_calls.iter().rev() {
            for setting in space.settings.choices[call].iter().flatten() {
                best = self.priced(space.settings.with(&best.plan, call, *setting), best.seconds).unwrap_or(best);
            }
        }
        best
    }

    /// Searches for faster plans than `starts`, with about this much work.
    pub fn speed_up(&mut self, mut starts: Vec<Candidate>, work: usize) {
        let round_work = work / (TEMPERATURES.len() + 1);
        for temperature in TEMPERATURES {
            let share = round_work / starts.len().max(1);
            let kept = starts.len().div_ceil(2);
            starts = starts.into_iter().map(|start| self.annealed(start, temperature, share)).collect();
            starts.sort_by(|a, b| a.seconds.total_cmp(&b.seconds));
            starts.dedup_by(|a, b| a.seconds == b.seconds);
            starts.truncate(kept);
        }

        let deadline = self.prices.work() + round_work;
        for start in starts {
            self.descend(start, deadline, |climb, plan, best| climb.repaired(plan, best.seconds));
        }
    }

    /// The simplest plan within the [`TOLERANCE`] of the fastest that takes at most `ceiling` seconds.
    pub fn simplest(&mut self, ceiling: f64, work: usize) -> Option<Candidate> {
        let limit = |climb: &Climb| ceiling.min(climb.fastest * (1.0 + TOLERANCE)) * (1.0 + 1e-9) + f64::MIN_POSITIVE;

        // A simpler plan just beyond the limit may come within it, and the fastest has most time to trade.
        let mut starts = self.simplest_of_structures(limit(self) * (1.0 + TOLERANCE));
        starts.truncate(SIMPLE_STARTS - 1);
        starts.extend(self.front.values().find(|known| known.seconds == self.fastest).cloned());
        for mut current in starts {
            let deadline = self.prices.work() + work / (SIMPLE_STARTS + 1);
            while self.prices.work() < deadline {
                let is_as_simple =
                    |plan: &Vec<Mesh>| Complexity::of(self.space, plan).structure <= current.complexity.structure;
                self.prices.charge(STEP_WORK * current.plan.len());
                let Some(plan) = self.space.random_neighbour(&current.plan, &mut self.random).filter(is_as_simple)
                else {
                    continue;
                };
                let is_simpler = Complexity::of(self.space, &plan).structure < current.complexity.structure;
                let allowed = if is_simpler { limit(self) } else { current.seconds };
                current = self.priced(plan, allowed).unwrap_or(current);
            }
        }

        let start = self.simplest_of_structures(limit(self)).into_iter().next()?;
        self.descend(start, self.prices.work() + work, |climb, plan, best| {
            let is_as_simple = Complexity::of(climb.space, &plan).structure <= best.complexity.structure;
            let next = if is_as_simple { climb.priced(plan, limit(climb)) } else { None };
            next.filter(|next| next.simplicity() < best.simplicity())
        });
        self.simplest_of_structures(limit(self)).into_iter().next()
    }

    /// The best plan of each structure that takes less than `limit` seconds, the simplest first.
    fn simplest_of_structures(&self, limit: f64) -> Vec<Candidate> {
        let mut near = Vec::from_iter(self.front.values().filter(|known| known.seconds < limit).cloned());
        near.sort_by(|a, b| {
            a.simplicity().0.cmp(&b.simplicity().0).then(a.simplicity().1.total_cmp(&b.simplicity().1))
        });
        near.dedup_by_key(|known| known.complexity.structure);
        near
    }

    /// The fastest plan of a random walk that accepts ever smaller slowdowns. Each step's limit is drawn first, so that most
    /// neighbours are rejected without an estimate of their memory.
    fn annealed(&mut self, mut best: Candidate, temperature: f64, work: usize) -> Candidate {
        let deadline = self.prices.work() + work;
        let mut current = best.clone();
        while self.prices.work() < deadline {
            let remaining = (deadline - self.prices.work()) as f64 / work as f64;
            let limit = current.seconds * (1.0 + temperature * remaining * remaining * self.random.slack());
            self.prices.charge(STEP_WORK * current.plan.len());
            let neighbour = self.space.random_neighbour(&current.plan, &mut self.random);
            let Some(plan) = neighbour.filter(|plan| *plan != current.plan) else { continue };

            let next =
                if self.random.below(REPAIRED) == 0 { self.repaired(plan, limit) } else { self.priced(plan, limit) };
            current = next.unwrap_or(current);
            if current.seconds < best.seconds {
                best = current.clone();
            }
        }
        best
    }

    /// Coordinate descent: tries all settings and layouts of each call in turn, until `improve` accepts none or the work reaches
    /// `deadline`. The first sweep is always completed.
    fn descend(
        &mut self,
        mut best: Candidate,
        deadline: usize,
        improve: impl Fn(&mut Self, Vec<Mesh>, &Candidate) -> Option<Candidate>,
    ) {
        let space = self.space;
        loop {
            let before = best.plan.clone();
            for &call in &space.model_calls {
                for neighbours in [Space::with_other_layouts, Space::with_other_settings] {
                    for plan in neighbours(space, &best.plan, call) {
                        self.prices.charge(STEP_WORK * plan.len());
                        best = improve(self, plan, &best).unwrap_or(best);
                    }
                }
            }
            if best.plan == before || self.prices.work() >= deadline {
                return;
            }
        }
    }
}
