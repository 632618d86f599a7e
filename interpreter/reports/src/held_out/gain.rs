//! The change of a metric between two evaluations of the same prompts, with its paired standard error.
//!
//! Every array of two holds the earlier evaluation at index 0 and the later one at index 1.

use std::collections::HashMap;
use std::fmt;

use rlhf_formats::eval_row::{EvalRow, by_prompt, standard_error};
use rlhf_graph::Direction;
use rlhf_graph::display::number::{count, metric, number};

/// With fewer prompts, two standard errors hold the true change less than 94 % of the time.
const MIN_PROMPTS: f64 = 20.0;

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
    /// The paired rows. They are more than the prompts if those are repeated, or sampled several times.
    pub rows: usize,
    /// Whether so few prompts carry the weight that the standard error is unreliable.
    pub has_too_few_prompts: bool,
}

/// A prompt in the earlier and in the later evaluation.
pub(super) struct Pair<'a> {
    /// The copy of the prompt that shows its change best.
    pub rows: [&'a EvalRow; 2],
    pub values: [f64; 2],
    weights: [f64; 2],
    copies: usize,
    has_failed: bool,
}

impl<'a> Pair<'a> {
    /// Pairs rows by their content, since a resumed run may read an edited file. Copies are paired in their order, and merged.
    pub fn all(name: &str, direction: Option<Direction>, [before, after]: [&[&'a EvalRow]; 2]) -> Vec<Pair<'a>> {
        let has_row_ids = before.iter().all(|row| row.row_id.is_some());
        let has_cells_ids = before.iter().all(|row| row.cells_id.is_some());
        let key =
            |row: &EvalRow| (row.prompt_id, row.row_id.filter(|_| has_row_ids), row.cells_id.filter(|_| has_cells_ids));
        let mut earlier = HashMap::<_, Vec<&EvalRow>>::new();
        for row in before.iter().rev() {
            earlier.entry(key(row)).or_default().push(row);
        }

        let pair = |later: &&'a EvalRow| {
            let rows = [earlier.get_mut(&key(later))?.pop()?, *later];
            // A copy without a value in one evaluation still counts in the other.
            let values = comparable_values(rows, name, direction);
            let weights = [0, 1].map(|side| values[side].map_or(0.0, |_| rows[side].weight(name)));
            let values = [values[0].or(values[1])?, values[1].or(values[0])?];
            Some(Pair { rows, values, weights, copies: 1, has_failed: later.has_failed(name) })
        };
        let pairs = Vec::from_iter(after.iter().map(pair));
        let copies_of =
            |positions: Vec<usize>| Vec::from_iter(positions.into_iter().filter_map(|at| pairs[at].as_ref()));
        by_prompt(after).into_iter().filter_map(|positions| Pair::merged(&copies_of(positions))).collect()
    }

    /// The weighted mean of the copies of one prompt; none unless both evaluations have a value.
    fn merged(copies: &[&Pair<'a>]) -> Option<Pair<'a>> {
        let weights = [0, 1].map(|side| copies.iter().map(|copy| copy.weights[side]).sum::<f64>());
        if weights.contains(&0.0) {
            return None;
        }
        let values = [0, 1]
            .map(|side| copies.iter().map(|copy| copy.weights[side] / weights[side] * copy.values[side]).sum::<f64>());

        let change = values[1] - values[0];
        let fit = |copy: &Pair| if change == 0.0 { -copy.change().abs() } else { copy.change() * change };
        let shown = copies.iter().rev().max_by(|a, b| fit(a).total_cmp(&fit(b)))?;
        let has_failed = copies.iter().any(|copy| copy.has_failed);
        Some(Pair { rows: shown.rows, values, weights, copies: copies.len(), has_failed })
    }

    /// The later value less the earlier one.
    pub fn change(&self) -> f64 {
        let [before, after] = self.values;
        zero_if_negligible(after - before, before)
    }
}

/// A prompt's values of a metric. A substitute for a failed reward measures nothing, so it is never an improvement.
fn comparable_values([earlier, later]: [&EvalRow; 2], name: &str, direction: Option<Direction>) -> [Option<f64>; 2] {
    let [before, after] = [earlier, later].map(|row| row.value(name));
    let worse = if direction == Some(Direction::LowerIsBetter) { f64::max } else { f64::min };
    [before, if later.has_failed(name) { before.zip(after).map(|(a, b)| worse(a, b)) } else { after }]
}

impl Gain {
    /// The gain over the `pairs` of two evaluations; none without pairs.
    ///
    /// A prompt is one observation, however many copies, responses or tokens it has. The error is that of the delta method for a difference
    /// of two weighted means. With equal weights it is the standard deviation of the differences over √n, as in a paired t-test.
    pub(super) fn of(name: &str, pairs: &[Pair], evaluations: [&[&EvalRow]; 2]) -> Option<Gain> {
        let iterations = pairs.first()?.rows.map(|row| row.iteration);
        let total_weights = [0, 1].map(|side| pairs.iter().map(|pair| pair.weights[side]).sum::<f64>());
        let means = [0, 1].map(|side| {
            pairs.iter().map(|pair| pair.weights[side] * pair.values[side]).sum::<f64>() / total_weights[side]
        });

        // A prompt's contribution to the error of one weighted mean. Subtracting its two contributions cancels what the
        // evaluations have in common, such as the prompt's difficulty.
        let influence =
            |pair: &Pair, side: usize| pair.weights[side] * (pair.values[side] - means[side]) / total_weights[side];
        let error = standard_error(&Vec::from_iter(pairs.iter().map(|pair| influence(pair, 1) - influence(pair, 0))));

        let [earlier_prompts, later_prompts] = evaluations.map(|rows| by_prompt(rows).len());

        Some(Gain {
            metric: name.into(),
            iterations,
            means,
            standard_error: error.map(|error| zero_if_negligible(error, means[0].abs() + means[1].abs())),
            prompts: pairs.len(),
            rose: pairs.iter().filter(|pair| pair.change() > 0.0).count(),
            fell: pairs.iter().filter(|pair| pair.change() < 0.0).count(),
            unpaired: earlier_prompts.max(later_prompts) - pairs.len(),
            failed: pairs.iter().filter(|pair| pair.has_failed).count(),
            rows: pairs.iter().map(|pair| pair.copies).sum(),
            has_too_few_prompts: has_too_few_prompts(pairs.iter().map(|pair| pair.weights[1])),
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
        let copies = if self.rows > self.prompts { format!(" asked {} times", self.rows) } else { String::new() };
        let [first, last] = self.iterations;
        format!("{error}{prompts}{copies}, iteration {first} → {last}{failures}{}", self.caveat())
    }

    /// The remark that prompts are too few, as the end of a clause.
    pub fn caveat(&self) -> &'static str {
        match self.has_too_few_prompts {
            true if self.prompts as f64 >= MIN_PROMPTS => {
                "; the standard error is unreliable, because most of the weight is on too few prompts"
            }
            true => "; too few prompts to tell whether the change is real",
            false => "",
        }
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

/// Whether so few prompts carry the `weights` that a standard error is unreliable.
pub fn has_too_few_prompts(weights: impl Iterator<Item = f64> + Clone) -> bool {
    // Satterthwaite's degrees of freedom, which equal the number of prompts if all weigh the same.
    let moment = |power| weights.clone().map(|weight| weight.powi(power)).sum::<f64>();
    (moment(2).powi(2) / moment(4)).round() < MIN_PROMPTS
}

/// Returns `difference`, or 0 if it is small enough to be the rounding error of numbers of magnitude `size`.
pub fn zero_if_negligible(difference: f64, size: f64) -> f64 {
    if difference.abs() <= 1e-12 * size.abs() { 0.0 } else { difference }
}
