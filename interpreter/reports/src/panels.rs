//! `curves.svg`: the curves of a run's page as one image.

use rlhf_lang::display::markup::escaped;

use crate::curve;
use crate::metrics::series;
use crate::run::{Run, iterations};

const COLUMNS: usize = 3;
/// Size of a panel with its caption, in pixels.
const WIDTH: usize = 330;
const HEIGHT: usize = 210;
const MARGIN: usize = 16;
const CAPTION: usize = 30;

/// CSS without variables, which image viewers do not support.
const STYLE: &str = "polyline,path{fill:none;stroke:#3b82d0;stroke-width:2;stroke-linejoin:round;stroke-linecap:round}\
                     .raw{stroke-width:1;opacity:.4}.eval{stroke:#e07020}.dot{stroke-width:7}";

/// One panel per metric; none if nothing was logged.
pub fn curves_svg(run: &Run) -> Option<String> {
    let iterations = iterations([run])?;
    let (mut all, others) = series(run);
    all.extend(others);
    if all.is_empty() {
        return None;
    }
    let (w, h) = (WIDTH - 2 * MARGIN, HEIGHT - CAPTION);
    let panels = all.iter().enumerate().map(|(i, series)| {
        format!(
            "<g transform=\"translate({} {})\"><text class=\"name\" y=\"20\">{}{} <tspan class=\"note\">{}</tspan></text>\
             <svg y=\"{CAPTION}\" width=\"{w}\" height=\"{h}\" overflow=\"visible\">{}</svg></g>\n",
            MARGIN + i % COLUMNS * WIDTH,
            CAPTION + i / COLUMNS * HEIGHT,
            escaped(&series.name),
            if series.steps.is_empty() { " (eval)" } else { "" },
            series.summary(),
            curve::panel(series, iterations, (w as f64, h as f64), 16.0),
        )
    });
    let width = all.len().min(COLUMNS) * WIDTH;
    let height = CAPTION + all.len().div_ceil(COLUMNS) * HEIGHT + MARGIN;
    Some(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" font-family=\"system-ui, sans-serif\">\n\
         <style>{STYLE}{}</style>\n<rect class=\"paper\" width=\"100%\" height=\"100%\"/>\n\
         <text class=\"title\" x=\"{MARGIN}\" y=\"24\">{}</text>\n{}</svg>\n",
        include_str!("drawing.css"),
        escaped(&run.name),
        panels.collect::<String>()
    ))
}

#[cfg(test)]
mod tests {
    use rlhf_plan::job::Report;

    use super::*;

    #[test]
    fn every_metric_with_values_has_a_panel_and_a_long_run_stays_small() {
        let report = |iteration: usize| {
            let metrics = [
                ("reward", Some(iteration as f64)),
                ("a<b", Some(1.0)),
                ("absent", None),
            ];
            Report {
                iteration,
                metrics: metrics.map(|(name, value)| (name.into(), value)).into(),
                ..Report::default()
            }
        };
        let run = Run {
            steps: (1..=2000).map(report).collect(),
            evals: vec![report(0)],
            ..Run::default()
        };
        let text = curves_svg(&run).unwrap_or_default();
        assert_eq!(text.matches("class=\"name\"").count(), 3, "with seconds");
        assert_eq!(text.matches("class=\"eval dot\"").count(), 2);
        assert!(text.contains("a&lt;b") && !text.contains("NaN") && !text.contains("absent"));
        assert!(text.len() < 100_000, "{}", text.len());
        assert_eq!(curves_svg(&Run::default()), None);
    }
}
