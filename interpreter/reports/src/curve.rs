//! The plot of a metric over the iterations of a run, or of several runs with bands over their seeds.
//!
//! A point is `(iteration, value)`. A variant is a set of runs that differ only in their seed, and its band is the area
//! between the lowest and the highest of them. Every `left_margin` is the room for the labels of the y axis, in percent
//! of the figure's width.

use std::collections::BTreeMap;

use rlhf_graph::display::markup::escaped;

use crate::metrics::Series;
use crate::scale;

/// Maximum of buckets that a curve is downsampled to.
const MAX_BUCKETS: usize = 240;
/// Below this many points each gets a dot, and there is no moving average.
pub const FEW: usize = 12;
/// The `left_margin` of a large and of a small figure on a page.
pub const LARGE_FIGURE_MARGIN: f64 = 13.0;
pub const SMALL_FIGURE_MARGIN: f64 = 20.0;
/// The upper edge and the height of the plot within the figure, in percent.
const TOP: f64 = 4.0;
const HEIGHT: f64 = 80.0;
/// The right edge of the plot: half a dot is beyond it.
const RIGHT: f64 = 99.0;
/// Colours of variants; further ones reuse them.
const COLOURS: [&str; 8] = ["#3b82d0", "#e07020", "#1f9e77", "#d04a8c", "#8f6bd6", "#b39410", "#28aec4", "#858b96"];

/// A [`plot`] with the metric's name and summary as its caption.
pub fn figure(series: &Series, iterations: (f64, f64), marks: &[f64], left_margin: f64) -> String {
    let summary = series.summary().to_string();
    captioned(&series.name, &summary, &plot(series, iterations, marks, left_margin))
}

/// A plot (markup) below a name and a note.
pub fn captioned(name: &str, note: &str, plot: &str) -> String {
    format!(
        "<figure class=\"curve\"><figcaption><b>{}</b> <span>{}</span></figcaption>\n{plot}</figure>\n",
        escaped(name),
        escaped(note)
    )
}

/// Draws every iteration as a faint line, a moving average as a strong one, and evaluations as dots. `iterations` is the
/// range that all curves of a page share; `marks` are the iterations with an evaluation. The labels of the y axis take the
/// first `left_margin` percent of the width.
pub fn plot(series: &Series, iterations: (f64, f64), marks: &[f64], left_margin: f64) -> String {
    let plot = Plot::of([series], iterations);
    plot.svg(&series.name, &plot.curves(series, marks), left_margin)
}

/// Draws a [`plot`] for a stand-alone image, at a fixed `size` in pixels. On a page a plot is stretched to fit, but
/// image viewers other than browsers draw that badly.
pub fn panel(series: &Series, iterations: (f64, f64), size: (f64, f64), left_margin: f64) -> String {
    let plot = Plot::of([series], iterations).sized(size, left_margin);
    plot.group(&plot.curves(series, &[]), size, left_margin)
}

/// One metric of several variants in one plot: a line for the mean over each one's seeds, above a band for their range.
pub fn overlaid(name: &str, curves: &[Seeds], iterations: (f64, f64), left_margin: f64) -> String {
    let plot = Plot::of_seeds(curves, iterations);
    plot.svg(name, &plot.bands(curves), left_margin)
}

/// The plot of [`overlaid`] as a [`panel`].
pub fn overlaid_panel(curves: &[Seeds], iterations: (f64, f64), size: (f64, f64), left_margin: f64) -> String {
    let plot = Plot::of_seeds(curves, iterations).sized(size, left_margin);
    plot.group(&plot.bands(curves), size, left_margin)
}

/// A metric of one variant, over its seeds.
pub struct Seeds {
    /// Index of the variant, which selects its colour.
    variant: usize,
    steps: Band,
    evals: Band,
}

impl Seeds {
    /// Combines one series per seed. Long ones are smoothed first, so that the band shows the seeds rather than the batches.
    pub fn of<'a>(variant: usize, seeds: impl Iterator<Item = &'a Series> + Clone) -> Seeds {
        let trend = |series: &Series| match series.steps.len() {
            0..FEW => series.steps.clone(),
            _ => moving_average(&series.steps),
        };
        Seeds {
            variant,
            steps: Band::of(seeds.clone().flat_map(trend)),
            evals: Band::of(seeds.flat_map(|series| series.evals.iter().copied())),
        }
    }

    /// Moves each point from its iteration to that iteration's `position` on another x axis.
    pub fn against(mut self, position: impl Fn(usize) -> f64) -> Seeds {
        for Band { low, mean, high } in [&mut self.steps, &mut self.evals] {
            for (x, _) in low.iter_mut().chain(mean).chain(high) {
                *x = position(*x as usize);
            }
        }
        self
    }
}

