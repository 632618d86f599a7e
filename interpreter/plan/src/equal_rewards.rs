//! The rewards and environments that the tasks of a mixture declare alike, and which therefore share their workers and their limit.

use rlhf_graph::{Graph, Reward, RewardId, RewardSource};

/// For each reward and environment, the first that is equal to it. Outside a mixture, that is each one itself.
pub fn first_equals(graph: &Graph) -> Vec<RewardId> {
    let ids = (0..graph.rewards.len() as u32).map(RewardId);
    if graph.mixture.is_none() {
        return ids.collect();
    }

    // The workers of an environment know whether its rewards are read.
    let identities =
        Vec::from_iter(ids.zip(&graph.rewards).map(|(id, reward)| (anonymous(reward), graph.reads_reward(id))));
    let first = |identity| identities.iter().take_while(|earlier| *earlier != identity).count();
    identities.iter().map(|identity| RewardId(first(identity) as u32)).collect()
}

/// A declaration without its name, its place in the source, and its weight in a sum.
fn anonymous(reward: &Reward) -> Reward {
    let mut reward = Reward { name: String::new(), span: Default::default(), ..reward.clone() };
    reward.options.weight = None;
    let (RewardSource::Python { span, .. } | RewardSource::Http { span, .. } | RewardSource::Command { span, .. }) =
        &mut reward.source;
    *span = Default::default();
    reward
}
