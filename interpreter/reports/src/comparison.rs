//! The page that compares runs, and the sections that a sweep's page shares with it.
//!
//! A variant is a set of runs that differ only in their seed. The results are the few metrics that get a large card at
//! the top of the page; functions receive them as `shown`. Further down, the leading metrics (evaluations, reward, KL,
//! length and loss) get large plots, and all others small ones.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::duration;

use crate::curve::{self, Seeds};
use crate::document::{self, section};
use crate::inputs::{self, Input};
use crate::iteration::distinct;
use crate::metrics::{self, Phase, Series};
use crate::run::{Run, iterations};
use crate::summary::Summary;
use crate::variant::{ABSENT, SeedSummary, Variant, all_runs, results_table};
use crate::verdict::{self, Verdict};
use crate::{diagnostics, results};

/// The verdict on several runs, their results, the settings that differ, and one figure per metric with all runs overlaid. Runs
/// that differ only in their seed share a line and a band.
pub fn comparison_page(runs: &[Run], verdict: &Verdict) -> String {
    let variants = &Variant::group(runs);
    let names: Vec<&str> = variants.iter().map(|v| v.name.as_str()).collect();
    let title = names.join(" · ");
    let early_end_notes = runs.iter().filter_map(|run| Some(format!("{}: {}", run.name, run.end.as_ref()?)));

    let runs = all_runs(variants);
    let metrics = Metrics::of(variants, metrics::series);
    let shown = metrics::first_screen(&runs);
    let mean_time = |v: &Variant| v.runs.iter().map(Run::seconds).sum::<f64>() / v.runs.len() as f64;
    let time = row("time", variants.iter().map(|v| Some(duration(mean_time(v)))));

    let body = [
        document::head(
            &title,
            &[(runs.len().to_string(), "runs compared")],
            &early_end_notes.chain(inputs::warning(&runs)).collect::<Vec<_>>().join(" "),
        ),
        verdict::section(verdict, |_| Verdict::MORE_RUNS.into()),
        results::setup(&runs),
        diagnostics::of_variants(variants),
        if has_several_seeds(variants) {
            results_over_seeds(variants, &shown)
        } else {
            cards(variants, &shown, |phase, name| lines(variants, phase, name))
        },
        differences(variants),
        curves(variants, &metrics, &shown),
        summaries(variants, &metrics, vec![time]),
    ];
    document::document(&title, &body.concat())
}

/// The results as a table with a row per variant, above their curves.
pub fn results_over_seeds(variants: &[Variant], shown: &[(Phase, String)]) -> String {
    let meaning =
        if has_several_seeds(variants) { format!("{} {}", Variant::SPREAD, Variant::BAND) } else { String::new() };
    format!(
        "{}<p>First → last. {meaning}</p>\n{}",
        variant_table(variants, results_table(variants)),
        cards(variants, shown, |_, _| String::new())
    )
}

/// A table of text, with a header and a row per variant, whose first cell gets the variant's colour.
pub fn variant_table(variants: &[Variant], rows: Vec<Vec<String>>) -> String {
    let cells = |row: Vec<String>| Vec::from_iter(row.iter().map(|cell| escaped(cell)));
    let mut rows: Vec<Vec<String>> = rows.into_iter().map(cells).collect();
    let heads = rows.remove(0);
    for (row, label) in rows.iter_mut().zip(labels(variants)) {
        row[0] = label;
    }
    let columns: Vec<(&str, &str)> = heads.iter().map(|head| (head.as_str(), "")).collect();
    format!("<div class=\"runs variants\">{}</div>", document::table(&columns, &rows))
}

/// The curves of a metric in one phase, one per variant.
pub fn seeds(variants: &[Variant], phase: Phase, name: &str) -> Vec<Seeds> {
    let curve = |(i, variant): (usize, &Variant)| Seeds::of(i, variant.series(phase, name).iter().flatten());
    variants.iter().enumerate().map(curve).collect()
}

fn has_several_seeds(variants: &[Variant]) -> bool {
    variants.iter().any(|variant| variant.runs.len() > 1)
}

/// Renders a card for each result, with the curves of all variants in one plot. `figures` returns the markup of the
/// numbers above a plot.
fn cards(variants: &[Variant], shown: &[(Phase, String)], figures: impl Fn(Phase, &str) -> String) -> String {
    let card = |(phase, name): &(Phase, String)| {
        let iterations = iterations(&all_runs(variants))?;
        let plot = curve::overlaid(name, &seeds(variants, *phase, name), iterations, curve::LARGE_FIGURE_MARGIN);
        Some(results::card(*phase, name, &figures(*phase, name), &plot))
    };
    results::row(&shown.iter().filter_map(card).collect::<String>(), "")
}

