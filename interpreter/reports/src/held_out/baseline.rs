//! The findings in the responses of one evaluation: whether a constant answer would do as well, and which failure is paid best.
//!
//! No reward is called here, so the findings rest on the stored rows alone.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_formats::eval_row::{EvalRow, by_prompt, standard_error};

use crate::summary::mean;

/// With fewer prompts, equal responses or equal labels may be chance.
const MIN_PROMPTS: usize = 20;
/// The share of the prompts that counts as nearly all.
const NEARLY_ALL: f64 = 0.9;
/// Correct responses that must name a column's cell before that column counts as the answers.
const MIN_CORRECT: usize = 5;

/// A response that the model gives to nearly all prompts, although they need different answers.
#[derive(Clone, Debug, PartialEq)]
pub struct CommonResponse {
    pub text: String,
    /// The prompts that get it, and all prompts.
    pub prompts: usize,
    pub all_prompts: usize,
}

/// The most frequent correct answer, where always giving it would do as well as the model.
#[derive(Clone, Debug, PartialEq)]
pub struct ConstantAnswer {
    pub text: String,
    pub metric: String,
    /// The metric of that answer, and of the model, on the same rows.
    pub score: f64,
    pub model_score: f64,
}

impl CommonResponse {
    pub(super) fn of(metric: &str, rows: &[&EvalRow]) -> Option<CommonResponse> {
        let sampled = Vec::from_iter(rows.iter().copied().filter(|row| sampled_text(row).is_some()));
        let prompts = Vec::from_iter(by_prompt(&sampled).into_iter().map(|copies| sampled[copies[0]]));
        let is_nearly_all = |count: usize| count as f64 >= NEARLY_ALL * prompts.len() as f64;
        let (text, count) = most_frequent(prompts.iter().filter_map(|row| sampled_text(row)))?;
        if prompts.len() < MIN_PROMPTS || !is_nearly_all(count) {
            return None;
        }

        // If nearly all rows have one label, a perfect model gives one response too. So the rows must differ in their
        // score for this response, or else, where it is not a success, in a cell by which it is judged.
        let answered = Vec::from_iter(prompts.iter().filter(|row| sampled_text(row) == Some(text)));
        let differ = |cells: Vec<String>| {
            most_frequent(cells.iter().map(String::as_str))
                .is_some_and(|(_, equal)| (equal as f64) < NEARLY_ALL * cells.len() as f64)
        };
        let scores = Vec::from_iter(answered.iter().filter_map(|row| row.value(metric)));
        let cells_of =
            |column: &String| Vec::from_iter(answered.iter().filter_map(|row| row.columns.get(column).cloned()));
        let needs_other_answers = differ(scores.iter().map(f64::to_string).collect())
            || (mean(&scores) < NEARLY_ALL && prompts[0].columns.keys().map(cells_of).any(differ));
        needs_other_answers.then(|| CommonResponse { text: text.into(), prompts: count, all_prompts: prompts.len() })
    }
}

