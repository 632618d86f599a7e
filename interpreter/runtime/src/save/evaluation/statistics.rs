//! The figures of an evaluation that follow from its rows: means by source, and pass@k.

use indexmap::{IndexMap, IndexSet};
use rlhf_formats::eval_row::EvalRow;
use rlhf_graph::{Graph, HELD_MEASURE, Metric};
use rlhf_plan::job::Report;

use super::row_means;
use crate::fault::Fault;
use crate::setup::Setup;

type Metrics = IndexMap<String, Option<f64>>;

/// Reports each source's mean of every metric that rows have.
pub fn add_source_means(setup: &Setup, rows: &[EvalRow], report: &mut Report) {
    let mut by_source = IndexMap::<&str, Vec<&EvalRow>>::new();
    for (source, row) in rows.iter().filter_map(|row| Some((row.source.as_deref()?, row))) {
        by_source.entry(source).or_default().push(row);
    }

    let mut names = IndexSet::<&String>::from_iter(by_source.values().flatten().flat_map(|row| row.metrics.keys()));
    for Metric { name, .. } in row_means::coupled_metrics(setup.graph) {
        if names.shift_remove(name) {
            let message =
                format!("`{name}` is not reported by source, since each row's part depends on the other rows");
            setup.warn_once(Fault::new(message).help("evaluate each source by itself"));
        }
    }

    for (source, rows) in by_source {
        let is_void = |name: &str| report.metrics.get(measured_metric(name)) == Some(&None);
        let logged = names.iter().filter(|name| !is_void(name));
        let means = logged.filter_map(|name| Some((name.to_string(), mean(&rows, name)?)));
        report.sources.insert(source.into(), means.collect());
    }
}

/// Adds pass@k of an evaluation's scores where every problem of a source was sampled n times: for k = 2, 4, 8, … and n. The first
/// sample of a problem holds its value. Returns a warning for each metric whose scores are not 0 or 1.
pub(super) fn add_pass_at_k(graph: &Graph, eval: usize, rows: &mut [EvalRow], metrics: &mut Metrics) -> Vec<Fault> {
    let mut names = graph.pass_at_k_metrics(eval);
    let mut copies = IndexMap::<_, Vec<usize>>::new();
    for (position, row) in rows.iter().enumerate() {
        copies.entry((row.problem_id.or(row.row_id), row.source.clone())).or_default().push(position);
    }
    let mut samples = IndexMap::<_, usize>::new();
    for ((_, source), positions) in &copies {
        samples.entry(source).and_modify(|fewest| *fewest = positions.len().min(*fewest)).or_insert(positions.len());
    }
    let Some(&most) = samples.values().max().filter(|most| **most > 1) else { return vec![] };

    names.retain(|name| rows[0].metrics.contains_key(*name));
    for name in &names {
        for k in (2..=most).filter(|k| k.is_power_of_two() || samples.values().any(|n| n == k)) {
            let derived = format!("{name}.pass@{k}");
            for (_, positions) in copies.iter().filter(|((_, source), _)| samples[&source] >= k) {
                let scores = Vec::from_iter(positions.iter().map(|position| rows[*position].value(name)));
                let has_failed = positions.iter().all(|position| rows[*position].has_failed(name));
                let first = &mut rows[positions[0]];
                first.metrics.insert(derived.clone(), best_of(&scores, k));
                first.failed.extend(has_failed.then(|| derived.clone()));
            }
            if samples.values().all(|n| *n >= k) {
                metrics.insert(derived.clone(), mean(&Vec::from_iter(&*rows), &derived));
            }
        }
    }

    let is_pass_rate = |name: &str| rows.iter().filter_map(|row| row.value(name)).all(|x| x == 0.0 || x == 1.0);
    let mut logged = graph.evals.iter().flat_map(|eval| &eval.metrics).map(|metric| metric.name.as_str());
    let measure = logged.find(|name| graph.written_name(name) == HELD_MEASURE);
    let help = if measure.is_none() {
        "a `measure=` that returns true or false gives a pass rate"
    } else if measure.is_some_and(is_pass_rate) {
        "for the pass rate, read the pass@k of `held_measure`"
    } else {
        "the measure gives a pass rate if its function returns only true or false"
    };
    let warning = |name: &&str| {
        Fault::new(format!("`{name}` is not always 0 or 1, so its pass@k is the expected best of k scores")).help(help)
    };
    names.iter().filter(|name| !is_pass_rate(name)).map(warning).collect()
}

/// A metric's name without any `.pass@k`.
pub(super) fn measured_metric(name: &str) -> &str {
    name.split_once(".pass@").map_or(name, |(measured, _)| measured)
}

/// The mean of the highest score over all subsets of `k` scores; `None` without any. For c ones among n zeros and
/// ones it is 1 − C(n − c, k) / C(n, k), the unbiased pass@k of Chen et al. (2021, arXiv:2107.03374).
fn best_of(scores: &[Option<f64>], k: usize) -> Option<f64> {
    // An unscored response is an attempt that has not passed.
    let lowest = scores.iter().flatten().copied().reduce(f64::min)?.min(0.0);
    let mut scores = Vec::from_iter(scores.iter().map(|score| score.unwrap_or(lowest)));
    scores.sort_by(f64::total_cmp);
    let mut expected = *scores.last()?;

    // The chance that a subset has only the lowest `size` scores is C(size, k) / C(n, k).
    let mut chance = 1.0;
    for size in (k..scores.len()).rev() {
        chance *= 1.0 - k as f64 / (size + 1) as f64;
        expected -= chance * (scores[size] - scores[size - 1]);
    }
    Some(expected)
}

/// The weighted mean of a metric over the rows that have a value.
fn mean(rows: &[&EvalRow], name: &str) -> Option<f64> {
    let valued = rows.iter().filter_map(|row| Some((row.value(name)?, row.weight(name))));
    let total_weight: f64 = valued.clone().map(|(_, weight)| weight).sum();
    (total_weight > 0.0).then(|| valued.map(|(value, weight)| value * weight).sum::<f64>() / total_weight)
}