/// Renders a list with the first and last value of a metric in each variant. It is for variants that have one run each.
fn lines(variants: &[Variant], phase: Phase, name: &str) -> String {
    let line = |(label, variant): (String, &Variant)| {
        let figures = match variant.series(phase, name).iter().flatten().next() {
            Some(series) => results::figures(series),
            None => format!("<p class=\"change\">{ABSENT}</p><p class=\"basis\">not logged</p>"),
        };
        format!("<li><p>{label}</p>{figures}</li>")
    };
    let lines: String = labels(variants).zip(variants).map(line).collect();
    format!("<ul>{lines}</ul>")
}

/// The leading and the other series of a run.
type RunSeries = (Vec<Series>, Vec<Series>);

/// The series of each run, by variant.
pub struct Metrics(Vec<Vec<RunSeries>>);

impl Metrics {
    /// Collects what `series` gives for each run.
    pub fn of(variants: &[Variant], series: fn(&Run) -> RunSeries) -> Metrics {
        Metrics(variants.iter().map(|v| v.runs.iter().map(series).collect()).collect())
    }

    /// The names of the metrics that lead in any run, and of the others.
    fn names(&self) -> (Vec<&str>, Vec<&str>) {
        let runs = || self.0.iter().flatten();
        let leading = distinct(runs().flat_map(|run| &run.0).map(|s| &*s.name));
        let others = runs().flat_map(|run| &run.1).map(|s| &*s.name);
        let others = distinct(others.filter(|name| !leading.contains(name)));
        (leading, others)
    }

    /// The series of a metric in the runs that have it, by variant.
    fn named(&self, name: &str) -> Vec<Vec<&Series>> {
        let mut by_variant = vec![];
        for runs in &self.0 {
            let series =
                runs.iter().filter_map(|(leading, others)| leading.iter().chain(others).find(|s| s.name == name));
            by_variant.push(series.collect());
        }
        by_variant
    }
}

/// Renders the table of the models, settings and input files that differ between the runs, with a column per variant. A
/// file is represented by the beginning of its checksum.
fn differences(variants: &[Variant]) -> String {
    let changed = Input::changed(all_runs(variants).into_iter().flat_map(|run| &run.inputs));
    let settings = |run: &Run| {
        let inputs = run.inputs.iter().filter(|input| changed.iter().any(|other| input.is_same_file(other)));
        let inputs = inputs.map(|input| (input.to_string().replace('`', ""), format!("{:.8}", input.sha256)));
        let models = run.models.iter().map(|(name, source)| (format!("model {name}"), source.clone()));
        models.chain(run.settings.clone()).chain(inputs).collect::<Vec<_>>()
    };
    let of_variant = |variant: &Variant| Vec::from_iter(variant.runs.iter().flat_map(settings));
    let settings: Vec<_> = variants.iter().map(of_variant).collect();

    let all_settings = || settings.iter().flatten();
    let rows = distinct(all_settings().map(|(name, _)| name.as_str())).into_iter().filter_map(|name| {
        let mut cells = vec![];
        let mut varies = false;
        for of_variant in &settings {
            let values = distinct(of_variant.iter().filter(|(n, _)| n == name).map(|(_, value)| value.as_str()));
            varies |= values.len() > 1;
            cells.push((!values.is_empty()).then(|| values.join(", ")));
        }
        varies |= cells.iter().any(|cell| *cell != cells[0]);
        varies.then(|| row(name, cells.into_iter()))
    });

    let rows: Vec<Vec<String>> = rows.collect();
    if rows.is_empty() {
        section("Differences", "The runs have the same programs, models, params and seeds.", "")
    } else {
        section("Differences", "The settings that differ between the runs.", &table(variants, &rows))
    }
}

