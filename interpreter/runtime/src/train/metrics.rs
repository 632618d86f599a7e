//! The metrics of a `train` node, as a list in a fixed order so that ranks can send it: the block's own metrics, then loss,
//! gradient norm, learning rate, MoE balance and routing drift, skipped updates, drift, clipped share, explained
//! variance, and the extreme of each own metric. NaN stands for no value.

use rlhf_graph::{Graph, Train};

use super::averaged_metrics::Extreme;
use super::drift::OwnSamples;
use super::loss_health::{LossHealth, LossProbes};
use super::step::Update;
use crate::frame::Frame;

/// The means over an iteration's updates. Drifts are those of the first update.
pub fn summarize(graph: &Graph, train: &Train, updates: &[Update], lr: f64, skipped: Option<usize>) -> Vec<f64> {
    let mean = |of: &dyn Fn(&Update) -> f64| {
        let finite: Vec<f64> = updates.iter().map(of).filter(|x| x.is_finite()).collect();
        finite.iter().sum::<f64>() / finite.len() as f64
    };
    let declared = (0..train.metrics.len()).map(|i| mean(&|u| u.metrics[i]));
    let drift = updates.first().and_then(|first| first.drift);
    let health = updates.iter().map(|update| update.health).fold(LossHealth::default(), LossHealth::plus);
    let built_in = [
        mean(&|u| u.loss),
        mean(&|u| u.grad_norm),
        lr,
        mean(&|u| u.routing.balance.unwrap_or(f64::NAN)),
        updates.first().and_then(|first| first.routing.drift).unwrap_or(f64::NAN),
        skipped.map_or(f64::NAN, |count| count as f64),
        drift.map_or(f64::NAN, |drift| drift.mean),
        health.clipped_share(),
        health.explained_variance(),
    ];
    let extremes = train.metrics.iter().enumerate().map(|(index, metric)| {
        let values = updates.iter().map(|update| update.metrics[index]);
        Extreme::of(graph, train, metric).map_or(f64::NAN, |extreme| extreme.among(values))
    });
    declared.chain(built_in).chain(extremes).collect()
}

/// Logs the list in a frame. An MoE metric or a count of skipped updates without a value is left out.
pub fn record(graph: &Graph, train: &Train, numbers: &[f64], frame: &mut Frame) {
    let finite = numbers.iter().map(|x| x.is_finite().then_some(*x));
    let mut named = names(graph, train).into_iter().zip(finite).filter_map(|(name, value)| Some((name?, value)));
    let declared = named.by_ref().take(train.metrics.len());
    frame.metrics.extend(declared);
    let is_shown = |(name, value): &(String, Option<f64>)| {
        value.is_some() || ![".balance", ".routing_drift", ".skipped"].iter().any(|end| name.ends_with(end))
    };
    frame.late_metrics.extend(named.filter(is_shown));
}

/// The list that [`record`] has logged.
pub fn recorded(graph: &Graph, train: &Train, frame: &Frame) -> Vec<f64> {
    let number = |name: String| {
        let logged = frame.metrics.get(&name).or(frame.late_metrics.get(&name));
        logged.copied().flatten().unwrap_or(f64::NAN)
    };
    names(graph, train).into_iter().map(|name| name.map_or(f64::NAN, number)).collect()
}

/// The names of the list's entries; `None` for one that this block cannot have.
fn names(graph: &Graph, train: &Train) -> Vec<Option<String>> {
    let model = &graph.model(train.model).name;
    let probes = LossProbes::of(graph, train);
    let optional = [
        OwnSamples::of(graph, train).map(|_| "drift"),
        probes.clips.first().map(|_| "clipped"),
        probes.regression.map(|_| "explained_variance"),
    ];
    let built_in =
        ["loss", "grad_norm", "lr", "balance", "routing_drift", "skipped"].map(Some).into_iter().chain(optional);
    let declared = train.metrics.iter().map(|m| Some(m.name.clone()));
    let extremes = train.metrics.iter().map(|metric| Some(Extreme::of(graph, train, metric)?.name(metric)));
    declared.chain(built_in.map(|what| Some(format!("{model}.{}", what?)))).chain(extremes).collect()
}
