//! A finished run, as read from its directory.

use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::job::{MetricsLine, Report};

use crate::samples::{Sample, Samples};
use crate::scores::Score;

/// The results of a run, and its forecast.
#[derive(Clone, Debug, Default)]
pub struct Run {
    /// The page's title: `runs/grpo-1`.
    pub name: String,
    /// The report of every iteration.
    pub steps: Vec<Report>,
    /// The report of every evaluation.
    pub evals: Vec<Report>,
    /// Benchmark scores of its models.
    pub scores: Vec<Score>,
    /// The responses worth reading.
    pub samples: Samples,
    /// The iteration after which it last resumed, perhaps under another plan; 0 if it never did.
    pub since: usize,
    /// The forecast of its plan, if there is one.
    pub forecast: Option<Forecast>,
    /// The program's graph as SVG, or empty. It is embedded unescaped.
    pub graph: String,
    /// A sentence on how it ended, if it did not complete.
    pub end: Option<String>,
    /// Start settings by name: the program, its params, the seed.
    pub settings: Vec<(String, String)>,
}

impl Run {
    /// Parses the lines of `metrics.jsonl` and `samples.jsonl`, without forecast and graph. Unreadable lines are skipped: a
    /// killed run leaves half of one. A resumed run may have logged an iteration twice; the later line counts.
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

    /// The reports of all iterations, then those of all evaluations.
    pub(crate) fn reports(&self) -> impl Iterator<Item = &Report> + Clone {
        self.steps.iter().chain(&self.evals)
    }

    /// The time of all iterations and evaluations.
    pub(crate) fn seconds(&self) -> f64 {
        self.reports().map(|r| r.total_seconds).sum()
    }
}

/// The first and the last iteration that has numbers in any of the runs.
pub fn iterations<'a>(runs: impl IntoIterator<Item = &'a Run> + Copy) -> Option<(f64, f64)> {
    let all = || runs.into_iter().flat_map(Run::reports).map(|r| r.iteration);
    Some((all().min()? as f64, all().max()? as f64))
}

fn in_order(mut reports: Vec<Report>) -> Vec<Report> {
    // The sort is stable, so after reversing the latest of equal iterations comes first and stays.
    reports.sort_by_key(|r| std::cmp::Reverse(r.iteration));
    reports.reverse();
    reports.dedup_by_key(|r| r.iteration);
    reports
}
