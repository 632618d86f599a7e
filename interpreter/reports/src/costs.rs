//! Evaluations against the cost of the training before them, in sampled tokens and in time. Iterations cannot compare programs,
//! since the work of an iteration differs between them.
//!
//! A variant is a set of runs that differ only in their seed. A measure is an evaluation metric by which variants are
//! compared, such as `accuracy`.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::display::number::duration;
use rlhf_plan::job::Report;
use serde::Serialize;

use crate::curve::{self, Seeds};
use crate::iteration::distinct;
use crate::metrics::{self, Phase, Series};
use crate::run::Run;
use crate::variant::{ABSENT, Spread, Variant, all_runs};
use crate::{comparison, document};

/// Maximum number of evaluation metrics that are plotted.
const MEASURES: usize = 3;

/// An iteration beyond the last of any run, for the cost of a whole run.
const END_OF_RUN: usize = usize::MAX;

/// Meaning of the x axes, as a sentence.
pub const AXES: &str =
    "A dot is an evaluation, at the mean cost of the training before it. Loading and evaluations are not counted.";

/// The cost of a variant's training iterations, by seed.
#[derive(Clone, Debug, Serialize)]
pub struct Cost {
    /// Tokens that were sampled.
    pub sampled_tokens: Spread,
    /// Wall time.
    pub seconds: Spread,
}

/// An evaluation of a variant, over its seeds.
#[derive(Clone, Debug, Serialize)]
pub struct CostPoint {
    /// The iteration after which it ran.
    pub iteration: usize,
    /// The cost of the iterations before it.
    #[serde(flatten)]
    pub cost: Cost,
    /// The evaluation's metrics, by name.
    pub evals: BTreeMap<String, Spread>,
}

/// The costs of the variants, and their main evaluation metric at equal cost.
#[derive(Clone, Debug)]
pub struct CostTable {
    /// Cells of text: a header, then a row per variant.
    pub rows: Vec<Vec<String>>,
    /// Sentences on how to read it, and on what it leaves out.
    pub notes: Vec<String>,
}

/// One evaluation metric against one resource.
pub struct Figure {
    pub measure: String,
    /// `against sampled tokens`
    pub axis: String,
    pub curves: Vec<Seeds>,
    /// Range of the x axis.
    pub range: (f64, f64),
}

impl Variant {
    /// The cost of all iterations; none without runs.
    pub fn cost(&self) -> Option<Cost> {
        self.cost_until(END_OF_RUN)
    }

    /// The evaluations in their order, each with its cost.
    pub fn cost_curve(&self) -> Vec<CostPoint> {
        let reports = || self.runs.iter().flat_map(|run| &run.evals);
        let names = BTreeSet::from_iter(reports().flat_map(|report| report.metrics.keys()));
        let point = |iteration: usize| {
            let spread = |name: &&String| {
                let value =
                    |run: &Run| *run.evals.iter().find(|eval| eval.iteration == iteration)?.metrics.get(*name)?;
                Some((name.to_string(), Spread::of(self.runs.iter().map(value).collect())?))
            };
            Some(CostPoint {
                iteration,
                cost: self.cost_until(iteration)?,
                evals: names.iter().filter_map(spread).collect(),
            })
        };
        BTreeSet::from_iter(reports().map(|report| report.iteration)).into_iter().filter_map(point).collect()
    }

    fn cost_until(&self, iteration: usize) -> Option<Cost> {
        Some(Cost {
            sampled_tokens: Resource::Tokens.over_seeds(self, iteration)?,
            seconds: Resource::Time.over_seeds(self, iteration)?,
        })
    }
}