/// The lowest, the mean and the highest value at each iteration, downsampled.
struct Band {
    low: Vec<(f64, f64)>,
    mean: Vec<(f64, f64)>,
    high: Vec<(f64, f64)>,
}

impl Band {
    fn of(points: impl Iterator<Item = (f64, f64)>) -> Band {
        let mut values: BTreeMap<u64, Vec<f64>> = BTreeMap::new();
        for (x, y) in points {
            values.entry(x as u64).or_default().push(y);
        }
        let line = |reduce: fn(&[f64]) -> f64| {
            let points = values.iter().map(|(x, ys)| (*x as f64, reduce(ys)));
            last_per_bucket(&points.collect::<Vec<_>>())
        };
        Band {
            low: line(|ys| ys.iter().copied().fold(f64::INFINITY, f64::min)),
            mean: line(|ys| ys.iter().sum::<f64>() / ys.len() as f64),
            high: line(|ys| ys.iter().copied().fold(f64::NEG_INFINITY, f64::max)),
        }
    }

    /// The corners of its area: along the highest values, and back along the lowest.
    fn outline(&self) -> impl Iterator<Item = &(f64, f64)> {
        self.high.iter().chain(self.low.iter().rev())
    }
}

/// The CSS class that colours a variant, by its index.
pub fn colour(variant: usize) -> String {
    format!("run{}", variant % COLOURS.len())
}

/// The CSS that `rule` makes of each class of [`colour`] and its value.
pub fn palette(rule: impl Fn(&str, &str) -> String) -> String {
    let colours = COLOURS.iter().enumerate();
    colours.map(|(i, value)| rule(&colour(i), value)).collect()
}

/// The ranges of a figure.
struct Plot {
    /// Size of the drawing area; in a page, a square of 1000 that is stretched to fit.
    size: (f64, f64),
    y_range: (f64, f64),
    iterations: (f64, f64),
    /// The range of the x axis. It equals `iterations`, but is widened if that is a single iteration.
    x_range: (f64, f64),
}

