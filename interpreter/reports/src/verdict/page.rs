//! A verdict at the top of a page: each sentence beside its interval, on one axis per metric.

use rlhf_graph::Direction;
use rlhf_graph::display::markup::escaped;

use super::{Difference, Verdict};
use crate::bars::percentage;
use crate::{curve, document, scale};

/// The part of a plot's width that stays empty at each end, for the dots and the labels there.
const PADDING: f64 = 0.06;

/// Renders a verdict. `more_seeds` is the sentence that says how to get a number of seeds.
pub fn section(verdict: &Verdict, more_seeds: impl Fn(usize) -> String) -> String {
    if verdict.baseline.is_none() {
        return String::new();
    }

    let plots: String = verdict.differences.chunk_by(|a, b| a.metric == b.metric).map(plot).collect();
    let notes = Vec::from_iter(verdict.notes.iter().cloned().chain(verdict.next_seeds.map(more_seeds)));
    format!("<div class=\"verdict\">\n{plots}<p>{}</p>\n</div>\n", document::prose(&notes.join(" ")))
}

/// Renders the differences in one metric.
fn plot(differences: &[Difference]) -> String {
    let figures = differences.iter().filter_map(|difference| difference.figures.as_ref());
    let (low, high) = scale::extent(figures.clone().flat_map(|figures| [figures.low, figures.high]).chain([0.0]));
    let x = |value: f64| percentage(PADDING + (1.0 - 2.0 * PADDING) * (value - low) / (high - low));

    let mut rows = String::new();
    for Difference { sentence, figures, position, .. } in differences {
        let colour = curve::colour(*position);
        rows += &format!("<p><i class=\"mean {colour}\"></i>{}</p>", document::prose(sentence));
        rows += &figures.as_ref().map_or("<span></span>\n".into(), |figures| {
            format!(
                "<svg class=\"interval {colour}\" aria-hidden=\"true\">\
                 <line class=\"zero\" x1=\"{zero}\" x2=\"{zero}\" y2=\"100%\"/>\
                 <line x1=\"{}\" x2=\"{}\" y1=\"50%\" y2=\"50%\"/><circle cx=\"{}\" cy=\"50%\" r=\"5\"/></svg>\n",
                x(figures.low),
                x(figures.high),
                x(figures.difference),
                zero = x(0.0),
            )
        });
    }

    if figures.count() > 0 {
        let tick = |(value, label): (f64, String)| {
            format!("<text class=\"tick\" x=\"{}\" y=\"14\" text-anchor=\"middle\">{label}</text>", x(value))
        };
        let ticks: String = scale::ticks(low, high).into_iter().map(tick).collect();
        let direction = match differences[0].direction {
            Some(Direction::HigherIsBetter) => "; higher is better",
            Some(Direction::LowerIsBetter) => "; lower is better",
            None => "",
        };
        rows += &format!(
            "<span></span><svg class=\"axis\">{ticks}\
             <text class=\"tick\" x=\"50%\" y=\"31\" text-anchor=\"middle\">difference in {}{direction}</text></svg>\n",
            escaped(&differences[0].metric)
        );
    }
    format!("<div>\n{rows}</div>\n")
}
