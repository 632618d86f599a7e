//! The history of a task's rewards and of the run's gradients, in memory that does not grow with the run.

use std::collections::{BTreeMap, VecDeque};

use rlhf_formats::reward_spread::RewardSpread;
use rlhf_graph::{Graph, MetricFacts};
use rlhf_plan::job::Report;

use super::concern::{Concern, Stall, TieLevel};
use crate::tasks::owns;

/// Iterations after which rewards that have never differed, or a missing gradient, are no longer chance.
const MIN_ITERATIONS: usize = 5;
/// Iterations that demonstrations get to teach the model a response that the reward accepts.
const ITERATIONS_WITH_DEMONSTRATIONS: usize = 15;
/// Iterations over which nearly all groups must be tied. The window grows if it has fewer than [`MIN_RESPONSES`].
const WINDOW: usize = 10;
/// Fewer rewards may be equal by chance.
const MIN_RESPONSES: usize = 32;
/// Groups count as nearly all tied if at most one in this many is not.
const GROUPS_PER_INFORMATIVE: usize = 20;
/// The positions of a mean reward between the lowest and the highest, up to which it is low and from which it is high.
const LOW: f64 = 0.05;
const HIGH: f64 = 0.8;
/// A mean reward that was once above this position, and is now low, has collapsed.
const WELL_ABOVE_LOW: f64 = 0.25;
/// The usual reward of a success. A model that is tied at less may only have learnt the format.
const SUCCESS: f64 = 1.0;
/// A stall is over if more than one group in this many has differing rewards.
const GROUPS_PER_INFORMATIVE_AFTER_STALL: usize = 7;
/// Gradient norms below this are rounding noise.
const ZERO_GRADIENT: f64 = 1e-8;

/// The source of a program's training signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Teaching {
    RewardsOnly,
    /// The model also learns from given responses, so it can make progress while all its groups fail.
    WithDemonstrations,
}

impl Teaching {
    pub fn of(graph: &Graph) -> Teaching {
        if graph.trains_on_given_responses() { Teaching::WithDemonstrations } else { Teaching::RewardsOnly }
    }
}

#[derive(Default)]
pub(super) struct TieHistory {
    iterations: usize,
    /// The rewards of all iterations, and of the first [`MIN_ITERATIONS`].
    overall: Option<RewardSpread>,
    opening: Option<RewardSpread>,
    recent: VecDeque<IterationRewards>,
    /// The highest mean reward of any [`MIN_ITERATIONS`] consecutive iterations.
    best_mean: Option<f64>,
    scorers: BTreeMap<String, RewardSpread>,
    iterations_without_gradient: usize,
}

#[derive(Clone, Copy)]
struct IterationRewards {
    spread: RewardSpread,
    truncated: f64,
}

impl TieHistory {
    pub fn of(steps: &[Report], facts: &MetricFacts, task: Option<&str>) -> TieHistory {
        let mut history = TieHistory::default();
        steps.iter().for_each(|report| history.record(report, facts, task));
        history
    }

