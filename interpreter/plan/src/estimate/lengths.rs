//! The token counts that a forecast assumes: those that a run recorded, or a representative sample around a mean.

use rlhf_graph::RolloutId;
use serde::{Deserialize, Serialize};

use crate::estimate::work::{Batch, Workload};
use crate::micro_batch::Lengths;
use crate::prefixes::SharedPrefix;

/// Standard deviations of the logarithm of a response's length, between prompts and within a group. With them 5 % of the
/// responses are more than 2.6 times as long as the mean.
const BETWEEN_PROMPTS: f64 = 0.6;
const WITHIN_GROUP: f64 = 0.45;

/// Maximum responses in a table. A larger batch is represented by its first prompts.
const MAX_RESPONSES: usize = 1 << 17;

/// The token counts of one iteration of a run: the content of [`LENGTHS`](crate::job::LENGTHS).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunLengths {
    /// The rollouts of the step.
    pub rollouts: Vec<RolloutLengths>,
}

/// The token counts of a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutLengths {
    /// The rollout's name in the program.
    pub name: String,
    /// Tokens of each prompt.
    pub prompts: Vec<u32>,
    /// Tokens of each response, group after group.
    pub responses: Vec<u32>,
    /// The prefixes that each prompt shares with others; empty if none does.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub prefixes: Vec<Vec<SharedPrefix>>,
}

impl RolloutLengths {
    /// The token counts of some rows.
    pub fn of(name: &str, rows: &impl Lengths) -> RolloutLengths {
        let responses = 0..rows.prompts() * rows.group();
        RolloutLengths {
            name: name.into(),
            prompts: (0..rows.prompts()).map(|p| rows.prompt(p) as u32).collect(),
            responses: responses.map(|r| rows.response(r) as u32).collect(),
            prefixes: vec![],
        }
    }

    /// Validates stored lengths: there are prompts, and each has equally many responses.
    pub fn is_sound(&self) -> bool {
        let prompts = self.prompts.len();
        let responses = self.responses.len();
        responses > 0 && responses.is_multiple_of(prompts)
    }

    /// The lengths that stand for a rollout of the program: its recorded ones, repeated to the size of its batch and truncated
    /// at its limit, or else a sample with the workload's means.
    pub(crate) fn assumed(workload: &Workload, rollout: RolloutId) -> RolloutLengths {
        let name = &workload.graph.rollout(rollout).name;
        let mean = workload.batch(rollout);
        let limit = workload.at_limit().batch(rollout);
        let group = (mean.group as usize).clamp(1, MAX_RESPONSES);
        let prompts = (mean.prompts as usize).clamp(1, MAX_RESPONSES / group);

        let recorded = workload.recorded.iter().find(|r| r.name == *name && r.is_sound());
        let prefixes = match (recorded, workload.lengths.prefix) {
            (Some(run), _) => run.prefixes.iter().cycle().take(prompts).cloned().collect(),
            (None, 0) => vec![],
            (None, tokens) => vec![vec![SharedPrefix { first: 0, tokens: tokens as u32 }]; prompts],
        };

        let (prompts, responses) = match recorded {
            Some(run) => {
                let row = |prompt: usize| prompt % run.prompts.len();
                // The limit does not bound an environment's replies.
                let longest = workload.graph.environment(rollout).map_or(limit.response as u32, |_| u32::MAX);
                let response = |r: usize| {
                    let recorded = run.responses[row(r / group) * run.group() + r % group % run.group()];
                    recorded.min(longest)
                };
                ((0..prompts).map(|p| run.prompts[row(p)]).collect(), (0..prompts * group).map(response).collect())
            }
            None => {
                (vec![mean.prompt.ceil() as u32; prompts], log_normal(prompts, group, mean.response, limit.response))
            }
        };
        RolloutLengths { name: name.clone(), prompts, responses, prefixes }
    }

    /// Merges rollouts over the same prompts, such as DPO's chosen and rejected responses, into one. Each group then
    /// has the responses of all parts. The prompt lengths are those of the first part.
    pub(crate) fn side_by_side(parts: Vec<RolloutLengths>) -> RolloutLengths {
        let first = parts.first().cloned().unwrap_or_default();
        let row = |prompt: usize| {
            parts.iter().flat_map(move |part| {
                let first = prompt % part.prompts.len() * part.group();
                &part.responses[first..first + part.group()]
            })
        };
        RolloutLengths { responses: (0..first.prompts.len()).flat_map(row).copied().collect(), ..first }
    }

