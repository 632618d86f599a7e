//! [`Variant`]: runs that differ only in their seed, and the statistics of a metric over them.

use std::fmt;

use rlhf_graph::display::number::{metric, number};
use serde::Serialize;

use crate::inputs::Input;
use crate::iteration::distinct;
use crate::metrics::{self, Phase, Series};
use crate::run::{Run, SEED};

/// Placeholder for a missing value.
pub const ABSENT: &str = "–";

/// Runs with the same settings, one per seed.
#[derive(Clone, Debug, Default)]
pub struct Variant {
    /// Label in tables and legends: `lr=1e-6 beta=0`.
    pub name: String,
    /// The runs; none if no seed has completed.
    pub runs: Vec<Run>,
}

/// [`Summary`](crate::Summary) of a metric over seeds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct SeedSummary {
    /// The metric at the start of the runs.
    pub first: Spread,
    /// The metric at the end of the runs.
    pub last: Spread,
    /// Whether no run has more than one value.
    #[serde(skip)]
    is_single: bool,
}

/// Mean and spread of one value per seed.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Spread {
    /// Mean over the seeds that have a value.
    pub mean: f64,
    /// Sample standard deviation; none for one value.
    pub std: Option<f64>,
    /// The value of each run, if it has one.
    pub values: Vec<Option<f64>>,
}

impl Variant {
    /// Meaning of `±`, as a sentence for pages.
    pub const SPREAD: &str = "Figures are the mean ± the sample standard deviation over seeds.";
    /// Meaning of a band, as a sentence for pages.
    pub const BAND: &str = "A line is the mean over seeds; its band runs from the lowest seed to the highest.";

    /// Groups complete runs of the same length that differ only in their seed. Any other run is a variant of its own.
    pub fn group(runs: &[Run]) -> Vec<Variant> {
        let mut groups: Vec<Vec<Run>> = vec![];
        for run in runs {
            let accepts = |group: &&mut Vec<Run>| group.iter().all(|r| is_other_seed(r, run));
            match groups.iter_mut().find(accepts) {
                Some(group) => group.push(run.clone()),
                None => groups.push(vec![run.clone()]),
            }
        }

        let variant =
            |runs: Vec<Run>| Variant { name: joined(&Vec::from_iter(runs.iter().map(|run| &*run.name))), runs };
        groups.into_iter().map(variant).collect()
    }

    /// Summarises every metric of one phase, the main one first.
    pub fn summaries(&self, phase: Phase) -> Vec<(String, SeedSummary)> {
        let summaries = self.runs.iter().flat_map(|r| metrics::summaries(r, phase));
        let names: Vec<String> = summaries.map(|(name, _)| name).collect();
        let names = distinct(names.iter().map(String::as_str)).into_iter();
        let summary = |name: &str| Some((name.into(), self.summary(phase, name)?));
        names.filter_map(summary).collect()
    }

    pub(crate) fn summary(&self, phase: Phase, name: &str) -> Option<SeedSummary> {
        SeedSummary::of(self.series(phase, name).iter().map(Option::as_ref))
    }

    /// The values of a metric in one phase, by run.
    pub(crate) fn series(&self, phase: Phase, name: &str) -> Vec<Option<Series>> {
        let of_run = |run: &Run| Series::of_run(name, run).of_phase(phase);
        self.runs.iter().map(of_run).collect()
    }
}

/// The runs of all variants.
pub fn all_runs(variants: &[Variant]) -> Vec<&Run> {
    variants.iter().flat_map(|v| &v.runs).collect()
}

/// The headline metrics as cells of text: a header, then a row per variant with its name and its number of seeds.
pub fn results_table(variants: &[Variant]) -> Vec<Vec<String>> {
    let shown = metrics::first_screen(&all_runs(variants));
    let titles = shown.iter().map(|(phase, name)| phase.title(name));
    let header = ["variant".into(), "seeds".into()].into_iter().chain(titles);

    let row = |variant: &Variant| {
        let cell = |(phase, name): &(Phase, String)| {
            let summary = variant.summary(*phase, name);
            summary.map_or(ABSENT.into(), |summary| summary.to_string())
        };
        let lead = [variant.name.clone(), variant.runs.len().to_string()];
        Vec::from_iter(lead.into_iter().chain(shown.iter().map(cell)))
    };

    let mut rows = vec![Vec::from_iter(header)];
    rows.extend(variants.iter().map(row));
    rows
}

