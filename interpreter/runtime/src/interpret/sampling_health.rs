//! The signs of health of the step's `generate` calls: entropy, truncated responses, and groups of equal rewards.
//!
//! The entropy is left out for greedy sampling, and if the log-probabilities would need a forward pass of their own.

use rlhf_comm::Combine;
use rlhf_graph::{Node, NodeKind, RolloutId, Sampling, Scope, name_in_mixture};
use tch::Tensor;

use crate::fault::Result;
use crate::frame::{Frame, Rollout};
use crate::rollout::RolloutCall;
use crate::setup::Setup;
use crate::train::has_sampled_logp;
use crate::value::Shapes;

/// Logs them as `CALL.entropy` and so on. Collective over the section.
pub fn log(setup: &Setup, frame: &mut Frame) -> Result<()> {
    let graph = setup.graph;
    for node in graph.order(Scope::Step).into_iter().map(|id| graph.dag.node(id)) {
        let NodeKind::Generate { rollout: id, sampling, .. } = &node.kind else { continue };
        let Some(rollout) = frame.rollouts.get(id) else { continue };

        let mut signs = vec![];
        if sampling.temperature > 0.0 && has_sampled_logp(graph, &node.kind) {
            let name = if node.kind.samplings().all(samples_all_tokens) { "entropy" } else { "surprisal" };
            signs.push((name, mean_surprisal(rollout, &frame.env.shapes)));
        }
        let with_limits = rollout.infos.iter().zip(RolloutCall::of(setup, node)?.limits(frame)?);
        let is_truncated = Vec::from_iter(with_limits.map(|(response, limit)| response.is_truncated(limit)));
        signs.push(("truncated", share(is_truncated.iter().copied())));
        if rollout.group > 1
            && let Some(rewards) = frame.rewards.get(id)
        {
            signs.push(("tied_groups", share(rewards.chunks(rollout.group).map(is_tied))));
        }

        let named = signs.into_iter().map(|(sign, x)| (format!("{}.{sign}", node.name), x.is_finite().then_some(x)));
        frame.late_metrics.extend(named);

        let of_tasks = truncated_by_task(setup, frame, node, *id, &is_truncated)?;
        frame.late_metrics.extend(of_tasks);
    }
    Ok(())
}

/// The metric `TASK.CALL.truncated` of each task of a mixture; none for a task without rows in this batch.
fn truncated_by_task(
    setup: &Setup,
    frame: &Frame,
    node: &Node,
    rollout: RolloutId,
    is_truncated: &[bool],
) -> Result<Vec<(String, Option<f64>)>> {
    let graph = setup.graph;
    let axis = graph.rollout(rollout).rows;
    let Some(table) = setup.table_along(Scope::Step, axis) else { return Ok(vec![]) };
    let rows = frame.data_rows(graph, axis)?;
    let per_row = (is_truncated.len() / rows.len().max(1)).max(1);

    let metric = format!("{}.truncated", graph.written_name(&node.name));
    let shares = graph.mixed_tasks().iter().zip(table.task_rows()).map(|(task, own_rows)| {
        let own = rows.iter().zip(is_truncated.chunks(per_row)).filter(|(row, _)| own_rows.contains(*row));
        let flags = Vec::from_iter(own.flat_map(|(_, flags)| flags.iter().copied()));
        (name_in_mixture(&task.name, &metric), (!flags.is_empty()).then(|| share(flags.into_iter())))
    });
    Ok(shares.collect())
}

/// Whether tokens come from the model's whole distribution. Only then does their surprisal estimate its entropy.
fn samples_all_tokens(sampling: &Sampling) -> bool {
    sampling.top_p.is_none_or(|p| p >= 1.0) && sampling.top_k.is_none() && sampling.min_p.is_none_or(|p| p <= 0.0)
}

/// The mean of −log p over the sampled tokens of all ranks, in nats.
fn mean_surprisal(rollout: &Rollout, shapes: &Shapes) -> f64 {
    let logp = rollout.own().flat_map(|(_, response)| response.logp.iter().skip(response.given));
    let sums = logp.fold([0.0; 2], |[sum, tokens], logp| [sum - f64::from(*logp), tokens + 1.0]);
    let sums = shapes.all_reduce(&Tensor::from_slice(&sums), Combine::Sum);
    sums.double_value(&[0]) / sums.double_value(&[1])
}

fn is_tied(rewards: &[f64]) -> bool {
    let mut scored = rewards.iter().filter(|reward| !reward.is_nan());
    scored.next().is_none_or(|first| scored.all(|reward| reward == first))
}

fn share(flags: impl ExactSizeIterator<Item = bool>) -> f64 {
    let count = flags.len();
    flags.filter(|flag| *flag).count() as f64 / count as f64
}