    /// Consecutive runs of at most `prompts` rows.
    pub(crate) fn chunks(&self, prompts: usize) -> impl Iterator<Item = RolloutLengths> {
        let size = prompts.clamp(1, self.prompts.len().max(1));
        let responses = self.responses.chunks(size * self.group());
        let chunks = self.prompts.chunks(size).zip(responses);
        let mut prefixes = self.prefixes.chunks(size);
        chunks.map(move |(prompts, responses)| RolloutLengths {
            prefixes: prefixes.next().unwrap_or_default().to_vec(),
            name: String::new(),
            prompts: prompts.to_vec(),
            responses: responses.to_vec(),
        })
    }

    /// The sizes and mean lengths.
    pub fn mean(&self) -> Batch {
        let mean = |counts: &[u32]| counts.iter().copied().map(f64::from).sum::<f64>() / counts.len().max(1) as f64;
        Batch {
            prompts: self.prompts.len() as f64,
            group: self.group() as f64,
            prompt: mean(&self.prompts),
            response: mean(&self.responses),
        }
    }
}

impl Lengths for RolloutLengths {
    #[inline]
    fn prompts(&self) -> usize {
        self.prompts.len()
    }

    #[inline]
    fn group(&self) -> usize {
        (self.responses.len() / self.prompts.len().max(1)).max(1)
    }

    #[inline]
    fn prompt(&self, prompt: usize) -> usize {
        self.prompts[prompt] as usize
    }

    #[inline]
    fn response(&self, response: usize) -> usize {
        self.responses[response] as usize
    }

    #[inline]
    fn prefixes(&self, prompt: usize) -> &[SharedPrefix] {
        self.prefixes.get(prompt).map_or(&[], Vec::as_slice)
    }
}

/// Log-normal response lengths, truncated at `limit`, whose mean after truncation is `mean`. The quantiles come from
/// low-discrepancy sequences, so any run of consecutive prompts is representative too.
fn log_normal(prompts: usize, group: usize, mean: f64, limit: f64) -> Vec<u32> {
    let count = prompts * group;
    if mean >= limit {
        return vec![limit.ceil() as u32; count];
    }

    // Tukey's lambda distribution approximates the standard normal one.
    let normal = |index: usize, step: f64| {
        let p = (0.5 + index as f64 * step).fract();
        4.91 * (p.powf(0.14) - (1.0 - p).powf(0.14))
    };
    let golden = (5f64.sqrt() - 1.0) / 2.0;
    let silver = std::f64::consts::SQRT_2 - 1.0;
    let factor = |r: usize| (BETWEEN_PROMPTS * normal(r / group, golden) + WITHIN_GROUP * normal(r, silver)).exp();
    let factors: Vec<f64> = (0..count).map(factor).collect();
    let lengths = |median: f64| factors.iter().map(move |f| (median * f).min(limit));

    // Find by bisection the median that gives the wanted mean. At the upper bound every response is truncated.
    let mut low = 0.0;
    let mut high = limit * 200.0;
    for _ in 0..40 {
        let median = (low + high) / 2.0;
        if lengths(median).sum::<f64>() < mean * count as f64 {
            low = median;
        } else {
            high = median;
        }
    }
    lengths(high).map(|n| n.round().max(1.0) as u32).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_normal_has_the_given_mean_and_a_tail_up_to_the_limit() {
        for (mean, truncated) in [(1000.0, 0..8), (4000.0, 60..200), (8000.0, 850..1024)] {
            let lengths = log_normal(64, 16, mean, 8192.0);
            let sample_mean = lengths.iter().sum::<u32>() as f64 / 1024.0;
            assert!((sample_mean - mean).abs() < 1.0, "{sample_mean}");
            let at_limit = lengths.iter().filter(|n| **n == 8192).count();
            assert!(truncated.contains(&at_limit), "{mean}: {at_limit}");
            assert!(lengths.iter().any(|n| f64::from(*n) > (5.0 * mean).min(8191.0)));
        }
        assert_eq!(log_normal(2, 2, 7.0, 7.0), [7; 4]);
    }
}