impl Plot {
    fn of<'a>(series: impl IntoIterator<Item = &'a Series>, iterations: (f64, f64)) -> Plot {
        let with_parents = series.into_iter().flat_map(|s| s.parent.as_deref().into_iter().chain([s]));
        let points = with_parents.flat_map(|s| s.steps.iter().chain(&s.evals).chain(&s.error_band));
        Plot::around(points, iterations)
    }

    fn of_seeds(curves: &[Seeds], iterations: (f64, f64)) -> Plot {
        let bands = curves.iter().flat_map(|seeds| [&seeds.steps, &seeds.evals]);
        Plot::around(bands.flat_map(Band::outline), iterations)
    }

    fn around<'a>(points: impl Iterator<Item = &'a (f64, f64)>, iterations: (f64, f64)) -> Plot {
        Plot {
            size: (1000.0, 1000.0),
            y_range: scale::extent(points.map(|p| p.1)),
            x_range: scale::extent([iterations.0, iterations.1].into_iter()),
            iterations,
        }
    }

    /// Gives the drawing area its size in pixels, within a panel.
    fn sized(self, (width, height): (f64, f64), left_margin: f64) -> Plot {
        Plot { size: (width * (RIGHT - left_margin) / 100.0, height * HEIGHT / 100.0), ..self }
    }

    /// Draws all bands first, so that none covers a line.
    fn bands(&self, curves: &[Seeds]) -> String {
        let mut areas = String::new();
        let mut lines = String::new();
        for Seeds { variant, steps, evals } in curves {
            if steps.mean.is_empty() && evals.mean.is_empty() {
                continue;
            }

            let class = colour(*variant);
            for band in [steps, evals].into_iter().filter(|band| band.low != band.high) {
                areas += &self.band(&class, band.outline());
            }

            let dotted = if steps.mean.len() < FEW { &steps.mean[..] } else { &[] };
            lines += &format!(
                "<g class=\"run {class}\">{}{}{}</g>",
                self.line("mean", &steps.mean),
                self.dots("dot", dotted),
                self.evaluations(&evals.mean)
            );
        }
        areas + &lines
    }

    fn band<'p>(&self, class: &str, outline: impl Iterator<Item = &'p (f64, f64)>) -> String {
        let corners = Vec::from_iter(outline.map(|point| self.coordinates(*point))).join(" ");
        if corners.is_empty() { corners } else { format!("<polygon class=\"band {class}\" points=\"{corners}\"/>") }
    }

    fn curves(&self, series: &Series, marks: &[f64]) -> String {
        let steps = match series.steps.len() {
            0..FEW => self.trend(&series.steps),
            _ => self.line("raw", &extremes_per_bucket(&series.steps)) + &self.trend(&series.steps),
        };
        let band = self.band("error", series.error_band.iter());
        let (earlier, compared): (Vec<_>, Vec<_>) =
            series.evals.iter().partition(|(x, _)| *x < series.first_compared_eval);
        let evals = self.evaluations(&earlier) + &self.evaluations(&compared);
        format!("{}{}{band}{steps}{evals}", self.verticals("mark", marks), self.history(series))
    }

    /// Draws the parent's curve, and a line at each change.
    fn history(&self, series: &Series) -> String {
        let parent = series.parent.as_ref().map_or(String::new(), |parent| {
            format!("<g class=\"parent\">{}{}</g>", self.trend(&parent.steps), self.evaluations(&parent.evals))
        });
        if series.changes.is_empty() { parent } else { parent + &self.verticals("changed", &series.changes) }
    }

    fn verticals(&self, class: &str, iterations: &[f64]) -> String {
        let lines =
            String::from_iter(iterations.iter().map(|x| format!("M{:.1} {}V0", self.x_position(*x), self.size.1)));
        format!("<path class=\"{class}\" d=\"{lines}\"/>")
    }

    fn x_position(&self, x: f64) -> f64 {
        let (start, end) = self.x_range;
        (x - start) / (end - start) * self.size.0
    }

    fn coordinates(&self, (x, y): (f64, f64)) -> String {
        let (low, high) = self.y_range;
        format!("{:.1} {:.1}", self.x_position(x), (high - y) / (high - low) * self.size.1)
    }

    fn line(&self, class: &str, points: &[(f64, f64)]) -> String {
        let vertices: Vec<String> = points.iter().map(|p| self.coordinates(*p)).collect();
        match vertices.len() {
            0 | 1 => String::new(),
            _ => format!("<polyline class=\"{class}\" points=\"{}\"/>", vertices.join(" ")),
        }
    }

    /// Draws dots as round line caps, since stretching the plot would turn circles into ellipses.
    fn dots(&self, class: &str, points: &[(f64, f64)]) -> String {
        let dots: String = points.iter().map(|p| format!("M{}h0", self.coordinates(*p))).collect();
        if points.is_empty() { String::new() } else { format!("<path class=\"{class}\" d=\"{dots}\"/>") }
    }

    fn trend(&self, steps: &[(f64, f64)]) -> String {
        match steps.len() {
            0..FEW => self.line("mean", steps) + &self.dots("dot", steps),
            _ => self.line("mean", &last_per_bucket(&moving_average(steps))),
        }
    }

    fn evaluations(&self, evals: &[(f64, f64)]) -> String {
        let evals = last_per_bucket(evals);
        self.line("eval", &evals) + &self.dots("eval dot", &evals)
    }

    fn group(&self, content: &str, (width, height): (f64, f64), left_margin: f64) -> String {
        format!(
            "{}<g transform=\"translate({:.1} {:.1})\">{content}</g>",
            axes(self, left_margin),
            width * left_margin / 100.0,
            height * TOP / 100.0,
        )
    }

    fn svg(&self, name: &str, content: &str, left_margin: f64) -> String {
        format!(
            "<svg role=\"img\" aria-label=\"{name}\">{}\
             <svg x=\"{left_margin}%\" y=\"{TOP}%\" width=\"{}%\" height=\"{HEIGHT}%\" viewBox=\"0 0 1000 1000\" preserveAspectRatio=\"none\">\
             {content}</svg></svg>",
            axes(self, left_margin),
            RIGHT - left_margin,
            name = escaped(name),
        )
    }
}