impl ConstantAnswer {
    /// The constant answer, unless the model is above it by two paired standard errors. The metric must have two values,
    /// of which the higher is for a correct response.
    pub(super) fn of(metric: &str, rows: &[&EvalRow]) -> Option<ConstantAnswer> {
        let is_judged = |row: &&EvalRow| sampled_text(row).is_some() && row.value(metric).is_some();
        let rows = Vec::from_iter(rows.iter().copied().filter(is_judged));
        let values = Vec::from_iter(rows.iter().filter_map(|row| row.value(metric)));
        let wrong = values.iter().copied().reduce(f64::min)?;
        let right = values.iter().copied().reduce(f64::max)?;
        let prompts = by_prompt(&rows);
        if prompts.len() < MIN_PROMPTS {
            return None;
        }

        let correct = Vec::from_iter(rows.iter().copied().filter(|row| row.value(metric) == Some(right)));
        let varies = |column: &&String| rows.iter().any(|row| row.columns.get(*column) != rows[0].columns.get(*column));
        let column = rows[0].columns.keys().filter(varies).find(|column| holds_answers(column, &correct))?;
        let (answer, _) = most_frequent(rows.iter().filter_map(|row| row.columns.get(column)).map(String::as_str))?;
        let has_answer = |row: &&EvalRow| row.columns.get(column).is_some_and(|cell| cell == answer);
        if is_refuted(metric, &correct, &rows, has_answer) {
            return None;
        }

        let constant = Vec::from_iter(rows.iter().map(|row| if has_answer(row) { right } else { wrong }));
        let lead = mean(&values) - mean(&constant);
        let deviation = |copies: &Vec<usize>| {
            copies.iter().map(|at| (values[*at] - constant[*at] - lead) / rows.len() as f64).sum()
        };
        let error = standard_error(&Vec::from_iter(prompts.iter().map(deviation)))?;
        (lead <= 2.0 * error).then(|| ConstantAnswer {
            text: answer.into(),
            metric: metric.into(),
            score: mean(&constant),
            model_score: mean(&values),
        })
    }
}

/// A held-out response that fails the measure.
#[derive(Clone, Debug, PartialEq)]
pub struct Failure {
    pub text: String,
    pub reward: Option<f64>,
}

impl Failure {
    /// The response with the highest reward among those with the lowest measure.
    pub(super) fn best_paid(measure: &str, rows: &[&EvalRow]) -> Option<Failure> {
        let lowest = rows.iter().filter_map(|row| row.value(measure)).reduce(f64::min)?;
        let failure = |row: &&EvalRow| {
            let reward = row.responses.first()?.get("reward").and_then(|reward| reward.as_f64());
            Some(Failure { text: sampled_text(row)?.into(), reward })
        };
        let failures = rows.iter().filter(|row| row.value(measure) == Some(lowest)).filter_map(failure);
        failures.reduce(|best, other| if other.reward > best.reward { other } else { best })
    }
}

/// Whether a metric has exactly two values on the rows.
pub(super) fn is_binary(metric: &str, rows: &[&EvalRow]) -> bool {
    BTreeSet::from_iter(rows.iter().filter_map(|row| row.value(metric)).map(|value| (value + 0.0).to_bits())).len() == 2
}

/// Whether each of the correct responses names its row's cell of the column.
fn holds_answers(column: &str, correct: &[&EvalRow]) -> bool {
    let names_cell = |row: &&EvalRow| {
        let cell = words(row.columns.get(column).map_or("", String::as_str));
        let response = words(sampled_text(row).unwrap_or_default());
        !cell.is_empty() && response.windows(cell.len()).any(|part| part == cell)
    };
    correct.len() >= MIN_CORRECT && correct.iter().all(names_cell)
}

/// Whether a response that is correct on one row with the answer is wrong on another. Then the cell does not decide alone.
fn is_refuted(metric: &str, correct: &[&EvalRow], rows: &[&EvalRow], has_answer: impl Fn(&&EvalRow) -> bool) -> bool {
    let accepted = BTreeSet::from_iter(correct.iter().copied().filter(&has_answer).map(sampled_text));
    let mut repeated = rows.iter().copied().filter(&has_answer).filter(|row| accepted.contains(&sampled_text(row)));
    repeated.any(|row| row.value(metric) != correct[0].value(metric))
}

/// The row's first sampled response, without its reasoning; `None` if the row's responses were given.
pub(super) fn sampled_text(row: &EvalRow) -> Option<&str> {
    let response = row.responses.first().filter(|_| row.problem_id.is_some())?;
    Some(response.get("answer").or(response.get("response"))?.as_str()?.trim())
}

fn most_frequent<'t>(texts: impl Iterator<Item = &'t str>) -> Option<(&'t str, usize)> {
    let mut counts = BTreeMap::new();
    texts.for_each(|text| *counts.entry(text).or_insert(0) += 1);
    counts.into_iter().max_by_key(|(_, count)| *count)
}

fn words(text: &str) -> Vec<String> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}
