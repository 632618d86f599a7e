//! `--like RUN`: prompt and response lengths from a run directory.

use std::path::Path;

use rlhf_hub::progress::Observer;
use rlhf_lang::graph::{Graph, NodeKind, Scope};
use rlhf_plan::estimate::lengths::{RolloutLengths, RunLengths};
use rlhf_plan::job::{self, Report};

use crate::{Error, Result, RunDir};

/// Number of final iterations that are averaged for a run that recorded no lengths.
const AVERAGED_ITERATIONS: usize = 8;

/// The lengths read from a run directory.
#[derive(Debug, Default)]
pub struct KnownLengths {
    /// Mean tokens of a prompt.
    pub prompt: Option<f64>,
    /// Mean tokens of a response.
    pub response: Option<f64>,
    /// All lengths of the last iteration, if the run recorded them.
    pub rollouts: Vec<RolloutLengths>,
}

/// Reads the lengths of a run's last iteration. Of an older run only the mean response is known, from its metrics.
pub fn read(path: &Path, observer: &dyn Observer) -> Result<KnownLengths> {
    let run = RunDir::new(path);
    if run.manifest().is_ok_and(|manifest| manifest.only_rank.is_some()) {
        return Err(Error::usage(
            format!("`--like {}`: most lengths of a run with `--only-rank` are synthetic", path.display()),
            "name a run of all ranks, or give a mean length with `--response-tokens`",
        ));
    }

    let mut rollouts = run.json::<RunLengths>(job::LENGTHS).unwrap_or_default().rollouts;
    rollouts.retain(RolloutLengths::is_sound);
    if let Some(first) = rollouts.first().map(RolloutLengths::mean) {
        return Ok(KnownLengths { prompt: Some(first.prompt), response: Some(first.response), rollouts });
    }

    let steps = run.metrics()?.steps;
    let response = run.graph().and_then(|graph| mean_response(&graph, &steps)).ok_or_else(|| {
        Error::usage(
            format!("`--like {}`: the run recorded no response lengths", path.display()),
            "it needs a finished iteration and its program; `--response-tokens` gives a mean length instead",
        )
    })?;
    observer.message(&format!(
        "`{}` has no readable {}: responses are assumed to vary around its mean of {response:.0} tokens",
        path.display(),
        job::LENGTHS
    ));
    Ok(KnownLengths { response: Some(response), ..KnownLengths::default() })
}

/// Estimates the mean tokens per response: the tokens of the last iterations, divided by the responses that the program
/// declares for them. With `rounds:` an iteration may have sampled several batches, which makes the estimate too high.
fn mean_response(graph: &Graph, steps: &[Report]) -> Option<f64> {
    let responses_of_call = |id| {
        let (NodeKind::Generate { rollout, .. } | NodeKind::Answer { rollout, .. }) = &graph.dag.node(id).kind else {
            return None;
        };
        let rollout = graph.rollout(*rollout);
        let axes = rollout.axes().into_iter();
        axes.map(|axis| graph.most(axis).map(|n| n as f64)).product::<Option<f64>>()
    };
    let responses: f64 = graph.order(Scope::Step).into_iter().filter_map(responses_of_call).sum();

    let recent = &steps[steps.len().saturating_sub(AVERAGED_ITERATIONS)..];
    let tokens: f64 = recent.iter().map(|report| report.sampled_tokens as f64 + report.answer_tokens as f64).sum();
    Some(tokens / (responses * recent.len() as f64)).filter(|mean| mean.is_normal())
}
