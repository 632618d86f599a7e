//! Selection of a few responses worth reading, from any number.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

/// Responses per selection.
const SHOWN: usize = 4;

/// A line of `samples.jsonl`.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Sample {
    /// Iteration, from 1.
    pub iteration: usize,
    /// The call that sampled it.
    pub call: String,
    /// The row of the dataset, from 0.
    pub row: usize,
    /// The prompt: text, or messages.
    pub prompt: Value,
    /// The response.
    pub response: String,
    /// The messages after the prompt, for an episode.
    #[serde(default)]
    pub messages: Vec<Value>,
    /// The reward of each turn.
    #[serde(default)]
    pub turn_rewards: Vec<f64>,
    /// The finish reason.
    pub end: Option<String>,
    /// Ended by itself rather than truncated.
    pub finished: bool,
    /// The program's reward, where it has one.
    pub reward: Option<f64>,
    /// The parts of a response that has a thought.
    pub thought: Option<String>,
    pub answer: Option<String>,
    /// Data URIs of its first images, by digest.
    #[serde(default)]
    pub thumbnails: BTreeMap<String, String>,
}

/// The responses of a run's first and last iterations, and those with the highest and lowest rewards. Collected from
/// any number of samples, it keeps a few: a long run has written gigabytes.
#[derive(Clone, Debug, Default)]
pub struct Samples {
    first: Vec<Sample>,
    last: Vec<Sample>,
    best: Vec<Sample>,
    worst: Vec<Sample>,
}

impl Samples {
    /// Responses of the first iteration, one per prompt.
    pub fn first(&self) -> Vec<&Sample> {
        one_per_prompt(&self.first)
    }

    /// Responses of the last iteration, one per prompt; none if it is also the first.
    pub fn last(&self) -> Vec<&Sample> {
        one_per_prompt(&self.last)
    }

    /// Highest rewards first; nothing where all rewards are the same.
    pub fn best(&self) -> &[Sample] {
        if self.rewards_differ() { &self.best } else { &[] }
    }

    /// Lowest rewards first; nothing where all rewards are the same.
    pub fn worst(&self) -> &[Sample] {
        if self.rewards_differ() { &self.worst } else { &[] }
    }

    fn rewards_differ(&self) -> bool {
        let reward = |samples: &[Sample]| samples.first().and_then(|s| s.reward);
        reward(&self.best) != reward(&self.worst)
    }

    /// The `generate` calls of the run; one that samples in the first iteration samples in all.
    pub fn calls(&self) -> Vec<&str> {
        let mut calls: Vec<&str> = self.first.iter().map(|s| s.call.as_str()).collect();
        calls.sort_unstable();
        calls.dedup();
        calls
    }
}

impl FromIterator<Sample> for Samples {
    fn from_iter<I: IntoIterator<Item = Sample>>(samples: I) -> Samples {
        let mut kept = Samples::default();
        for sample in samples {
            insert_ranked(&mut kept.best, &sample, |a, b| b.total_cmp(&a));
            insert_ranked(&mut kept.worst, &sample, |a, b| a.total_cmp(&b));

            let is_same_iteration = |list: &[Sample]| list.first().is_none_or(|s| s.iteration == sample.iteration);
            if is_same_iteration(&kept.first) {
                push_bounded(&mut kept.first, sample);
            } else if is_same_iteration(&kept.last) {
                push_bounded(&mut kept.last, sample);
            } else {
                kept.last = vec![sample];
            }
        }
        kept
    }
}

/// Adds a sample to those of its iteration, up to a number that four calls log.
fn push_bounded(kept: &mut Vec<Sample>, sample: Sample) {
    const MAX_PER_ITERATION: usize = 256;
    if kept.len() < MAX_PER_ITERATION {
        kept.push(sample);
    }
}

/// Inserts a sample into `kept`, the top [`SHOWN`] samples by reward, where `order` sorts the top one first. The list
/// has at most one sample per prompt. Among equal rewards, the newer sample ranks higher.
fn insert_ranked(kept: &mut Vec<Sample>, sample: &Sample, order: fn(f64, f64) -> Ordering) {
    let reward = |s: &Sample| s.reward.filter(|r| r.is_finite());
    let Some(new) = reward(sample) else {
        return;
    };

    let ranks_higher = |other: &Sample| reward(other).is_some_and(|old| order(old, new) == Ordering::Less);
    let position = kept.iter().take_while(|other| ranks_higher(other)).count();
    let has_same_prompt = |other: &Sample| other.row == sample.row && other.call == sample.call;
    if position == SHOWN || kept[..position].iter().any(has_same_prompt) {
        return;
    }

    kept.retain(|other| !has_same_prompt(other));
    kept.insert(position, sample.clone());
    kept.truncate(SHOWN);
}

/// Chooses [`SHOWN`] samples: the first response to each prompt and then, if there are too few prompts, further
/// responses.
fn one_per_prompt(samples: &[Sample]) -> Vec<&Sample> {
    let is_new = |i: usize, s: &Sample| {
        let mut earlier = samples[..i].iter();
        !earlier.any(|e| e.row == s.row && e.call == s.call)
    };
    let (mut chosen, others): (Vec<_>, Vec<_>) = samples.iter().enumerate().partition(|(i, s)| is_new(*i, s));
    chosen.extend(others);
    let chosen = chosen.into_iter().take(SHOWN);
    chosen.map(|(_, sample)| sample).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(iteration: usize, row: usize, reward: Option<f64>) -> Sample {
        Sample {
            iteration,
            call: "roll".into(),
            row,
            prompt: Value::Null,
            response: String::new(),
            thought: None,
            answer: None,
            finished: true,
            reward,
            messages: vec![],
            turn_rewards: vec![],
            end: None,
            thumbnails: Default::default(),
        }
    }

    #[test]
    fn samples_keep_a_bounded_selection() {
        let samples = (1..=1000).flat_map(|i| (0..8).map(move |k| sample(i, i + k / 2, Some((i % 10) as f64))));
        let kept: Samples = samples.collect();
        let places = |samples: &[&Sample]| {
            let places = samples.iter().map(|s| (s.iteration, s.row));
            places.collect::<Vec<_>>()
        };

        assert_eq!(places(&kept.first()), [(1, 1), (1, 2), (1, 3), (1, 4)]);
        assert_eq!(places(&kept.last())[0], (1000, 1000));
        assert_eq!((kept.first.len(), kept.last.len(), kept.best.len()), (8, 8, 4));
        assert!(kept.best().iter().all(|s| s.reward == Some(9.0) && s.iteration == 999));
        assert_eq!(kept.worst()[0].reward, Some(0.0));
    }

    #[test]
    fn best_and_worst_samples_are_empty_unless_rewards_differ() {
        let kept: Samples = [sample(1, 0, None), sample(1, 1, Some(f64::NAN))].into_iter().collect();
        assert!(kept.best().is_empty() && kept.worst().is_empty() && kept.last().is_empty());
        assert_eq!(kept.first().len(), 2);
        let equal: Samples = [sample(1, 0, Some(1.0)), sample(2, 1, Some(1.0))].into_iter().collect();
        assert_eq!((equal.best().len(), equal.worst().len()), (0, 0));
    }
}
