//! The rewards of an iteration by the source of their rows, which in a mixture is their task.

use rlhf_formats::reward_spread::RewardSpread;
use rlhf_graph::{Scope, name_in_mixture};
use rlhf_plan::job::Report;

use crate::fault::Result;
use crate::frame::Frame;
use crate::save::rewards_by_source;
use crate::setup::Setup;

const REWARD: &str = "reward";

/// Reports the mean reward of each source. A task also gets a metric of its own, which is none in a batch without its rows, and the
/// spread of its score, so that a run can tell when that never varies.
pub fn add(setup: &Setup, frame: &Frame, report: &mut Report) -> Result<()> {
    let (rewards, group_size) = rewards_by_source(setup, frame)?;
    for (source, rewards) in &rewards {
        let scored = Vec::from_iter(rewards.iter().filter(|reward| reward.is_finite()));
        if !scored.is_empty() {
            let mean = scored.iter().copied().sum::<f64>() / scored.len() as f64;
            report.sources.insert(source.to_string(), [(REWARD.into(), mean)].into());
        }
    }

    let has_rewards = setup.graph.rewards_in(Scope::Step).next().is_some();
    for task in setup.graph.mixed_tasks().iter().filter(|_| has_rewards) {
        let mean = report.sources.get(&task.name).map(|metrics| metrics[REWARD]);
        report.metrics.insert(name_in_mixture(&task.name, REWARD), mean);
        let spread = rewards.get(task.name.as_str()).and_then(|rewards| RewardSpread::of(rewards, group_size));
        report.scorers.extend(spread.map(|spread| (name_in_mixture(&task.name, "score"), spread)));
    }
    Ok(())
}