/// Tabulates each variant's cost, and the main measure at the greatest cost that all runs have reached.
pub fn table(variants: &[Variant]) -> CostTable {
    let names = std::iter::once("variant").chain(variants.iter().map(|variant| &*variant.name));
    let mut rows = Vec::from_iter(names.map(|name| vec![name.to_string()]));
    let mut add_column = |title: String, cell: &dyn Fn(&Variant) -> Option<String>| {
        let cells = variants.iter().map(|variant| cell(variant).unwrap_or(ABSENT.into()));
        rows.iter_mut().zip(std::iter::once(title).chain(cells)).for_each(|(row, cell)| row.push(cell));
    };
    add_column("sampled tokens".into(), &|variant| Some(format!("{:.0}", variant.cost()?.sampled_tokens.mean)));
    add_column("training time".into(), &|variant| Some(duration(variant.cost()?.seconds.mean)));

    let Some(measure) = measures(variants).into_iter().next() else {
        return CostTable { rows, notes: vec!["No complete run has an evaluation to compare at equal cost.".into()] };
    };
    for resource in Resource::ALL {
        // The budget is the least that any run had spent at its last evaluation. Runs that spend none of the resource,
        // as offline training samples no tokens, do not count.
        let ends = all_runs(variants).into_iter().filter_map(|run| Some(resource.points(run, &measure).last()?.0));
        let Some(budget) = ends.filter(|end| *end > 0.0).reduce(f64::min) else { continue };
        add_column(format!("{measure} at {}", resource.format(budget)), &|variant| {
            let values = variant.runs.iter().map(|run| interpolate(&resource.points(run, &measure), budget));
            Some(Spread::of(values.collect())?.to_string())
        });
    }

    let rule = "Values at equal cost are interpolated between evaluations, at the cost of the cheapest run.";
    CostTable { rows, notes: std::iter::once(rule.into()).chain(omissions(variants)).collect() }
}

/// Sentences on the variants that a figure of the main measure lacks.
pub fn omissions(variants: &[Variant]) -> Vec<String> {
    let Some(measure) = measures(variants).into_iter().next() else { return vec![] };
    let omission = |variant: &Variant| {
        let tokens = variant.cost()?.sampled_tokens.mean;
        match variant.summary(Phase::Evaluation, &measure) {
            None => Some(format!("`{}` does not evaluate `{measure}`.", variant.name)),
            Some(_) => (tokens == 0.0).then(|| format!("`{}` samples no tokens in training.", variant.name)),
        }
    };
    variants.iter().filter_map(omission).collect()
}

/// The figures of each measure: against sampled tokens, if any variant samples, and against time.
pub fn figures(variants: &[Variant]) -> Vec<Figure> {
    let of_measure = |measure: &String| Resource::ALL.map(|resource| figure(variants, measure, resource));
    measures(variants).iter().flat_map(of_measure).flatten().collect()
}

/// The section of a page: the table above the figures.
pub fn section(variants: &[Variant]) -> String {
    let CostTable { rows, notes } = table(variants);
    let plots = figures(variants).into_iter().map(|Figure { measure, axis, curves, range }| {
        curve::captioned(
            &measure,
            &axis,
            &curve::overlaid(&format!("{measure} {axis}"), &curves, range, curve::LARGE_FIGURE_MARGIN),
        )
    });
    let content = format!(
        "{}<p>{}</p>\n<div class=\"leading\">\n{}</div>\n",
        comparison::variant_table(variants, rows),
        document::prose(&notes.join(" ")),
        String::from_iter(plots)
    );
    document::section("Evaluations against cost", AXES, &content)
}

/// A resource that training consumes.
#[derive(Clone, Copy)]
enum Resource {
    Tokens,
    Time,
}

impl Resource {
    const ALL: [Resource; 2] = [Resource::Tokens, Resource::Time];

    /// The amount that a run has spent by the end of an iteration.
    fn spent(self, run: &Run, iteration: usize) -> f64 {
        let amount = |step: &Report| match self {
            Resource::Tokens => step.sampled_tokens as f64,
            Resource::Time => step.total_seconds,
        };
        // An empty `sum` would be -0.
        run.steps.iter().take_while(|step| step.iteration <= iteration).fold(0.0, |sum, step| sum + amount(step))
    }

    fn over_seeds(self, variant: &Variant, iteration: usize) -> Option<Spread> {
        Spread::of(variant.runs.iter().map(|run| Some(self.spent(run, iteration))).collect())
    }

    /// The amount spent and the value, at each evaluation of a measure.
    fn points(self, run: &Run, measure: &str) -> Vec<(f64, f64)> {
        let evals = Series::logged(measure, &[], run.comparable(Phase::Evaluation)).evals.into_iter();
        evals.map(|(iteration, value)| (self.spent(run, iteration as usize), value)).collect()
    }

    fn format(self, amount: f64) -> String {
        match self {
            Resource::Tokens => format!("{amount:.0} tokens"),
            Resource::Time => duration(amount),
        }
    }

    /// The name and the size of a unit in which an axis up to `largest` has several whole ticks.
    fn unit(self, largest: f64) -> (&'static str, f64) {
        match (self, largest) {
            (Resource::Tokens, _) => ("sampled tokens", 1.0),
            (Resource::Time, ..3.0) => ("milliseconds of training", 1e-3),
            (Resource::Time, ..300.0) => ("seconds of training", 1.0),
            (Resource::Time, ..18_000.0) => ("minutes of training", 60.0),
            (Resource::Time, _) => ("hours of training", 3600.0),
        }
    }
}

