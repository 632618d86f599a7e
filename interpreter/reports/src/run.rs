//! A finished run, as its directory tells it.

use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::job::{MetricsLine, Report};

use crate::samples::{Sample, Samples};
use crate::scores::Score;

/// What a run left, and what was expected of it.
#[derive(Clone, Debug, Default)]
pub struct Run {
    /// What the page is called: `runs/grpo-1`.
    pub name: String,
    /// The numbers of every iteration.
    pub steps: Vec<Report>,
    /// The numbers of every evaluation.
    pub evals: Vec<Report>,
    /// What was measured of its models afterwards.
    pub scores: Vec<Score>,
    /// The responses worth reading.
    pub samples: Samples,
    /// The iteration after which it went on last, perhaps under another plan; 0 for a run that never ended early.
    pub since: usize,
    /// What its plan was expected to do, where it had one.
    pub forecast: Option<Forecast>,
    /// The program's graph as SVG, or nothing. It stands in the page as it is.
    pub graph: String,
    /// How it ended, as a sentence, if it did not do all it was to do.
    pub end: Option<String>,
    /// What it was started with, by name: the program, its params, the seed.
    pub settings: Vec<(String, String)>,
}

impl Run {
    /// A run from the lines of its `metrics.jsonl` and `samples.jsonl`, without forecast and graph. Lines that cannot
    /// be read are left out: a run that was killed leaves half of one. A run that went on after an earlier end has
    /// written some iterations twice; the later ones count.
    pub fn read<M: AsRef<str>, S: AsRef<str>>(
        name: &str,
        metrics: impl IntoIterator<Item = M>,
        samples: impl IntoIterator<Item = S>,
    ) -> Run {
        let (steps, evals) = MetricsLine::steps_and_evals(metrics);
        let samples = samples.into_iter();
        Run {
            name: name.into(),
            steps: in_order(steps),
            evals: in_order(evals),
            samples: samples
                .filter_map(|line| serde_json::from_str::<Sample>(line.as_ref()).ok())
                .collect(),
            ..Run::default()
        }
    }

    /// The first and the last iteration that has numbers.
    pub(crate) fn iterations(&self) -> Option<(f64, f64)> {
        let all = || self.steps.iter().chain(&self.evals).map(|r| r.iteration);
        Some((all().min()? as f64, all().max()? as f64))
    }
}

fn in_order(mut reports: Vec<Report>) -> Vec<Report> {
    // Sorting keeps the order of equals, so that, turned round, the latest of them comes first and stays.
    reports.sort_by_key(|r| std::cmp::Reverse(r.iteration));
    reports.reverse();
    reports.dedup_by_key(|r| r.iteration);
    reports
}