    pub fn record(&mut self, report: &Report, facts: &MetricFacts, task: Option<&str>) {
        let is_own = |(name, _): &(&String, &RewardSpread)| owns(facts, task, name);
        let merge = |total: Option<RewardSpread>, spread| total.map_or(spread, |total| total.merged(spread));
        self.iterations += 1;
        for (name, spread) in report.scorers.iter().filter(is_own) {
            self.scorers.insert(name.clone(), merge(self.scorers.get(name).copied(), *spread));
        }

        // Every trained model logs `MODEL.grad_norm`. It is null if no row was left to train on.
        let norms = Vec::from_iter(report.metrics.iter().filter(|(name, _)| name.ends_with(".grad_norm")));
        let has_gradient = norms.is_empty() || norms.iter().any(|(_, norm)| **norm > Some(ZERO_GRADIENT));
        self.iterations_without_gradient = if has_gradient { 0 } else { self.iterations_without_gradient + 1 };

        let rewards = report.rewards.iter().filter(is_own);
        let Some(spread) = rewards.clone().map(|(_, spread)| *spread).reduce(RewardSpread::merged) else { return };
        self.overall = Some(merge(self.overall, spread));
        if self.iterations <= MIN_ITERATIONS {
            self.opening = Some(merge(self.opening, spread));
        }

        let shares = rewards.filter_map(|(call, _)| *report.metrics.get(&format!("{call}.truncated"))?);
        self.recent.push_back(IterationRewards { spread, truncated: shares.fold(0.0, f64::max) });
        let has_enough = |recent: &VecDeque<IterationRewards>| {
            recent.iter().skip(1).fold(0, |sum: usize, kept| sum.saturating_add(kept.spread.responses)) >= MIN_RESPONSES
        };
        while self.recent.len() > WINDOW && has_enough(&self.recent) {
            self.recent.pop_front();
        }
        if self.recent.len() >= MIN_ITERATIONS {
            let mean = self.latest(MIN_ITERATIONS).map(|latest| latest.mean);
            self.best_mean = self.best_mean.into_iter().chain(mean).reduce(f64::max);
        }
    }

    /// The reason why the latest iterations have taught nothing; `None` if they have taught something.
    pub fn stall(&self, teaching: Teaching) -> Option<Concern> {
        if self.iterations_without_gradient >= MIN_ITERATIONS {
            let no_gradient = Concern::NoGradient { iterations: self.iterations_without_gradient };
            return Some(self.tied_stretch(MIN_ITERATIONS).map_or(no_gradient, Concern::Stalled));
        }

        let stall = self.tied_stretch(self.recent.len()).filter(|stall| stall.spread.responses >= MIN_RESPONSES)?;
        let is_conclusive = match (teaching, stall.level) {
            // The demonstrations teach exactly the prompts that always fail.
            (Teaching::WithDemonstrations, TieLevel::Mixed) => false,
            (Teaching::WithDemonstrations, _) => self.iterations >= ITERATIONS_WITH_DEMONSTRATIONS,
            (Teaching::RewardsOnly, _) if self.has_never_varied() => stall.iterations >= MIN_ITERATIONS,
            (Teaching::RewardsOnly, _) => stall.iterations >= WINDOW,
        };
        is_conclusive.then_some(Concern::Stalled(stall))
    }

    /// The scorers that have never varied. In a run that ends early, they are judged at `last_iteration`.
    pub fn constant_scorers(&self, teaching: Teaching, last_iteration: usize) -> Vec<Concern> {
        let is_due = match teaching {
            Teaching::RewardsOnly => self.iterations >= MIN_ITERATIONS.min(last_iteration),
            Teaching::WithDemonstrations => self.iterations >= ITERATIONS_WITH_DEMONSTRATIONS,
        };
        // If the whole reward is constant, the stall has said so.
        if !is_due || (self.has_never_varied() && self.iterations >= MIN_ITERATIONS) {
            return vec![];
        }

        let constant = self.scorers.iter().filter(|(_, spread)| spread.responses >= MIN_RESPONSES && !spread.varies());
        constant.map(|(name, spread)| Concern::ConstantScorer { name: name.clone(), spread: *spread }).collect()
    }

    /// Whether a stall is over, given the history `at_stall`. That takes far more than a few lucky responses.
    pub fn has_recovered(&self, at_stall: &TieHistory) -> bool {
        let has_gradient = self.iterations_without_gradient == 0;
        let since_stall = self.iterations.saturating_sub(at_stall.iterations);
        let (Some(overall), Some(latest)) = (self.overall, self.latest(since_stall.min(WINDOW))) else {
            return has_gradient && since_stall >= MIN_ITERATIONS && self.overall.is_none();
        };

        let rise = latest.mean - at_stall.latest(WINDOW).map_or(latest.mean, |stalled| stalled.mean);
        let has_improved = overall.highest >= SUCCESS && rise > WELL_ABOVE_LOW * (overall.highest - overall.lowest);
        let is_informative = match latest.groups {
            0 => (LOW..=1.0 - LOW).contains(&position(latest.mean, latest)),
            groups => latest.informative_groups() > groups / GROUPS_PER_INFORMATIVE_AFTER_STALL,
        };
        since_stall >= MIN_ITERATIONS && (has_improved || (has_gradient && is_informative))
    }