impl SeedSummary {
    /// Summarises one series per run; none if no run has one.
    pub(crate) fn of<'a>(seeds: impl Iterator<Item = Option<&'a Series>>) -> Option<SeedSummary> {
        let summaries = Vec::from_iter(seeds.map(|series| series.map(Series::summary)));
        Some(SeedSummary {
            first: Spread::of(summaries.iter().map(|s| s.map(|s| s.first)).collect())?,
            last: Spread::of(summaries.iter().map(|s| s.map(|s| s.last)).collect())?,
            is_single: summaries.iter().flatten().all(|s| s.count == 1),
        })
    }
}

impl Spread {
    pub(crate) fn of(values: Vec<Option<f64>>) -> Option<Spread> {
        let present = || values.iter().flatten();
        let first = *present().next()?;
        let n = present().count() as f64;
        // Differences from one value keep the mean of equal values exact, and their deviation 0.
        let mean = first + present().map(|x| x - first).sum::<f64>() / n;
        let squares: f64 = present().map(|x| (x - mean).powi(2)).sum();
        let std = (n > 1.0).then(|| (squares / (n - 1.0)).sqrt());
        Some(Spread { mean, std, values })
    }
}

/// `0.12 ± 0.02 → 0.71 ± 0.05`
impl fmt::Display for SeedSummary {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        if self.is_single { write!(f, "{}", self.first) } else { write!(f, "{} → {}", self.first, self.last) }
    }
}

/// The deviation has two significant digits, more than a few seeds determine.
impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{}", metric(self.mean))?;
        let rounded = self.std.and_then(|std| format!("{std:.1e}").parse().ok());
        rounded.map_or(Ok(()), |std| write!(f, " ± {}", number(std)))
    }
}

/// Whether two runs are complete, and the same in everything but their seed.
fn is_other_seed(a: &Run, b: &Run) -> bool {
    let is_seed_or_same = |(a, b): (&(String, String), &(String, String))| a.0 == b.0 && (a.0 == SEED || a.1 == b.1);
    let are_complete = a.end.is_none() && b.end.is_none();
    are_complete
        && a.steps.len() == b.steps.len()
        && a.models == b.models
        && a.settings != b.settings
        && a.settings.len() == b.settings.len()
        && a.settings.iter().zip(&b.settings).all(is_seed_or_same)
        && Input::changed(a.inputs.iter().chain(&b.inputs)).is_empty()
}

/// Joins names as a shell's braces do: `runs/grpo-{1,2,3}`.
fn joined(names: &[&str]) -> String {
    let [first, _, ..] = names else {
        return names.concat();
    };

    let separators = first.rmatch_indices(['/', '-', '_', '=']);
    let mut prefixes = separators.map(|(at, _)| &first[..=at]);
    let prefix = prefixes.find(|prefix| names.iter().all(|name| name.starts_with(prefix)));
    let prefix = prefix.unwrap_or_default();
    let suffixes: Vec<&str> = names.iter().map(|name| &name[prefix.len()..]).collect();
    format!("{prefix}{{{}}}", suffixes.join(","))
}

#[cfg(test)]
mod tests {
    use rlhf_plan::job::Report;

    use super::*;

    fn run(name: &str, [lr, seed]: [&str; 2], values: &[f64]) -> Run {
        let report = |(iteration, value): (usize, &f64)| Report {
            iteration,
            metrics: [("reward".to_string(), Some(*value))].into(),
            ..Report::default()
        };
        Run {
            name: name.into(),
            steps: (1..).zip(values).map(report).collect(),
            settings: vec![("lr".into(), lr.into()), (SEED.into(), seed.into())],
            ..Run::default()
        }
    }

    #[test]
    fn variant_grouping_joins_only_complete_runs_that_differ_in_their_seed() {
        let failed = Run { end: Some("It failed.".into()), ..run("failed", ["1", "4"], &[0.0, 0.0]) };
        let variants = Variant::group(&[
            run("runs/a-1", ["1", "0"], &[0.1, 1.0]),
            run("other", ["2", "1"], &[5.0, 6.0]),
            run("runs/a-10", ["1", "1"], &[0.1, 2.0]),
            run("runs/a-11", ["1", "2"], &[0.1, 6.0]),
            run("again", ["1", "0"], &[0.1, 1.0]),
            run("short", ["1", "3"], &[7.0]),
            failed,
        ]);
        let rows = results_table(&variants).into_iter().map(|r| r.join(" | "));
        assert_eq!(
            rows.collect::<Vec<_>>(),
            [
                "variant | seeds | reward",
                "runs/a-{1,10,11} | 3 | 0.1 ± 0 → 3 ± 2.6",
                "other | 1 | 5 → 6",
                "again | 1 | 0.1 → 1",
                "short | 1 | 7",
                "failed | 1 | 0 → 0"
            ]
        );
    }
}
