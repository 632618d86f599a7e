//! The timeline as an SVG image.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::{devices, duration, number, percent};
use rlhf_plan::estimate::forecast::{Activity, Forecast};

use crate::bars::{Bars, Piece, Row};
use crate::headline::headline;
use crate::iteration::{Block, Group, Iteration};
use crate::scale;

/// Width and margin of the stand-alone image, in pixels.
const WIDTH: usize = 960;
const MARGIN: usize = 24;
/// Pixels above the timeline, and per line of the legend below it.
const TOP: usize = 64;
const LINE: usize = 20;
/// Columns of the legend.
const COLUMNS: usize = 3;

/// Renders the timeline as a self-contained SVG that follows the viewer's light or dark theme.
pub fn svg(forecast: &Forecast) -> String {
    let iteration = Iteration::from(forecast);
    let names = iteration.names();
    let bars = bars(&iteration, &names, iteration.seconds);
    let plot_width = WIDTH - 2 * MARGIN;
    let legend_top = TOP + bars.height() + 6;
    let height = legend_top + names.len().div_ceil(COLUMNS) * LINE + MARGIN;

    let legend: String = names
        .iter()
        .enumerate()
        .map(|(i, name)| {
            let first = iteration.blocks.iter().find(|b| b.name == *name);
            let class = class(first.and_then(|b| b.kind));
            let x = MARGIN + i % COLUMNS * (plot_width / COLUMNS);
            let y = legend_top + i / COLUMNS * LINE + 12;
            format!(
                "<rect class=\"{class}\" x=\"{x}\" y=\"{}\" width=\"10\" height=\"10\" rx=\"2\"/>\
                 <text class=\"name\" x=\"{}\" y=\"{y}\">{} {} <tspan class=\"note\">{}</tspan></text>\n",
                y - 9,
                x + 16,
                i + 1,
                escaped(&shortened(name)),
                duration(iteration.seconds_of(name))
            )
        })
        .collect();
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{WIDTH}\" height=\"{height}\" \
         viewBox=\"0 0 {WIDTH} {height}\" font-family=\"system-ui, sans-serif\">\n\
         <title>{program}: {headline}</title>\n\
         <style>{}.to1,.from2{{display:none}}</style>\n\
         <rect class=\"paper\" width=\"100%\" height=\"100%\"/>\n\
         <text class=\"title\" x=\"{MARGIN}\" y=\"30\">{program} on {}</text>\n\
         <text class=\"note\" x=\"{MARGIN}\" y=\"49\">{headline}</text>\n\
         <svg x=\"{MARGIN}\" y=\"{TOP}\" width=\"{plot_width}\" height=\"{}\">\n{}</svg>\n{legend}</svg>\n",
        include_str!("drawing.css"),
        escaped(&forecast.cluster),
        bars.height(),
        bars.elements(),
        program = escaped(&forecast.program),
        headline = escaped(&headline(forecast)),
    )
}

/// A row for every group of devices with the same calls, on an axis of `seconds`. Calls are numbered as in `names`.
pub fn bars(iteration: &Iteration, names: &[&str], seconds: f64) -> Bars {
    let scale = if seconds > 0.0 { iteration.seconds / seconds } else { 1.0 };
    let piece = |block: &Block| Piece {
        from: iteration.part(block.start) * scale,
        to: iteration.part(block.end) * scale,
        class: class(block.kind),
        name: block.name.clone(),
        short: number_of(&block.name, names),
        title: title(block),
    };
    let row = |group: &Group| Row {
        name: devices(group.first, group.count),
        detail: String::new(),
        note: format!("{} busy", percent(iteration.busy(*group))),
        track: scale,
        pieces: iteration.blocks_of(*group).into_iter().map(piece).collect(),
    };
    Bars { ticks: ticks(seconds), rows: iteration.groups().iter().map(row).collect() }
}

/// The ticks of an axis of `seconds`.
pub fn ticks(seconds: f64) -> Vec<(f64, String)> {
    let end = (seconds > 0.0).then(|| (1.0, format!("{} s", number(seconds))));
    scale::ticks(0.0, seconds)
        .into_iter()
        .map(|(tick, text)| (tick / seconds, text))
        // The last label is the total; no other may overlap it on a phone.
        .filter(|(at, _)| *at < 0.86)
        .chain(end)
        .collect()
}

/// The number of a call among `names`, from 1; empty if it has none.
pub fn number_of(name: &str, names: &[&str]) -> String {
    names.iter().position(|listed| *listed == name).map_or_else(String::new, |index| (index + 1).to_string())
}

/// The CSS class of a kind of call.
pub fn class(kind: Option<Activity>) -> &'static str {
    match kind {
        Some(Activity::Generate) => "generate",
        Some(Activity::Score) => "score",
        Some(Activity::Reward) => "reward",
        Some(Activity::Train) => "train",
        Some(Activity::Move) => "move",
        None => "other",
    }
}

fn title(block: &Block) -> String {
    let layout = match block.layout.as_str() {
        "" => String::new(),
        layout => format!(", {layout}"),
    };
    format!(
        "{}: {} on {}{layout}, starting at {}",
        block.name,
        duration(block.end - block.start),
        devices(block.first, block.count),
        duration(block.start)
    )
}

/// Truncates a name to its legend column.
fn shortened(name: &str) -> String {
    if name.chars().count() > 26 { name.chars().take(25).chain(['…']).collect() } else { name.into() }
}
