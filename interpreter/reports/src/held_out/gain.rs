//! The change of a metric between two evaluations of the same prompts, with its paired standard error.
//!
//! Every array of two holds the earlier evaluation at index 0 and the later one at index 1.

use std::collections::HashMap;
use std::fmt;

use rlhf_graph::display::number::{count, metric, number};
use rlhf_plan::eval_row::EvalRow;

use crate::metrics::{Direction, direction};

/// The change of an evaluation's metric, over the prompts that have a value both times.
#[derive(Clone, Debug, PartialEq)]
pub struct Gain {
    pub metric: String,
    /// The iterations of the earlier and of the later evaluation.
    pub iterations: [usize; 2],
    /// The metric over the paired prompts, at those iterations.
    pub means: [f64; 2],
    /// The standard error of the difference; none for a single prompt.
    pub standard_error: Option<f64>,
    /// Paired prompts, and those of them whose value rose and fell.
    pub prompts: usize,
    pub rose: usize,
    pub fell: usize,
    /// The number of prompts in the larger evaluation that are left out, because they do not have a value in both.
    pub unpaired: usize,
    /// The paired prompts on which a reward failed in the later evaluation. None of them counts as improved.
    pub failed: usize,
}

/// A prompt in the earlier and in the later evaluation.
pub(super) struct Pair<'a> {
    pub rows: [&'a EvalRow; 2],
    pub values: [f64; 2],
    weights: [f64; 2],
}

impl<'a> Pair<'a> {
    /// Pairs rows by their prompts, since a resumed run may read an edited file. Equal prompts are paired in their order.
    pub fn all(name: &str, [before, after]: [&[&'a EvalRow]; 2]) -> Vec<Pair<'a>> {
        let mut earlier = HashMap::<u32, Vec<&EvalRow>>::new();
        for row in before.iter().rev() {
            earlier.entry(row.prompt_id).or_default().push(row);
        }

        let pair = |later: &&'a EvalRow| {
            let rows = [earlier.get_mut(&later.prompt_id)?.pop()?, *later];
            let weights = rows.map(|row| row.weights.get(name).copied().unwrap_or(1.0));
            Some(Pair { rows, values: comparable_values(rows, name)?, weights })
        };
        after.iter().filter_map(pair).collect()
    }

    /// The later value less the earlier one.
    pub fn change(&self) -> f64 {
        let [before, after] = self.values;
        zero_if_negligible(after - before, before)
    }
}

/// A row's value of a metric.
pub(super) fn value(row: &EvalRow, name: &str) -> Option<f64> {
    *row.metrics.get(name)?
}

/// A prompt's values of a metric. A substitute for a failed reward measures nothing, so it is never an improvement.
fn comparable_values([earlier, later]: [&EvalRow; 2], name: &str) -> Option<[f64; 2]> {
    let before = value(earlier, name)?;
    let after = value(later, name)?;
    Some(match direction(name) {
        _ if !later.has_failed(name) => [before, after],
        Some(Direction::LowerIsBetter) => [before, after.max(before)],
        _ => [before, after.min(before)],
    })
}

impl Gain {
    /// The gain over `pairs`, out of `rows` prompts; none without pairs.
    ///
    /// A prompt is one observation, however many responses or tokens it has. The error is that of the delta method for a difference
    /// of two weighted means. With equal weights it is the standard deviation of the differences over √n, as in a paired t-test.
    pub(super) fn of(name: &str, pairs: &[Pair], rows: usize) -> Option<Gain> {
        let iterations = pairs.first()?.rows.map(|row| row.iteration);
        let total_weights = [0, 1].map(|side| pairs.iter().map(|pair| pair.weights[side]).sum::<f64>());
        let means = [0, 1].map(|side| {
            pairs.iter().map(|pair| pair.weights[side] * pair.values[side]).sum::<f64>() / total_weights[side]
        });

        // A prompt's contribution to the error of one weighted mean. Subtracting its two contributions cancels what the
        // evaluations have in common, such as the prompt's difficulty.
        let influence =
            |pair: &Pair, side: usize| pair.weights[side] * (pair.values[side] - means[side]) / total_weights[side];
        let squares: f64 = pairs.iter().map(|pair| (influence(pair, 1) - influence(pair, 0)).powi(2)).sum();
        let n = pairs.len() as f64;

        Some(Gain {
            metric: name.into(),
            iterations,
            means,
            standard_error: (n > 1.0)
                .then(|| zero_if_negligible((squares * n / (n - 1.0)).sqrt(), means[0].abs() + means[1].abs())),
            prompts: pairs.len(),
            rose: pairs.iter().filter(|pair| pair.change() > 0.0).count(),
            fell: pairs.iter().filter(|pair| pair.change() < 0.0).count(),
            unpaired: rows - pairs.len(),
            failed: pairs.iter().filter(|pair| pair.rows[1].has_failed(name)).count(),
        })
    }

    pub fn change(&self) -> f64 {
        zero_if_negligible(self.means[1] - self.means[0], self.means[0])
    }

    /// `paired standard error, 128 prompts, iteration 0 → 30`
    pub fn basis(&self) -> String {
        let error = if self.standard_error.is_some() { "paired standard error, " } else { "" };
        let prompts = match self.unpaired {
            0 => count(self.prompts, "prompt"),
            unpaired => format!("{} of {} prompts", self.prompts, self.prompts + unpaired),
        };
        let failures = match self.failed {
            0 => String::new(),
            failed => format!("; scoring failed on {failed}, and a failure is no gain"),
        };
        format!("{error}{prompts}, iteration {} → {}{failures}", self.iterations[0], self.iterations[1])
    }
}

/// `+0.1562 ± 0.0413`
impl fmt::Display for Gain {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let sign = if self.change() > 0.0 { "+" } else { "" };
        let error = self.standard_error.map(|error| format!(" ± {}", number(error)));
        write!(f, "{sign}{}{}", metric(self.change()), error.unwrap_or_default())
    }
}

/// Returns `difference`, or 0 if it is small enough to be the rounding error of numbers of magnitude `size`.
fn zero_if_negligible(difference: f64, size: f64) -> f64 {
    if difference.abs() <= 1e-12 * size.abs() { 0.0 } else { difference }
}
