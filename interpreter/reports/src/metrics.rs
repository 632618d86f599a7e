//! The metrics of a run as series, the headline ones first.

use std::collections::BTreeSet;

use rlhf_plan::job::{Report, is_shown};

use crate::run::Run;

/// A metric over the iterations.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// The name it is logged under.
    pub name: String,
    /// Iteration and value of training steps; missing and non-finite values are left out.
    pub steps: Vec<(f64, f64)>,
    /// Iteration and value of evaluations.
    pub evals: Vec<(f64, f64)>,
}

impl Series {
    /// Collects the values logged under `name`.
    pub fn logged(name: &str, steps: &[Report], evals: &[Report]) -> Series {
        let value = |r: &Report| r.metrics.get(name).copied().flatten();
        Series {
            name: name.into(),
            steps: points(steps, value),
            evals: points(evals, value),
        }
    }
}

/// The series of a run: the leading ones, and all others in the order of the program.
pub fn series(run: &Run) -> (Vec<Series>, Vec<Series>) {
    let mut seen = BTreeSet::new();
    let reports = run.reports();
    let names = reports.clone().flat_map(|r| r.metrics.keys());
    let names = names.filter(|name| seen.insert(name.as_str()) && is_shown(name, reports.clone()));
    let logged = names.map(|name| Series::logged(name, &run.steps, &run.evals));
    let derived = [
        (
            "sampled tokens",
            points(&run.steps, |r| {
                Some(r.sampled_tokens as f64).filter(|n| *n > 0.0)
            }),
        ),
        ("seconds", points(&run.steps, |r| Some(r.total_seconds))),
    ];
    let derived = derived.map(|(name, steps)| Series {
        name: name.into(),
        steps,
        evals: vec![],
    });
    let all: Vec<Series> = logged
        .chain(derived)
        .filter(|s| !s.steps.is_empty() || !s.evals.is_empty())
        .collect();
    let leading: Vec<usize> = TOPICS
        .iter()
        .filter_map(|topic| leader(&all, topic))
        .collect();
    let others = (0..all.len()).filter(|i| !leading.contains(i));
    let take = |i: usize| all[i].clone();
    (
        leading.iter().map(|i| take(*i)).collect(),
        others.map(take).collect(),
    )
}

/// Keywords of a topic in metric names, the most reliable first.
type Topic = &'static [&'static str];

/// Headline topics: reward, KL to the reference, response length, loss.
const TOPICS: [Topic; 4] = [
    &["reward", "rewards", "score", "accuracy", "correct"],
    &["kl"],
    &["length", "len", "tokens"],
    &["loss"],
];

/// The series that stands for a topic. Of several the first in the program, the policy's before others'.
fn leader(all: &[Series], topic: Topic) -> Option<usize> {
    topic.iter().find_map(|word| {
        // `score/failed` is no score.
        let about = |s: &&Series| {
            is_shown(&s.name, []) && words(&s.name).any(|w| w.eq_ignore_ascii_case(word))
        };
        let mut matching = all.iter().filter(about);
        let first = matching.clone().next();
        let chosen = matching.find(|s| s.name.starts_with("policy.")).or(first)?;
        all.iter().position(|s| s.name == chosen.name)
    })
}

fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split(|c: char| !c.is_alphanumeric())
}

fn points(reports: &[Report], value: impl Fn(&Report) -> Option<f64>) -> Vec<(f64, f64)> {
    let points = reports.iter().filter_map(|r| {
        let y = value(r).filter(|y| y.is_finite())?;
        Some((r.iteration as f64, y))
    });
    points.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(logged: &[&str]) -> (Vec<String>, Vec<String>) {
        let report = Report {
            iteration: 1,
            metrics: logged.iter().map(|n| (n.to_string(), Some(1.0))).collect(),
            ..Report::default()
        };
        let run = Run {
            steps: vec![report],
            ..Run::default()
        };
        let (leading, others) = series(&run);
        let names = |all: Vec<Series>| all.into_iter().map(|s| s.name).collect();
        (names(leading), names(others))
    }

    #[test]
    fn reward_kl_length_and_loss_lead() {
        let (leading, others) = names(&[
            "beta",
            "critic.loss",
            "response_len",
            "mean_kl",
            "policy.loss",
            "score",
            "reward",
        ]);
        assert_eq!(
            leading,
            ["reward", "mean_kl", "response_len", "policy.loss"]
        );
        assert_eq!(others, ["beta", "critic.loss", "score", "seconds"]);
    }

    #[test]
    fn a_word_within_a_word_is_no_topic() {
        let (leading, _) = names(&["lens_flare", "closset", "tickle"]);
        assert!(leading.is_empty(), "{leading:?}");
    }
}
