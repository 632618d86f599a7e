//! The figures of an evaluation that follow from its rows: means by source, and pass@k.

use indexmap::IndexMap;
use rlhf_graph::{HELD_MEASURE, Metric};
use rlhf_plan::job::Report;

use super::row_means::{self, RowMean};
use super::{EvaluatedRows, MetricRows};
use crate::fault::Fault;
use crate::setup::Setup;

type Metrics = IndexMap<String, Option<f64>>;

/// Reports each source's mean of every metric that rows have.
pub fn add_source_means(setup: &Setup, evaluations: &[EvaluatedRows], report: &mut Report) {
    let coupled = row_means::coupled_metrics(setup.graph);
    for rows in evaluations {
        let mut by_source = IndexMap::<&str, Vec<usize>>::new();
        for (position, source) in (0..rows.keys.len()).filter_map(|position| Some((position, rows.source(position)?))) {
            by_source.entry(source).or_default().push(position);
        }
        if by_source.is_empty() {
            continue;
        }

        let mut metrics = Vec::from_iter(rows.metrics.iter().filter(|(_, of_rows)| !of_rows.means.is_empty()));
        for Metric { name, .. } in &coupled {
            if metrics.extract_if(.., |(other, _)| *other == name).count() > 0 {
                let message =
                    format!("`{name}` is not reported by source, since each row's part depends on the other rows");
                setup.warn_once(Fault::new(message).help("evaluate each source by itself"));
            }
        }
        metrics.retain(|(name, _)| report.metrics.get(measured_metric(name)) != Some(&None));

        for (source, positions) in by_source {
            let means = metrics.iter().filter_map(|(name, of_rows)| {
                Some((name.to_string(), mean(positions.iter().filter_map(|position| of_rows.at(*position)))?))
            });
            report.sources.entry(source.into()).or_default().extend(means);
        }
    }
}

/// Adds pass@k of an evaluation's scores where every problem of a source was sampled n times: for k = 2, 4, 8, … and n. The first
/// sample of a problem holds its value. Returns a warning for each metric whose scores are not 0 or 1.
pub(super) fn add_pass_at_k(rows: &mut EvaluatedRows, metrics: &mut Metrics) -> Vec<Fault> {
    let graph = rows.setup.graph;
    let mut names = graph.pass_at_k_metrics(rows.eval);
    names.retain(|name| !rows.metrics[*name].means.is_empty());
    if names.is_empty() {
        return vec![];
    }

    let problem = |position: &usize| {
        let ids = rows.ids(*position);
        (ids.problem.or(ids.row), rows.source(*position))
    };
    let mut positions = Vec::from_iter(0..rows.keys.len());
    positions.sort_by_key(problem);
    let problems = positions.chunk_by(|a, b| problem(a) == problem(b));
    let mut samples = IndexMap::<_, usize>::new();
    for copies in problems.clone() {
        let fewest = samples.entry(rows.source(copies[0])).or_insert(copies.len());
        *fewest = copies.len().min(*fewest);
    }
    let Some(&most) = samples.values().max().filter(|most| **most > 1) else { return vec![] };

    let mut derived = vec![];
    for name in &names {
        let measured = &rows.metrics[*name];
        for k in (2..=most).filter(|k| k.is_power_of_two() || samples.values().any(|n| n == k)) {
            let mut best = MetricRows { means: vec![None; rows.keys.len()], ..MetricRows::default() };
            for copies in problems.clone().filter(|copies| samples[&rows.source(copies[0])] >= k) {
                let scores = Vec::from_iter(copies.iter().map(|position| measured.at(*position)?.value));
                best.means[copies[0]] = Some(RowMean { value: best_of(&scores, k), weight: 1.0 });
                if copies.iter().all(|position| measured.failed.contains(position)) {
                    best.failed.insert(copies[0]);
                }
            }

            let name = format!("{name}.pass@{k}");
            if samples.values().all(|n| *n >= k) {
                metrics.insert(name.clone(), mean(best.means.iter().flatten().copied()));
            }
            derived.push((name, best));
        }
    }
    rows.metrics.extend(derived);

    let is_pass_rate = |name: &str| {
        let means = rows.metrics.get(name).into_iter().flat_map(|of_rows| of_rows.means.iter().flatten());
        means.filter_map(|mean| mean.value).all(|x| x == 0.0 || x == 1.0)
    };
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

/// The weighted mean over the rows that have a value.
fn mean(rows: impl Iterator<Item = RowMean> + Clone) -> Option<f64> {
    let valued = rows.filter_map(|row| Some((row.value?, row.weight)));
    let total_weight: f64 = valued.clone().map(|(_, weight)| weight).sum();
    (total_weight > 0.0).then(|| valued.map(|(value, weight)| value * weight).sum::<f64>() / total_weight)
}
