//! The page of a plan.

use rlhf_lang::display::markup::escaped;
use rlhf_lang::display::number::{bytes_of, duration, percent};
use rlhf_plan::estimate::forecast::{Basis, Forecast, RunnerUp};

use crate::document::{self, section};
use crate::headline::headline;
use crate::iteration::Iteration;
use crate::{calls, timeline};

/// The content of a plan's page.
#[derive(Clone, Copy, Debug)]
pub struct PlanPage<'a> {
    /// The plan's forecast.
    pub forecast: &'a Forecast,
    /// Plans that lost, the best first.
    pub runners_up: &'a [RunnerUp],
    /// The program's graph as SVG, or empty. It is embedded unescaped.
    pub graph: &'a str,
}

/// Renders a plan as a self-contained HTML page.
pub fn plan_page(page: &PlanPage) -> String {
    let forecast = page.forecast;
    let iteration = Iteration::from(forecast);
    let bars = timeline::bars(&iteration, &iteration.names(), iteration.seconds);
    let drawing = document::drawing(&bars, &headline(forecast)) + &document::kinds(&iteration);
    let source = match forecast.basis {
        Basis::Estimated => "Estimated from the description of the devices; nothing has run.",
        Basis::Measured => "Forecast from times measured on such a device.",
    };
    let about = format!("{} on {}", forecast.program, forecast.cluster);
    let body = [
        document::head(&about, &sentence(forecast), source),
        section(
            "Time line",
            "One iteration. Devices that do the same share a row.",
            &drawing,
        ),
        document::memory(forecast),
        section("Calls", "", &calls::table(&iteration, None)),
        document::place(forecast),
        runners_up(page.runners_up, forecast.seconds),
        document::graph(page.graph),
    ];
    let title = format!("{}: {}", forecast.program, headline(forecast));
    document::document(&title, &body.concat())
}

fn sentence(forecast: &Forecast) -> Vec<(String, &'static str)> {
    let memory = forecast.peak().map(|held| {
        let memory = bytes_of(held.total(), forecast.device_memory);
        (memory, "at the peak")
    });
    let time = [
        (duration(forecast.seconds), "per iteration"),
        (percent(forecast.busy), "busy"),
    ];
    time.into_iter().chain(memory).collect()
}

fn runners_up(plans: &[RunnerUp], best: f64) -> String {
    if plans.is_empty() {
        return String::new();
    }
    let row = |plan: &RunnerUp| {
        let (time, slower) = match plan.seconds {
            Some(seconds) => (duration(seconds), calls::difference(seconds, best)),
            None => ("does not fit".into(), String::new()),
        };
        vec![escaped(&plan.plan), time, slower, escaped(&plan.why)]
    };
    let columns = [("Plan", ""), ("Time", "n"), ("", "n"), ("Why it lost", "")];
    let table = document::table(&columns, &plans.iter().map(row).collect::<Vec<_>>());
    section("Other plans", "", &table)
}