/// The metrics that the results do not show.
pub fn curves(variants: &[Variant], metrics: &Metrics, shown: &[(Phase, String)]) -> String {
    let Some(iterations) = iterations(&all_runs(variants)) else {
        return String::new();
    };

    let figures = |class: &str, names: Vec<&str>, left_margin: f64| {
        let figures = names.into_iter().filter_map(|name| {
            let by_variant = metrics.named(name);
            let is_already_shown = by_variant.iter().flatten().all(|series| metrics::is_among(series, shown));
            if is_already_shown {
                return None;
            }
            let curves = by_variant.iter().enumerate().map(|(i, seeds)| Seeds::of(i, seeds.iter().copied()));
            let plot = curve::overlaid(name, &Vec::from_iter(curves), iterations, left_margin);
            Some(curve::captioned(name, "", &plot))
        });
        format!("<div class=\"{class}\">\n{}</div>\n", figures.collect::<String>())
    };

    let legend: String = labels(variants).map(|label| format!("<li>{label}</li>")).collect();
    let (leading, others) = metrics.names();
    section(
        "Other metrics",
        "The x axis is the iteration. Long runs are drawn as moving averages. Dashed lines are evaluations.",
        &(format!("<ul class=\"legend\">{legend}</ul>\n")
            + &figures("leading", leading, curve::LARGE_FIGURE_MARGIN)
            + &figures("others", others, curve::SMALL_FIGURE_MARGIN)),
    )
}

/// The table of all metrics, after the number of iterations and the `extra_rows`.
pub fn summaries(variants: &[Variant], metrics: &Metrics, extra_rows: Vec<Vec<String>>) -> String {
    let count = variants.iter().map(|v| Some(v.runs.first()?.steps.len().to_string()));
    let mut rows = [vec![row("iterations", count)], extra_rows].concat();

    let (leading, others) = metrics.names();
    let summary = |seeds: Vec<&Series>| Some(SeedSummary::of(seeds.into_iter().map(Some))?.to_string());
    let changes = |name| row(name, metrics.named(name).into_iter().map(summary));
    rows.extend(leading.into_iter().chain(others).map(changes));
    section("Summary", Summary::RULE, &table(variants, &rows))
}

fn row(name: &str, cells: impl Iterator<Item = Option<String>>) -> Vec<String> {
    let cells = cells.map(|cell| escaped(cell.as_deref().unwrap_or(ABSENT)));
    std::iter::once(escaped(name)).chain(cells).collect()
}

fn table(variants: &[Variant], rows: &[Vec<String>]) -> String {
    let heads: Vec<String> = std::iter::once(String::new()).chain(labels(variants)).collect();
    let columns: Vec<(&str, &str)> = heads.iter().map(|head| (head.as_str(), "")).collect();
    format!("<div class=\"runs\">{}</div>\n", document::table(&columns, rows))
}

/// Each variant's colour and name, as markup.
fn labels(variants: &[Variant]) -> impl Iterator<Item = String> {
    let label = |(i, v): (usize, &Variant)| format!("<i class=\"mean {}\"></i>{}", curve::colour(i), escaped(&v.name));
    variants.iter().enumerate().map(label)
}

#[cfg(test)]
mod tests {
    use rlhf_plan::job::Report;

    use super::*;

    fn run(name: &str, lr: &str, metric: &str, values: [f64; 2]) -> Run {
        let report = |(iteration, value)| Report {
            iteration,
            metrics: [(metric.to_string(), Some(value))].into(),
            ..Report::default()
        };
        Run {
            name: name.into(),
            steps: (1..).zip(values).map(report).collect(),
            settings: vec![("lr".into(), lr.into()), ("batch".into(), "4".into())],
            ..Run::default()
        }
    }

    #[test]
    fn comparison_overlays_curves_and_lists_only_differing_settings() {
        let page = comparison_page(
            &[
                run("<a>", "<1>", "reward", [1.0, 2.0]),
                run("b", "2", "reward", [3.0, 4.0]),
                run("c", "2", "margin", [5.0, 6.0]),
            ],
            &Verdict::default(),
        );

        let figure = page.split("<figure").find(|f| f.contains("<b>reward</b>")).expect("a figure");
        let (legend, figure) = figure.split_once("</ul>").expect("a line per run");
        assert_eq!(legend.matches("not logged").count(), 1);
        assert_eq!([0, 1, 2].map(|i| figure.contains(&curve::colour(i))), [true, true, false]);
        assert!(page.contains("&lt;1&gt;") && !page.contains("batch") && !page.contains("<a>"));

        let margin = page.lines().find(|line| line.contains(">margin</td>")).expect("a row");
        assert_eq!((margin.matches(ABSENT).count(), margin.matches('→').count()), (2, 1));
    }
}