    pub fn has_rewards(&self) -> bool {
        self.overall.is_some()
    }

    pub fn have_all_scorers_varied(&self) -> bool {
        !self.scorers.is_empty() && self.scorers.values().all(RewardSpread::varies)
    }

    /// Whether most recent groups are tied, so that sampling hardly finds other responses any more.
    pub fn is_mostly_tied(&self) -> bool {
        self.latest(MIN_ITERATIONS).is_some_and(|spread| spread.tied_groups > 3 * spread.informative_groups())
    }

    /// The rewards of the last `iterations`.
    pub fn latest(&self, iterations: usize) -> Option<RewardSpread> {
        self.recent.iter().rev().take(iterations).map(|iteration| iteration.spread).reduce(RewardSpread::merged)
    }

    fn has_never_varied(&self) -> bool {
        self.overall.is_some_and(|overall| !overall.varies())
    }

    /// The last `iterations`, if nearly all their groups were tied.
    fn tied_stretch(&self, iterations: usize) -> Option<Stall> {
        let iterations = iterations.min(self.recent.len());
        let spread = self.latest(iterations).filter(|spread| is_nearly_tied(*spread, iterations))?;
        let shares = self.recent.iter().rev().take(iterations).map(|iteration| iteration.truncated);
        let truncated = shares.sum::<f64>() / iterations as f64;
        Some(Stall { level: self.level(spread.mean)?, iterations, spread, truncated })
    }

    fn level(&self, mean: f64) -> Option<TieLevel> {
        let overall = self.overall?;
        let was_higher = self.best_mean.is_some_and(|best| position(best, overall) > WELL_ABOVE_LOW);
        let began_tied = self
            .opening
            .is_none_or(|opening| is_nearly_tied(opening, MIN_ITERATIONS) && position(opening.mean, overall) >= HIGH);
        // With a reward for the format beside one for the answer, the highest total may still lack the answer.
        let has_unearned_part = self.scorers.values().any(|scorer| !scorer.varies() && scorer.highest <= 0.0);

        Some(match position(mean, overall) {
            _ if overall.lowest == overall.highest => TieLevel::Undecided,
            _ if !overall.varies() => TieLevel::SetByPrompt,
            ..=LOW if was_higher => TieLevel::Collapsed,
            ..=LOW => TieLevel::Lowest,
            HIGH.. if overall.highest < SUCCESS || has_unearned_part => TieLevel::Undecided,
            HIGH.. if began_tied => TieLevel::Highest,
            HIGH.. => TieLevel::Mastered,
            _ => TieLevel::Mixed,
        })
    }
}

/// The position of a reward between the lowest, at 0, and the highest, at 1.
fn position(reward: f64, spread: RewardSpread) -> f64 {
    (reward - spread.lowest) / (spread.highest - spread.lowest)
}

/// Whether hardly any group has differing rewards. A large batch learns from a small share of its groups, so it must
/// also have fewer than one such group per iteration.
fn is_nearly_tied(spread: RewardSpread, iterations: usize) -> bool {
    let (informative, groups) = match spread.groups {
        // Without groups, the responses at the rarer end of the range are the informative ones, as in groups of eight.
        0 => {
            let at_highest = position(spread.mean, spread);
            ((at_highest.min(1.0 - at_highest) * spread.responses as f64).round() as usize, spread.responses / 8)
        }
        groups => (spread.informative_groups(), groups),
    };
    !spread.varies() || (groups / GROUPS_PER_INFORMATIVE >= informative.max(1) && informative < iterations)
}
