//! The roll call before a save. At the end of a run the ranks compare where they are, and decide what is consistent to save.
//!
//! In a *roll call* every rank sends an answer to rank 0, which sends one decision back to all. *Late* weights are the
//! older version of a model with which a call with `stale` samples.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::writers::Writers;
use crate::fault::Result;

/// A rank's answer in the roll call before a save.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum RollCallAnswer {
    /// The rank saves in mid-run, and training continues.
    MidRun,
    /// The state of a rank that has left its loop.
    Ended(RankStatus),
}

/// The result of a roll call.
#[derive(Debug, Serialize, Deserialize)]
pub enum Decision {
    /// All ranks save in mid-run.
    Save,
    /// Only some ranks have ended. The others skip their mid-run save, and the ended ones repeat the roll call.
    Again,
    End(Verdict),
}

/// The state of a rank that has left its loop.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RankStatus {
    /// The last iteration that it has finished.
    pub done: usize,
    /// The earliest iteration at whose end it could resume: it has changed no model since, and knows that position in the data.
    pub earliest: usize,
    /// The number of changes that this start has made to each model that it holds; none for a model that is partly changed.
    pub changes: BTreeMap<u32, Option<usize>>,
    /// The rollouts of late weights that it knows to be complete, as iteration and node.
    pub rollouts: Vec<(usize, u32)>,
    /// The code and the message of its own failure.
    pub failure: Option<(String, String)>,
    /// Whether it was asked to stop.
    pub is_asked: bool,
    pub is_early: bool,
}

/// The end of the run, as all ranks agree on it.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// The last iteration that all have finished.
    pub iteration: usize,
    /// Whether nothing of the program is left to do.
    pub is_complete: bool,
    /// Whether the run ends because a rank was asked to stop.
    pub is_stopped: bool,
    /// Whether it ends before its last iteration or evaluation.
    pub is_early: bool,
    /// Whether no model has changed since that iteration.
    pub is_resumable: bool,
    /// The first rank that failed, and its failure.
    pub failure: Option<(usize, (String, String))>,
    /// The models that are saved, and whether the resume state is.
    pub models: Vec<u32>,
    pub(super) saves_state: bool,
    /// Whether the models may be the best so far. A resumed run does not evaluate them again, so they are saved before the state.
    pub(super) is_scored: bool,
    /// The calls with late weights that have sampled all of the next iteration, by node.
    pub rollouts: BTreeSet<u32>,
}

/// One roll call. `end` is called on rank 0 when all ranks have ended.
pub fn roll_call(
    writers: &Writers,
    local_answer: RollCallAnswer,
    end: impl FnOnce(&[RankStatus]) -> Option<Verdict>,
) -> Result<Decision> {
    writers.roll_call(local_answer, |answers: Vec<RollCallAnswer>| {
        let ranks = answers.len();
        let ended = answers.into_iter().filter_map(|answer| match answer {
            RollCallAnswer::MidRun => None,
            RollCallAnswer::Ended(status) => Some(status),
        });
        match ended.collect::<Vec<_>>() {
            ended if ended.is_empty() => Decision::Save,
            ended if ended.len() < ranks => Decision::Again,
            ended => end(&ended).map_or(Decision::Again, Decision::End),
        }
    })
}

impl Verdict {
    /// Decides what is consistent to save, given the states of all ranks.
    pub(super) fn of(ranks: &[RankStatus]) -> Verdict {
        let iteration = ranks.iter().map(|rank| rank.done).min().unwrap_or(0);
        let failure = ranks.iter().enumerate().find_map(|(number, rank)| Some((number, rank.failure.clone()?)));
        let is_early = ranks.iter().any(|rank| rank.is_early);

        let mut changes: BTreeMap<u32, Option<usize>> = BTreeMap::new();
        let mut rollouts = BTreeSet::new();
        for rank in ranks {
            for (model, count) in &rank.changes {
                // A model is consistent only if all its shards have had the same number of changes.
                let agreed = changes.entry(*model).or_insert(*count);
                if agreed != count {
                    *agreed = None;
                }
            }
            let next = rank.rollouts.iter().filter(|(sampled_for, _)| *sampled_for == iteration + 1);
            rollouts.extend(next.map(|(_, node)| *node));
        }

        let is_resumable = ranks.iter().all(|rank| rank.earliest <= iteration) && changes.values().all(Option::is_some);
        let is_updated = changes.values().any(|count| *count != Some(0));
        // Every consistent model is saved, unless the run ends early and has not changed any model.
        let is_saved = |(_, count): &(&u32, &Option<usize>)| count.is_some() && (is_updated || !is_early);
        Verdict {
            iteration,
            is_stopped: failure.is_none() && ranks.iter().any(|rank| rank.is_asked),
            is_early,
            is_resumable,
            failure,
            models: changes.iter().filter(is_saved).map(|(model, _)| *model).collect(),
            saves_state: is_resumable && iteration > 0,
            rollouts,
            ..Verdict::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A rank that has left its loop after an iteration, with so many updates of model 0.
    fn trainer(done: usize, updates: Option<usize>) -> RankStatus {
        RankStatus { done, earliest: done, changes: [(0, updates)].into(), is_early: true, ..RankStatus::default() }
    }

    #[test]
    fn verdict_keeps_the_next_rollout_of_a_sampler_that_is_ahead() {
        let sampler = RankStatus {
            done: 4,
            earliest: 3,
            rollouts: vec![(4, 7), (5, 7)],
            is_early: true,
            ..RankStatus::default()
        };
        let verdict = Verdict::of(&[trainer(3, Some(3)), sampler]);
        assert_eq!((verdict.iteration, verdict.saves_state, verdict.models), (3, true, vec![0]));
        assert_eq!(verdict.rollouts, [7].into());
    }

    #[test]
    fn verdict_saves_only_the_model_after_a_partial_iteration() {
        let updated = RankStatus { earliest: 4, ..trainer(3, Some(4)) };
        let verdict = Verdict::of(&[updated.clone(), updated]);
        assert_eq!((verdict.saves_state, verdict.models), (false, vec![0]));
    }

    #[test]
    fn verdict_never_saves_shards_with_different_update_counts() {
        for other in [Some(4), None] {
            let verdict = Verdict::of(&[trainer(3, Some(3)), trainer(3, other)]);
            assert_eq!((verdict.saves_state, verdict.models), (false, vec![]));
        }
    }
}