/// The evaluation metrics that the most variants have in common, the main one first.
fn measures(variants: &[Variant]) -> Vec<String> {
    let names = Vec::from_iter(all_runs(variants).into_iter().flat_map(metrics::evaluation_names));
    let names = distinct(names.iter().map(String::as_str));
    let coverage = |name: &str| variants.iter().filter_map(|variant| variant.summary(Phase::Evaluation, name)).count();
    let widest = names.iter().map(|name| coverage(name)).max();
    names.into_iter().filter(|name| Some(coverage(name)) == widest).take(MEASURES).map(String::from).collect()
}

fn figure(variants: &[Variant], measure: &str, resource: Resource) -> Option<Figure> {
    let mean = |variant, iteration| resource.over_seeds(variant, iteration).map_or(0.0, |spent| spent.mean);
    let mut shown = Vec::from_iter(variants.iter().zip(comparison::seeds(variants, Phase::Evaluation, measure)));
    shown.retain(|(variant, _)| {
        mean(*variant, END_OF_RUN) > 0.0 && variant.summary(Phase::Evaluation, measure).is_some()
    });

    let largest = shown.iter().map(|(variant, _)| mean(*variant, END_OF_RUN)).reduce(f64::max)?;
    let (unit, size) = resource.unit(largest);
    let curves = shown.into_iter().map(|(variant, seeds)| seeds.against(|iteration| mean(variant, iteration) / size));
    Some(Figure {
        measure: measure.into(),
        axis: format!("against {unit}"),
        curves: curves.collect(),
        range: (0.0, largest / size),
    })
}

/// The value at `x` of the line through points in ascending order; none outside them.
fn interpolate(points: &[(f64, f64)], x: f64) -> Option<f64> {
    let (before, after) = points.split_at(points.partition_point(|point| point.0 <= x));
    let &(x0, y0) = before.last()?;
    if x0 == x {
        return Some(y0);
    }
    let &(x1, y1) = after.first()?;
    Some(y0 + (y1 - y0) * (x - x0) / (x1 - x0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two iterations of the given cost, in which `metric` goes from 0 to one of `ends` per seed.
    fn variant(name: &str, (sampled_tokens, total_seconds): (usize, f64), metric: &str, ends: &[f64]) -> Variant {
        let step = |iteration| Report { iteration, sampled_tokens, total_seconds, ..Report::default() };
        let eval = |iteration, value| Report { metrics: [(metric.into(), Some(value))].into(), ..step(iteration) };
        let run = |end: &f64| Run {
            steps: vec![step(1), step(2)],
            evals: vec![eval(0, 0.0), eval(2, *end)],
            ..Run::default()
        };
        Variant { name: name.into(), runs: ends.iter().map(run).collect() }
    }

    #[test]
    fn cost_table_compares_variants_at_the_smallest_token_and_time_budget() {
        let variants = [
            variant("other", (1, 1.0), "reward", &[9.0]),
            variant("slow", (100, 20.0), "accuracy", &[0.4, 0.8]),
            variant("wordy", (400, 10.0), "accuracy", &[1.0]),
            variant("offline", (0, 10.0), "accuracy", &[0.5]),
            variant("failed", (0, 0.0), "accuracy", &[]),
        ];
        let CostTable { rows, notes } = table(&variants);
        assert_eq!(
            Vec::from_iter(rows.iter().map(|row| row.join(" | "))),
            [
                "variant | sampled tokens | training time | accuracy at 200 tokens | accuracy at 20 s",
                "other | 2 | 2 s | – | –",
                "slow | 200 | 40 s | 0.6 ± 0.28 | 0.3 ± 0.14",
                "wordy | 800 | 20 s | 0.25 | 1",
                "offline | 0 | 20 s | – | 0.5",
                "failed | – | – | – | –",
            ]
        );
        assert_eq!(notes[1..], ["`other` does not evaluate `accuracy`.", "`offline` samples no tokens in training."]);

        let shapes = figures(&variants).into_iter().map(|figure| (figure.curves.len(), figure.range.1));
        assert_eq!(Vec::from_iter(shapes), [(2, 800.0), (3, 40.0)]);
        // `slow` ends at a quarter of the tokens, with a mean of 0.6.
        assert!(section(&variants).contains("points=\"0.0 1000.0 250.0 400.0\""));
    }
}
