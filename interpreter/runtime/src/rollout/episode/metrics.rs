//! The metrics of a rollout's episodes: failures, retries, and the numbers that came with their rewards.

use std::collections::BTreeMap;

use rlhf_graph::{NodeId, RewardId};
use rlhf_plan::job::FAILED;
use serde::{Deserialize, Serialize};

use crate::fault::Result;
use crate::frame::{EpisodeEnd, Frame, Rollout};
use crate::ranks::broadcast_json;
use crate::rollout::RolloutCall;
use crate::rollout::rewards::name;
use crate::setup::Setup;
use crate::value::gather_json;

/// One episode's part of the metrics.
#[derive(Clone, Serialize, Deserialize)]
struct EpisodeMetrics {
    response: usize,
    /// Numbers that are averaged over the episodes that have them.
    numbers: BTreeMap<String, f64>,
    /// Events whose share of all episodes is logged.
    events: Vec<String>,
}

/// Logs the metrics of each environment of a rollout. Collective over the section.
pub fn report(setup: &Setup, sampled: &Rollout, frame: &mut Frame) -> Result<()> {
    let graph = setup.graph;
    let has_episodes = |id: &NodeId| {
        let kind = &graph.dag.node(*id).kind;
        kind.rollout() == Some(sampled.id) && !kind.environments().is_empty()
    };
    let Some(id) = graph.dag.order().find(has_episodes) else {
        return Ok(());
    };

    let call = RolloutCall::of(setup, graph.dag.node(id))?;
    let cases = call.cases_of_prompts(frame)?;
    let group = sampled.infos.len() / cases.len().max(1);
    let mut by_environment = BTreeMap::<RewardId, Vec<usize>>::new();
    for (index, case) in call.cases()?.into_iter().enumerate() {
        let Some(with) = case.with else { continue };
        let responses = (0..sampled.infos.len()).filter(|response| cases[response / group] == index);
        by_environment.entry(with.env).or_default().extend(responses);
    }

    for (env, mut responses) in by_environment {
        responses.sort_unstable();
        report_environment(&name(graph, id, env), sampled, &responses, frame)?;
    }
    Ok(())
}

/// Logs the metrics of some `responses`, whose indices ascend, under a `prefix`.
fn report_environment(prefix: &str, sampled: &Rollout, responses: &[usize], frame: &mut Frame) -> Result<()> {
    let count = responses.len().max(1) as f64;
    let is_reported =
        |response: &usize| sampled.infos[*response].has_metrics && responses.binary_search(response).is_ok();
    let local = sampled.own().filter(|(response, _)| is_reported(response)).filter_map(|(response, held)| {
        let episode = held.episode.as_ref()?;
        let unasked = (episode.end == EpisodeEnd::Unasked).then(|| "unasked".into());
        let events = episode.retried.iter().map(|cause| cause.metric()).chain(unasked).collect();
        Some(EpisodeMetrics { response, numbers: episode.metrics.clone(), events })
    });
    let has_metrics = responses.iter().any(is_reported);
    let mut metrics = match frame.env.shapes.ranks() {
        Some(section) if has_metrics => {
            broadcast_json(section, reduce(gather_json(section, local.collect(), 0)?, count))?
        }
        _ => reduce(local.collect(), count),
    };

    // An agent may return a `failed` of its own.
    let key = if metrics.iter().any(|(key, _)| key == FAILED) { "episodes/failed" } else { FAILED };
    let failed = responses.iter().filter(|response| sampled.infos[**response].has_failed);
    metrics.push((key.into(), failed.count() as f64 / count));
    frame.late_metrics.extend(metrics.into_iter().map(|(key, value)| (format!("{prefix}/{key}"), Some(value))));
    Ok(())
}

/// The mean of each number, and for each event the share of the `count` episodes that had it. Episodes are sorted
/// first, so that rounding does not depend on which ranks held them.
fn reduce(mut episodes: Vec<EpisodeMetrics>, count: f64) -> Vec<(String, f64)> {
    episodes.sort_by_key(|episode| episode.response);
    let mut numbers = BTreeMap::<String, Vec<f64>>::new();
    let mut events = BTreeMap::<String, f64>::new();
    for episode in episodes {
        for (key, value) in episode.numbers {
            numbers.entry(key).or_default().push(value);
        }
        for key in episode.events {
            *events.entry(key).or_default() += 1.0;
        }
    }

    let means = numbers.into_iter().map(|(key, values)| (key, values.iter().sum::<f64>() / values.len() as f64));
    means.chain(events.into_iter().map(|(key, sum)| (key, sum / count))).collect()
}
