//! The page of a finished run.
//!
//! The results are the few metrics that get a large card at the top of the page. Functions receive them as `shown`.

use rlhf_graph::display::number::{bytes, count, duration};

use crate::document::{self, section};
use crate::first_row::first_row;
use crate::iteration::Iteration;
use crate::measured::{MedianIteration, median_iteration, speed};
use crate::metrics::{self, Phase, Series, series};
use crate::responses::responses;
use crate::run::{MeasuredMemory, Run};
use crate::scores::scores;
use crate::summary::Summary;
use crate::{
    batch, calls, curve, diagnostics, health, held_out, history, inputs, recorded, results, tasks, timeline, tokens,
};

/// Maximum of evaluations that are marked in the curves.
const MARKS: usize = 40;
/// Maximum of a mixture's metrics that get large plots in one place.
const LARGE_PLOTS: usize = 6;

/// Renders a run as a self-contained HTML page: results, the other metrics and responses, then measured memory and time
/// beside the forecast.
pub fn report_page(run: &Run) -> String {
    let runs = &[run];
    let mut shown = metrics::first_screen(runs);
    if shown.len() > LARGE_PLOTS {
        shown.clear();
    }

    let body = [
        document::titled(&run.name, &run.title(), &status(run)),
        tasks::table(run),
        held_out::lead(&run.held_out),
        results::setup(runs),
        diagnostics::of_run(run),
        cards(run, &shown),
        history::section(&run.history),
        health_curves(run),
        held_out::by_source(run),
        held_out::section(&run.held_out),
        batch::sections(&run.batches),
        scores(&run.scores),
        curves(run, &shown),
        responses(&run.samples),
        first_row(&run.first_row),
        memory(run),
        timing(run),
        crate::speed::section(&run.steps),
        tokens::section(&run.steps),
        run.forecast.as_ref().map_or_else(String::new, document::place),
        document::graph(&run.graph),
    ];
    document::document(&run.name, &body.concat())
}

