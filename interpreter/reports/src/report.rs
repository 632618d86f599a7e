//! The page of a finished run.

use rlhf_lang::display::number::{bytes_of, count, duration, percent};
use rlhf_plan::estimate::forecast::Basis;

use crate::document::{self, section};
use crate::iteration::Iteration;
use crate::measured::{MedianIteration, median_iteration};
use crate::metrics::{Series, series};
use crate::responses::responses;
use crate::run::{Run, iterations};
use crate::scores::scores;
use crate::summary::Summary;
use crate::{calls, curve, timeline};

/// Maximum of evaluations that are marked in the curves.
const MARKS: usize = 40;

/// Renders a run as a self-contained HTML page: curves, responses, and the measured timeline beside the forecast.
pub fn report_page(run: &Run) -> String {
    let typical = median_iteration(run);
    let forecast = run.forecast.as_ref();
    let body = [
        head(run, typical.as_ref()),
        curves(run),
        scores(&run.scores),
        responses(&run.samples),
        typical.as_ref().map_or_else(String::new, times),
        forecast.map_or_else(String::new, document::memory),
        forecast.map_or_else(String::new, document::place),
        document::graph(&run.graph),
    ];
    document::document(&run.name, &body.concat())
}

/// Relative error of an estimate above which the page suggests `rlhf profile`.
const FAR: f64 = 0.5;

fn head(run: &Run, typical: Option<&MedianIteration>) -> String {
    let end = run.end.as_ref().map(|end| format!(" {end}"));
    let end = end.unwrap_or_default();
    let Some(typical) = typical else {
        let evals = match run.evals.len() {
            0 => "The run has written no numbers.".into(),
            n => format!("{} before any training.", count(n, "evaluation")),
        };
        let sentence = [("No iteration".into(), "has ended")];
        return document::head(&run.name, &sentence, &(evals + &end));
    };
    let iteration = &typical.iteration;
    let memory = run.forecast.as_ref().and_then(|forecast| {
        let memory = bytes_of(forecast.peak()?.total(), forecast.device_memory);
        Some((memory, "expected"))
    });
    let time = typical.seconds;
    let mut sentence = vec![
        (duration(time), "per iteration"),
        (percent(iteration.busy_on_average()), "busy"),
    ];
    sentence.extend(memory);
    let forecast = run.forecast.as_ref().map(|forecast| {
        let (off, word) = match time / forecast.seconds - 1.0 {
            off if off < 0.0 => (-off, "less"),
            off => (off, "more"),
        };
        let expected = duration(forecast.seconds);
        let advice = match forecast.basis {
            Basis::Estimated if off > FAR => {
                " `rlhf profile` with the same program measures its models for better ones."
            }
            _ => "",
        };
        format!(
            " That is {} {word} than the forecast of {expected}.{advice}",
            percent(off)
        )
    });
    let source = format!(
        "Measured: iteration {}, the median of {}; {} in all.{}{end}",
        typical.number,
        count(typical.of, "iteration"),
        duration(run.seconds()),
        forecast.unwrap_or_default()
    );
    document::head(&run.name, &sentence, &source)
}

/// The headline metrics, then all others, smaller.
fn curves(run: &Run) -> String {
    let (leading, others) = series(run);
    let Some(iterations) = iterations([run]) else {
        return String::new();
    };
    let marks: Vec<f64> = run.evals.iter().map(|r| r.iteration as f64).collect();
    let marks = if marks.len() > MARKS { &[] } else { &marks[..] };
    let figures = |class: &str, all: &[Series], left: f64| {
        let figures = all.iter();
        let figures: String = figures
            .map(|s| curve::figure(s, iterations, marks, left))
            .collect();
        if all.is_empty() {
            String::new()
        } else {
            format!("<div class=\"{class}\">\n{figures}</div>\n")
        }
    };
    let steps: &[_] = match run.steps.len() {
        0 => &[],
        1..curve::FEW => &[("mean", "iterations")],
        _ => &[("raw", "iterations"), ("mean", "moving average")],
    };
    let evals: &[_] = if run.evals.is_empty() {
        &[]
    } else {
        &[("eval", "evaluations")]
    };
    let content = figures("leading", &leading, 13.0)
        + &figures("others", &others, 20.0)
        + &document::legend(&[steps, evals].concat());
    section("Metrics", Summary::RULE, &content)
}

/// The measured timeline above the forecast one, on one axis, and the calls of both.
fn times(typical: &MedianIteration) -> String {
    let measured = &typical.iteration;
    let expected = typical.expected.as_ref();
    let longest = expected.map_or(0.0, |e| e.seconds).max(measured.seconds);
    let names = expected.unwrap_or(measured).names();
    let line = |iteration: &Iteration, title: &str| {
        let bars = timeline::bars(iteration, &names, longest);
        format!("<h3>{title}</h3>\n{}", document::drawing(&bars, title))
    };
    let (note, left_out) = match expected {
        Some(_) => (
            "How long calls took is measured, when they began is not: each is drawn after its devices and the calls \
             that the forecast has before it.",
            "Not in the forecast",
        ),
        None => (
            "How long calls took is measured; they are drawn one after the other.",
            "Too short to be drawn",
        ),
    };
    let others: Vec<String> = typical
        .left_out
        .iter()
        .map(|(name, seconds)| format!("{name} {}", duration(*seconds)))
        .collect();
    let others = if others.is_empty() {
        String::new()
    } else {
        format!("{left_out}: {}.", others.join(", "))
    };
    let lines = line(measured, "Measured")
        + &expected.map_or_else(String::new, |expected| line(expected, "Forecast"))
        + &document::kinds(expected.unwrap_or(measured));
    section("Time line", note, &lines)
        + &section("Calls", &others, &calls::table(measured, expected))
}
