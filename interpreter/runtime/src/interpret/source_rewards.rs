//! The rewards of an iteration by the source of their rows, which in a mixture is their task, and each task's part in the updates.

use rlhf_graph::{NodeKind, Scope, name_in_mixture};
use rlhf_plan::job::{Report, TASK_REWARD, TRAINED_SHARE};

use crate::fault::Result;
use crate::frame::Frame;
use crate::save::rewards_by_source;
use crate::setup::Setup;

/// Reports the mean reward of each source. A task also gets a metric of its own, which is none in a batch without its rows.
pub fn add(setup: &Setup, frame: &Frame, report: &mut Report) -> Result<()> {
    for (source, rewards) in rewards_by_source(setup, frame)? {
        let scored = Vec::from_iter(rewards.iter().filter(|reward| reward.is_finite()));
        if !scored.is_empty() {
            let mean = scored.iter().copied().sum::<f64>() / scored.len() as f64;
            report.sources.insert(source.to_string(), [(TASK_REWARD.into(), mean)].into());
        }
    }

    let has_rewards = setup.graph.rewards_in(Scope::Step).next().is_some();
    for task in setup.graph.trained_tasks().filter(|_| has_rewards) {
        let mean = report.sources.get(&task.name).map(|metrics| metrics[TASK_REWARD]);
        report.metrics.insert(name_in_mixture(&task.name, TASK_REWARD), mean);
    }
    add_trained_shares(setup, frame, report)
}

/// Reports the share of each task in the rows of the first `train` block that reads the mixture; none if it has kept no row.
fn add_trained_shares(setup: &Setup, frame: &Frame, report: &mut Report) -> Result<()> {
    let graph = setup.graph;
    let trained_axes = graph.order(Scope::Step).into_iter().filter_map(|id| match &graph.dag.node(id).kind {
        NodeKind::Train(train) => train.over.or(frame.rows.keys().next().copied()),
        _ => None,
    });
    let mut with_tasks =
        trained_axes.filter_map(|axis| Some((axis, setup.table_along(Scope::Step, axis)?.task_rows())));
    let Some((axis, task_rows)) = with_tasks.find(|(_, task_rows)| !task_rows.is_empty()) else { return Ok(()) };

    let trained = frame.data_rows(graph, axis)?;
    for (task, rows) in graph.mixed_tasks().iter().zip(task_rows).filter(|(task, _)| !task.is_watched()) {
        let own = trained.iter().filter(|row| rows.contains(row)).count();
        let share = (!trained.is_empty()).then(|| own as f64 / trained.len() as f64);
        report.metrics.insert(name_in_mixture(&task.name, TRAINED_SHARE), share);
    }
    Ok(())
}
