//! `curves.svg`: the curves of a run's page, or the bands of a sweep's, as one image.

use rlhf_graph::display::markup::escaped;
use rlhf_graph::display::number::count;

use crate::metrics::{self, Phase, Series};
use crate::run::{Run, iterations};
use crate::variant::{Variant, all_runs};
use crate::{comparison, costs, curve};

const SMALL: Layout = Layout { columns: 3, width: 330, height: 210 };
const LARGE: Layout = Layout { columns: 2, width: 460, height: 320 };
const MARGIN: usize = 16;
const CAPTION: usize = 30;
/// Height of a line of the legend.
const LINE: usize = 20;
/// Width of the labels of the y axis, in percent.
const LEFT: f64 = 16.0;

/// CSS without variables, which image viewers do not support.
const STYLE: &str = "polyline,path{fill:none;stroke:#3b82d0;stroke-width:2;stroke-linejoin:round;stroke-linecap:round}\
                     .raw{stroke-width:1;opacity:.4}.eval{stroke:#e07020}.dot{stroke-width:7}";

/// One panel per metric; none if nothing was logged.
pub fn curves_svg(run: &Run) -> Option<String> {
    let iterations = run.drawn_iterations()?;
    let (leading, others) = metrics::series(run);
    let panels = leading.iter().chain(&others).map(|series| Panel {
        name: phase(series).title(&series.name),
        note: series.summary().to_string(),
        plot: curve::panel(series, iterations, SMALL.plot(), LEFT),
    });
    let style =
        ".band{fill:#e07020;stroke:none;opacity:.17}g.parent *{stroke:#9aa1ac}.changed{stroke:#858b96;stroke-width:1}";
    image(&run.name, SMALL, &panels.collect::<Vec<_>>(), style, &[])
}

/// A panel per headline metric, with a line and a band over seeds per variant; none if nothing was logged.
pub fn bands_svg(title: &str, variants: &[Variant]) -> Option<String> {
    let runs = all_runs(variants);
    let iterations = iterations(&runs)?;

    // The metrics at the top of the sweep's page come first. Other headline metrics follow, up to two rows of panels.
    let mut shown = metrics::first_screen(&runs);
    for series in runs.iter().flat_map(|run| metrics::series_without_time(run).0) {
        let metric = (phase(&series), series.name);
        let is_logged = || variants.iter().any(|v| v.summary(metric.0, &metric.1).is_some());
        if shown.len() < 2 * SMALL.columns && !shown.contains(&metric) && is_logged() {
            shown.push(metric);
        }
    }

    let panels = shown.iter().map(|(phase, name)| Panel {
        name: phase.title(name),
        note: String::new(),
        plot: curve::overlaid_panel(&comparison::seeds(variants, *phase, name), iterations, SMALL.plot(), LEFT),
    });
    let note = "The x axis is the iteration. Training metrics of long runs are moving averages.";
    image_of_variants(title, SMALL, &Vec::from_iter(panels), variants, &[note.into()])
}

/// Panels of the evaluations against sampled tokens and against time; none without evaluations.
pub fn costs_svg(title: &str, variants: &[Variant]) -> Option<String> {
    let panels = costs::figures(variants).into_iter().map(|figure| Panel {
        name: Phase::Evaluation.title(&figure.measure),
        note: figure.axis,
        plot: curve::overlaid_panel(&figure.curves, figure.range, LARGE.plot(), 11.0),
    });
    let mut notes = vec![costs::AXES.to_string()];
    notes.extend(costs::omissions(variants).iter().map(|note| note.replace('`', "")));
    image_of_variants(title, LARGE, &Vec::from_iter(panels), variants, &notes)
}

