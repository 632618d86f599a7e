//! The summary of a metric, `first → last`, shared by the terminal, the report and the model card.

use std::fmt;

use rlhf_graph::display::number::metric;
use rlhf_plan::job::Report;

use crate::metrics::Series;

/// The iterations at the start and at the end of a run whose means are compared.
pub(crate) const FIRST_ITERATIONS: usize = 5;
pub(crate) const LAST_ITERATIONS: usize = 10;

/// A metric at the start and at the end of a run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Summary {
    /// Mean of the first window; NaN without values.
    pub first: f64,
    /// Mean of the last window; NaN without values.
    pub last: f64,
    /// The first and the last iteration of each of the two windows.
    pub windows: [(usize, usize); 2],
    /// Number of finite values.
    pub count: usize,
}

impl Summary {
    /// The rule, as a sentence for pages.
    pub const RULE: &str = "Training metrics compare the mean of the first 5 iterations with the mean of the last 10 \
                            (at most half of the run each). Evaluation metrics compare the first evaluation with the last.";

    /// Summarises the metric `name` over `steps`, or over `evals` if no step has it.
    pub fn of(name: &str, steps: &[Report], evals: &[Report]) -> Summary {
        Series::logged(name, steps, evals).summary()
    }

    /// The iterations that the values come from: `mean of iterations 1–5 → 21–30`, `iteration 0 → 30`.
    pub fn basis(&self) -> String {
        let [(first_start, first_end), (last_start, last_end)] = self.windows;
        match self.count {
            0 => "no values".into(),
            1 => format!("iteration {first_start} only"),
            _ if last_start == last_end => format!("iteration {first_start} → {last_end}"),
            _ => format!("mean of iterations {first_start}–{first_end} → {last_start}–{last_end}"),
        }
    }
}

impl Series {
    /// Summarises the series by [`Summary::RULE`].
    pub fn summary(&self) -> Summary {
        let (points, start, first_window, last_window) = match self.steps.len() {
            0 => (&self.evals, self.first_compared_eval, 1, 1),
            _ => (&self.steps, self.first_compared_step, FIRST_ITERATIONS, LAST_ITERATIONS),
        };
        let points = &points[points.partition_point(|(iteration, _)| *iteration < start)..];
        let count = points.len();
        let half = (count / 2).max(1).min(count);
        let first = &points[..half.min(first_window)];
        let last = &points[count - half.min(last_window)..];

        let iteration = |point: Option<&(f64, f64)>| point.map_or(0, |p| p.0 as usize);
        let mean = |part: &[(f64, f64)]| part.iter().map(|p| p.1).sum::<f64>() / part.len() as f64;
        Summary {
            first: mean(first),
            last: mean(last),
            windows: [first, last].map(|part| (iteration(part.first()), iteration(part.last()))),
            count,
        }
    }
}

pub(crate) fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// `0.12 → 0.71`; a single value stands alone.
impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self.count {
            0 | 1 => write!(f, "{}", metric(self.first)),
            _ => write!(f, "{} → {}", metric(self.first), metric(self.last)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reports(values: &[f64]) -> Vec<Report> {
        let report = |(iteration, value): (usize, &f64)| Report {
            iteration,
            metrics: [("reward".to_string(), Some(*value))].into(),
            ..Report::default()
        };
        (1..).zip(values).map(report).collect()
    }

    #[test]
    fn summary_compares_the_first_five_with_the_last_ten() {
        let of_steps = |values: &[f64]| Summary::of("reward", &reports(values), &[]).to_string();
        let values: Vec<f64> = (0..30).map(f64::from).collect();
        assert_eq!(of_steps(&values), "2 → 24.5");
        assert_eq!(of_steps(&[1.0]), "1");
        assert_eq!(of_steps(&[1.0, 5.0, 3.0, f64::NAN]), "1 → 3");
        assert_eq!(of_steps(&[]), "–");
        let of_evals = Summary::of("reward", &[], &reports(&values));
        assert_eq!(of_evals.to_string(), "0 → 29");
    }

    #[test]
    fn summary_caption_names_the_iterations_that_have_values() {
        let basis = |values: &[f64]| Summary::of("reward", &reports(values), &[]).basis();
        assert_eq!(basis(&[0.0; 30]), "mean of iterations 1–5 → 21–30");
        assert_eq!(basis(&[1.0, 5.0, 3.0, f64::NAN]), "iteration 1 → 3");
        assert_eq!(basis(&[f64::NAN, 1.0]), "iteration 2 only");
        assert_eq!(basis(&[]), "no values");
    }
}