fn axes(plot: &Plot, left_margin: f64) -> String {
    let (low, high) = plot.y_range;
    let (start, end) = plot.x_range;
    let (first, last) = plot.iterations;

    let values = scale::ticks(low, high).into_iter().map(|(tick, text)| {
        let y = TOP + (high - tick) / (high - low) * HEIGHT;
        format!(
            "<line class=\"grid\" x1=\"{left_margin}%\" x2=\"{RIGHT}%\" y1=\"{y:.1}%\" y2=\"{y:.1}%\"/>\
             <text class=\"tick\" x=\"0\" y=\"{y:.1}%\" dy=\"4\">{text}</text>"
        )
    });

    let integer_ticks =
        scale::ticks(start, end).into_iter().filter(|(tick, _)| tick.fract() == 0.0 && *tick >= first && *tick <= last);
    let iterations = integer_ticks.map(|(tick, text)| {
        let text = text.split('.').next().unwrap_or_default();
        let part = (tick - start) / (end - start);
        let anchor = if part > 0.94 { "end" } else { "middle" };
        format!(
            "<text class=\"tick\" x=\"{:.1}%\" y=\"97%\" text-anchor=\"{anchor}\">{text}</text>",
            left_margin + part * (RIGHT - left_margin)
        )
    });
    values.chain(iterations).collect()
}

/// A centred moving average, 5 % of the run to each side, so it does not lag.
fn moving_average(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let radius = (points.len() / 20).max(1);
    let mut prefix_sums = vec![0.0];
    prefix_sums.extend(points.iter().scan(0.0, |sum, point| {
        *sum += point.1;
        Some(*sum)
    }));

    let means = points.iter().enumerate().map(|(i, (x, _))| {
        let from = i.saturating_sub(radius);
        let to = (i + radius + 1).min(points.len());
        (*x, (prefix_sums[to] - prefix_sums[from]) / (to - from) as f64)
    });
    means.collect()
}

/// Downsamples to the minimum and maximum of every bucket, so that no spike is lost.
fn extremes_per_bucket(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let size = points.len().div_ceil(MAX_BUCKETS).max(1);
    let ends = points.chunks(size).flat_map(|part| {
        let low = part.iter().min_by(|a, b| a.1.total_cmp(&b.1));
        let high = part.iter().max_by(|a, b| a.1.total_cmp(&b.1));
        let mut ends: Vec<(f64, f64)> = low.into_iter().chain(high).copied().collect();
        ends.sort_by(|a, b| a.0.total_cmp(&b.0));
        ends.dedup();
        ends
    });
    ends.collect()
}

/// Downsamples to the last point of every bucket.
fn last_per_bucket(points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let size = points.len().div_ceil(MAX_BUCKETS).max(1);
    let pieces = points.chunks(size);
    pieces.filter_map(|part| part.last().copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downsampling_keeps_spikes() {
        let spike = |i: usize| if i == 4321 { 99.0 } else { (i % 7) as f64 };
        let points: Vec<(f64, f64)> = (1..=10_000).map(|i| (i as f64, spike(i))).collect();
        let thin = extremes_per_bucket(&points);
        assert!(thin.len() <= 2 * MAX_BUCKETS && thin.contains(&(4321.0, 99.0)));
        assert!(thin.windows(2).all(|w| w[0].0 <= w[1].0), "in order");
        assert_eq!(last_per_bucket(&points).last(), Some(&(10_000.0, spike(10_000))));
        assert_eq!(extremes_per_bucket(&points[..100]), points[..100]);
    }

    #[test]
    fn band_spans_the_seeds_that_have_a_value() {
        let points = [(1.0, 1.0), (2.0, 5.0), (1.0, 2.0), (1.0, 6.0)];
        let band = Band::of(points.into_iter());
        assert_eq!(band.mean, [(1.0, 3.0), (2.0, 5.0)]);
        let outline: Vec<_> = band.outline().copied().collect();
        assert_eq!(outline, [(1.0, 6.0), (2.0, 5.0), (2.0, 5.0), (1.0, 1.0)]);
    }

    #[test]
    fn figure_draws_a_constant_and_a_single_point() {
        for steps in [vec![(1.0, 3.0)], vec![(1.0, 0.0), (2.0, 0.0)]] {
            let series = Series { name: "a<b".into(), steps, ..Series::default() };
            let text = figure(&series, (1.0, 1.0), &[], 13.0);
            assert!(text.contains("a&lt;b") && text.contains("class=\"dot\""), "{text}");
            assert!(!text.contains("NaN") && !text.contains("inf"), "{text}");
        }
    }
}