/// An [`image`] whose legend has the colour of each variant, and then `notes`.
fn image_of_variants(
    title: &str,
    layout: Layout,
    panels: &[Panel],
    variants: &[Variant],
    notes: &[String],
) -> Option<String> {
    let colours = curve::palette(|class, colour| {
        format!(
            "polygon.{class},rect.{class}{{fill:{colour};stroke:{colour}}}.{class} path,.{class} polyline{{stroke:{colour}}}"
        )
    });

    let entry = |(i, variant): (usize, &Variant)| {
        format!(
            "<rect class=\"{}\" y=\"-10\" width=\"10\" height=\"10\"/><text class=\"name\" x=\"17\">{} <tspan class=\"note\">{}</tspan></text>",
            curve::colour(i),
            escaped(&variant.name),
            count(variant.runs.len(), "seed")
        )
    };
    let mut legend: Vec<String> = variants.iter().enumerate().map(entry).collect();
    let notes = std::iter::once(Variant::BAND).chain(notes.iter().map(String::as_str));
    legend.extend(notes.map(|note| format!("<text class=\"note\">{}</text>", escaped(note))));
    image(title, layout, panels, &(colours + ".band{opacity:.17}"), &legend)
}

/// The number of panels in a row, and the size of each with its caption, in pixels.
#[derive(Clone, Copy)]
struct Layout {
    columns: usize,
    width: usize,
    height: usize,
}

impl Layout {
    /// Size of a panel's plot with its axes.
    fn plot(self) -> (f64, f64) {
        ((self.width - 2 * MARGIN) as f64, (self.height - CAPTION) as f64)
    }
}

/// A plot (markup) with its caption.
struct Panel {
    name: String,
    note: String,
    plot: String,
}

fn phase(series: &Series) -> Phase {
    if series.steps.is_empty() { Phase::Evaluation } else { Phase::Training }
}

/// Lays out panels in rows, above the lines (markup) of a legend; none without panels.
fn image(title: &str, layout: Layout, panels: &[Panel], style: &str, legend: &[String]) -> Option<String> {
    if panels.is_empty() {
        return None;
    }

    let (plot_width, plot_height) = layout.plot();
    let placed = panels.iter().enumerate().map(|(i, panel)| {
        format!(
            "<g transform=\"translate({} {})\"><text class=\"name\" y=\"20\">{} <tspan class=\"note\">{}</tspan></text>\
             <svg y=\"{CAPTION}\" width=\"{plot_width}\" height=\"{plot_height}\" overflow=\"visible\">{}</svg></g>\n",
            MARGIN + i % layout.columns * layout.width,
            CAPTION + i / layout.columns * layout.height,
            escaped(&panel.name),
            panel.note,
            panel.plot,
        )
    });

    let bottom = CAPTION + panels.len().div_ceil(layout.columns) * layout.height;
    let lines = (1..)
        .zip(legend)
        .map(|(i, line)| format!("<g transform=\"translate({MARGIN} {})\">{line}</g>\n", bottom + i * LINE));

    // A legend's sentence needs two columns.
    let columns = panels.len().clamp(if legend.is_empty() { 1 } else { 2 }, layout.columns);
    let width = columns * layout.width;
    let height = bottom + legend.len() * LINE + MARGIN;
    Some(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" font-family=\"system-ui, sans-serif\">\n\
         <style>{STYLE}{style}{}</style>\n<rect class=\"paper\" width=\"100%\" height=\"100%\"/>\n\
         <text class=\"title\" x=\"{MARGIN}\" y=\"24\">{}</text>\n{}</svg>\n",
        include_str!("drawing.css"),
        escaped(title),
        placed.chain(lines).collect::<String>()
    ))
}

#[cfg(test)]
mod tests {
    use rlhf_plan::job::Report;

    use super::*;

    #[test]
    fn curves_svg_has_a_panel_per_metric_and_stays_small() {
        let report = |iteration: usize| {
            let metrics = [("reward", Some(iteration as f64)), ("a<b", Some(1.0)), ("absent", None)];
            Report { iteration, metrics: metrics.map(|(name, value)| (name.into(), value)).into(), ..Report::default() }
        };
        let run = Run { steps: (1..=2000).map(report).collect(), evals: vec![report(0)], ..Run::default() };

        let text = curves_svg(&run).unwrap_or_default();
        assert_eq!(text.matches("class=\"name\"").count(), 3, "with seconds");
        assert_eq!(text.matches("class=\"eval dot\"").count(), 2);
        assert!(text.contains("a&lt;b") && !text.contains("NaN") && !text.contains("absent"));
        assert!(text.len() < 100_000, "{}", text.len());
        assert_eq!(curves_svg(&Run::default()), None);
    }
}
