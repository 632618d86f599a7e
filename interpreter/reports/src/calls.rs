//! The table of calls.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::{duration, percent, range};
use rlhf_plan::estimate::forecast::Activity;

use crate::document;
use crate::iteration::Iteration;
use crate::timeline::class;

/// A column: its header, its CSS class (see [`document::table`]), and the function that makes its cell for a call.
type Column = (&'static str, &'static str, fn(&CallRow) -> String);

const NAMES: &[Column] = &[("#", "n", |row| row.number.to_string()), ("Call", "", |row| row.planned.label())];
const PLACEMENT: &[Column] =
    &[("Devices", "place", |row| row.planned.range()), ("Layout", "wide", |row| escaped(row.planned.layout))];
const TIME: &[Column] = &[("Time", "n", |row| row.call.time())];
const TIME_WITH_FORECAST: &[Column] = &[
    ("Measured", "n", |row| row.call.time()),
    ("Forecast", "n", |row| row.planned.time()),
    ("Difference", "n", |row| difference(row.call.seconds, row.planned.seconds)),
];
const SHARE: &[Column] = &[("Share", "n", |row| row.share.map_or_else(|| "–".into(), percent))];

/// A row per call, and one for idle time. Shares are of total device time, so they add up to 100 %. With a forecast, the
/// expected time stands beside the measured one.
pub fn table(iteration: &Iteration, forecast: Option<&Iteration>) -> String {
    // On one device there is nothing to place.
    let placement = if iteration.devices > 1 { PLACEMENT } else { &[] };
    let times = if forecast.is_some() { TIME_WITH_FORECAST } else { TIME };
    let columns = [NAMES, placement, times, SHARE].concat();

    let planned = forecast.unwrap_or(iteration);
    let total_device_seconds = iteration.devices as f64 * iteration.seconds;
    let names = planned.names();
    let calls = names.iter().enumerate().map(|(i, name)| {
        let call = CallTotals::of(iteration, name);
        let row = CallRow {
            number: i + 1,
            share: (call.device_seconds > 0.0).then(|| call.device_seconds / total_device_seconds),
            planned: CallTotals::of(planned, name),
            call,
        };
        columns.iter().map(|(_, _, cell)| cell(&row)).collect()
    });

    let mut idle_row = vec![String::new(); columns.len()];
    idle_row[1] = "idle".into();
    idle_row[columns.len() - 1] = percent(1.0 - iteration.busy_on_average());
    let heads: Vec<(&str, &str)> = columns.iter().map(|(head, class, _)| (*head, *class)).collect();
    document::table(&heads, &calls.chain([idle_row]).collect::<Vec<_>>())
}

/// A call as measured and as planned.
struct CallRow<'a> {
    number: usize,
    call: CallTotals<'a>,
    planned: CallTotals<'a>,
    /// Share of total device time, 0 to 1; none if the call was not measured.
    share: Option<f64>,
}

/// The totals of an iteration's blocks of one name.
struct CallTotals<'a> {
    name: &'a str,
    kind: Option<Activity>,
    layout: &'a str,
    /// The first device and the one after the last.
    devices: (usize, usize),
    seconds: f64,
    /// The duration of each block times its number of devices, summed.
    device_seconds: f64,
}

impl<'a> CallTotals<'a> {
    fn of(iteration: &'a Iteration, name: &'a str) -> CallTotals<'a> {
        let blocks = || iteration.blocks.iter().filter(|b| b.name == name);
        CallTotals {
            name,
            kind: blocks().next().and_then(|b| b.kind),
            layout: blocks().next().map_or("", |b| &b.layout),
            devices: (
                blocks().map(|b| b.first).min().unwrap_or(0),
                blocks().map(|b| b.first + b.count).max().unwrap_or(1),
            ),
            seconds: iteration.seconds_of(name),
            device_seconds: blocks().map(|b| (b.end - b.start) * b.count as f64).sum(),
        }
    }

    fn label(&self) -> String {
        format!("<i class=\"{}\"></i>{}", class(self.kind), escaped(self.name))
    }

    fn range(&self) -> String {
        range(self.devices.0, self.devices.1 - self.devices.0)
    }

    fn time(&self) -> String {
        if self.device_seconds > 0.0 { duration(self.seconds) } else { "–".into() }
    }
}

/// Formats how far `measured` is from `expected`, as `+12 %` or `−3 %`; a dash if either time is missing.
pub fn difference(measured: f64, expected: f64) -> String {
    let percent_off = (measured / expected - 1.0) * 100.0;
    if !percent_off.is_finite() || measured <= 0.0 {
        return "–".into();
    }

    let rounded = percent_off.round();
    if rounded < 0.0 {
        format!("−{} %", -rounded)
    } else if rounded > 0.0 {
        format!("+{rounded} %")
    } else {
        "0 %".into()
    }
}