/// The length of a run, how it ended, and whether it has evaluations.
fn status(run: &Run) -> String {
    let length = match run.steps.len() {
        0 => "No iteration has finished.".into(),
        n => format!("{} in {}.", count(n, "iteration"), duration(run.seconds())),
    };
    let unevaluated = (run.evals.is_empty() && !run.steps.is_empty())
        .then_some("There are no evaluations, so all metrics come from the training data.");
    let slow_hosts = run.timeline.as_ref().and_then(recorded::warning);
    let changed = inputs::warning(&[run]);

    let sentences = [
        Some(length.as_str()),
        run.end.as_deref(),
        slow_hosts.as_deref(),
        changed.as_deref(),
        unevaluated,
        run.faster_plan.as_deref(),
    ];
    sentences.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// The results, each as a large figure above its curve.
fn cards(run: &Run, shown: &[(Phase, String)]) -> String {
    let card = |(phase, name): &(Phase, String)| {
        let series = Series::of_run(name, run).of_phase(*phase)?;
        let plot = curve::plot(&series, run.drawn_iterations()?, &[], curve::LARGE_FIGURE_MARGIN);
        Some(results::card(*phase, name, &results::figures(&series), &plot))
    };
    results::row(&shown.iter().filter_map(card).collect::<String>(), &legend(run))
}

fn legend(run: &Run) -> String {
    let evals: &[_] = match run.evals.len() {
        0 => &[],
        _ if run.evals[0].metrics.keys().any(|name| run.evals[0].standard_error(name).is_some()) => {
            &[("eval", "evaluation, with a band of one standard error")]
        }
        _ => &[("eval", "evaluation")],
    };
    let steps: &[_] = match run.steps.len() {
        0 => &[],
        1..curve::FEW => &[("mean", "training iteration")],
        _ => &[("raw", "training iteration"), ("mean", "moving average")],
    };
    let parent = run.history.parent.as_ref().map(|_| ("parent", "parent run"));
    document::legend(&[evals, steps, parent.as_slice()].concat())
}

/// The signs of health, and the shares of failed rewards.
fn health_curves(run: &Run) -> String {
    let (leading, others) = series(run);
    let signs = Vec::from_iter(leading.iter().chain(&others).filter(|series| health::is_in_section(&series.name)));
    let Some(iterations) = run.drawn_iterations().filter(|_| !signs.is_empty()) else { return String::new() };

    let figures =
        String::from_iter(signs.iter().map(|sign| curve::figure(sign, iterations, &[], curve::SMALL_FIGURE_MARGIN)));
    let note = health::note(signs.iter().map(|sign| sign.name.as_str()));
    section("Health", &note, &format!("<div class=\"others\">\n{figures}</div>\n"))
}

/// The metrics that the results do not show: the headline ones, then all others, smaller.
fn curves(run: &Run, shown: &[(Phase, String)]) -> String {
    let (mut leading, mut others) = series(run);
    if leading.iter().filter(|series| run.is_task_metric(&series.name)).count() > LARGE_PLOTS {
        let of_tasks = Vec::from_iter(leading.extract_if(.., |series| run.is_task_metric(&series.name)));
        others = [of_tasks, others].concat();
    }
    let Some(iterations) = run.drawn_iterations() else {
        return String::new();
    };

    let marks: Vec<f64> = run.evals.iter().map(|r| r.iteration as f64).collect();
    let marks = if marks.len() > MARKS { &[] } else { &marks[..] };

    let figures = |class: &str, group: &[Series], left_margin: f64| {
        let figures = group.iter().filter(|s| !metrics::is_among(s, shown) && !health::is_in_section(&s.name));
        let figures: String = figures.map(|s| curve::figure(s, iterations, marks, left_margin)).collect();
        if figures.is_empty() { figures } else { format!("<div class=\"{class}\">\n{figures}</div>\n") }
    };
    let content = figures("leading", &leading, curve::LARGE_FIGURE_MARGIN)
        + &figures("others", &others, curve::SMALL_FIGURE_MARGIN);
    if content.is_empty() { content } else { section("Other metrics", Summary::RULE, &content) }
}

/// The measured peak memory of rank 0 beside the forecast for its device, then the forecast for all devices.
fn memory(run: &Run) -> String {
    let chart = run.forecast.as_ref().map_or_else(String::new, document::memory);
    let (measured, label, note) = match run.memory {
        Some(MeasuredMemory::Cpu(peak)) => {
            (peak, "measured peak", "The measurement is the peak resident memory of rank 0.")
        }
        Some(MeasuredMemory::Gpu(peak)) => (
            peak,
            "measured at the end",
            "The measurement is the memory in use on the GPU of rank 0 when the run ended, including the allocator's cache.",
        ),
        None if chart.is_empty() => return chart,
        None => {
            return section("Memory", "The run has not recorded its peak memory.", &chart);
        }
    };

    let mut devices = run.forecast.iter().flat_map(|forecast| &forecast.memory);
    let expected = devices.find(|peak| peak.first == 0);
    let mut figures = vec![(bytes(measured), label)];
    figures.extend(expected.map(|peak| (bytes(peak.total()), "forecast")));

    let resumed = match run.since {
        0 => String::new(),
        since => format!(" It covers the run since it resumed after iteration {since}."),
    };
    let content = document::key_figures(&figures) + &format!("<p>{}{resumed}</p>\n", document::prose(note)) + &chart;
    section("Memory", "", &content)
}

/// The sections on time: from the ranks' records, or else from the durations in the metrics.
fn timing(run: &Run) -> String {
    if let Some(timeline) = &run.timeline {
        return recorded::sections(run, timeline);
    }

    let Some(median) = median_iteration(run) else { return String::new() };
    speed(run.forecast.as_ref(), &median, (median.iteration.busy_on_average(), "busy")) + &times(&median)
}

/// The measured timeline above the forecast one, on one axis, and the calls of both.
fn times(median: &MedianIteration) -> String {
    let measured = &median.iteration;
    let expected = median.expected.as_ref();
    let longest = expected.map_or(0.0, |e| e.seconds).max(measured.seconds);
    let names = expected.unwrap_or(measured).names();
    let chart = |iteration: &Iteration, title: &str| {
        let bars = timeline::bars(iteration, &names, longest);
        format!("<h3>{title}</h3>\n{}", document::drawing(&bars, title))
    };

    let (note, left_out) = match expected {
        Some(_) => (
            "Durations are measured. Start times are derived from the order of the calls in the forecast.",
            "Not in the forecast",
        ),
        None => (
            "Durations are measured. The calls are drawn in sequence, since their start times are not recorded.",
            "Too short to draw",
        ),
    };
    let others: Vec<String> =
        median.left_out.iter().map(|(name, seconds)| format!("{name} {}", duration(*seconds))).collect();
    let others = if others.is_empty() { String::new() } else { format!("{left_out}: {}.", others.join(", ")) };

    let charts = chart(measured, "Measured")
        + &expected.map_or_else(String::new, |expected| chart(expected, "Forecast"))
        + &document::kinds(expected.unwrap_or(measured));
    section("Timeline", note, &charts) + &section("Calls", &others, &calls::table(measured, expected))
}
