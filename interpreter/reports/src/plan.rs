//! The page of a plan.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::{bytes_of, duration, percent};
use rlhf_plan::estimate::forecast::{Basis, Forecast, RunnerUp};

use crate::document::{self, section};
use crate::headline::{headline, iteration_time, notes};
use crate::iteration::Iteration;
use crate::{calls, timeline};

/// The content of a plan's page.
#[derive(Clone, Copy, Debug)]
pub struct PlanPage<'a> {
    /// The plan's forecast.
    pub forecast: &'a Forecast,
    /// Plans that were not chosen, the best first.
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

    let basis = match forecast.basis {
        Basis::Estimated => "Estimated from the device specifications, without running the program.",
        Basis::Measured => "Forecast from timings measured on this type of device.",
    };
    let basis = match forecast.range.filter(|range| !range.confirmed) {
        Some(_) => format!("{basis} No run on these devices has confirmed this forecast."),
        None => basis.into(),
    };

    let about = format!("{} on {}", forecast.program, forecast.cluster);
    let body = [
        document::head(&about, &sentence(forecast), &basis),
        section("Timeline", "One iteration. Devices that run the same calls share a row.", &drawing),
        match document::memory(forecast).as_str() {
            "" => String::new(),
            chart => section("Memory", "", chart),
        },
        section("Calls", "", &calls::table(&iteration, None)),
        match notes(forecast).as_slice() {
            [] => String::new(),
            lines => section("Notes", "", &format!("<pre>{}</pre>", escaped(&lines.join("\n")))),
        },
        document::place(forecast),
        runners_up(page.runners_up, forecast.seconds),
        document::graph(page.graph),
    ];
    let title = format!("{}: {}", forecast.program, headline(forecast));
    document::document(&title, &body.concat())
}

fn sentence(forecast: &Forecast) -> Vec<(String, &'static str)> {
    let memory = forecast.peak().map(|peak| {
        let memory = bytes_of(peak.total(), forecast.device_memory);
        (memory, "peak memory")
    });
    let times = [(iteration_time(forecast), "per iteration"), (percent(forecast.busy), "busy")];
    times.into_iter().chain(memory).collect()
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
        vec![escaped(&plan.plan), time, slower, document::prose(&plan.why)]
    };
    let columns = [("Plan", ""), ("Time", "n"), ("", "n"), ("Why it was not chosen", "")];
    let table = document::table(&columns, &plans.iter().map(row).collect::<Vec<_>>());
    section("Other plans", "", &table)
}
