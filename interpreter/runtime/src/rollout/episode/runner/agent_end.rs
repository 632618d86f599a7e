//! The end of an agent's episode: the roles that are trained, and the turns that get its rewards.
//!
//! The *role* of a turn is the model name in the agent's request. A *side role* is answered but not trained: its turns
//! are later removed from the rollout.

use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_workers::episodes::{EpisodeFailure, StepResult};

use super::EpisodeRunner;
use crate::frame::EpisodeEnd;

/// The model that the agent's server lists.
const POLICY: &str = "policy";

impl EpisodeRunner<'_> {
    /// Ends an agent's episode: marks its side roles, records why it ended, and assigns its rewards. The episode's
    /// reward goes to the last trained turn. A reward for one role goes to the last turn of that role.
    pub(super) fn end_agent(&mut self, index: usize, outcome: StepResult) {
        if outcome.truncated {
            self.mark_side_roles_of_unscored(index);
        } else if outcome.role_rewards.is_empty() || !self.env.declared.options.roles.is_empty() {
            self.mark_side_roles(index);
        }
        self.close(index);

        let episode = &mut self.episodes[index];
        match episode.last_trained_turn() {
            // A limit has already ended the episode.
            last if episode.end != EpisodeEnd::Done && (last.is_some() || episode.rewards.is_empty()) => {}
            Some(last) if self.progress[index].truncated.contains(&last) => episode.end = EpisodeEnd::Tokens,
            Some(_) => {}
            None => {
                episode.end = EpisodeEnd::Unasked;
                episode.has_failed = true;
                self.progress[index].failure = Some((self.location(index), EpisodeFailure::unasked()));
                return;
            }
        }

        episode.metrics = outcome.metrics;
        for (role, reward) in &outcome.role_rewards {
            let last = Vec::from_iter(episode.roles()).iter().rposition(|turn_role| turn_role == role);
            if let Some(turn) = last
                && !episode.side_roles.contains(role)
            {
                episode.rewards[turn] += reward;
                episode.reward += reward;
            }
        }
        let otherwise = self.env.declared.otherwise.as_ref().and_then(|value| value.number());
        let reward = if outcome.truncated { otherwise.unwrap_or(outcome.reward) } else { outcome.reward };
        self.add_reward(index, reward);
    }

    /// Marks the side roles of an episode that returned no reward. If there is neither a `roles:` option nor a role
    /// named "policy", nothing is marked: the roles may be players, each of which would have had a reward.
    pub(super) fn mark_side_roles_of_unscored(&mut self, index: usize) {
        if !self.env.declared.options.roles.is_empty() || self.episodes[index].roles().any(|role| role == POLICY) {
            self.mark_side_roles(index);
        }
    }

    /// Marks the roles that `roles:` does not list as side roles.
    ///
    /// Without `roles:`, all roles are trained if the program tells them apart. Otherwise only "policy", or else the
    /// first role, is trained, and R413 warns of the others.
    fn mark_side_roles(&mut self, index: usize) {
        let declared = &self.env.declared;
        let listed = &declared.options.roles;
        let episode = &self.episodes[index];
        let main = episode.roles().find(|role| *role == POLICY).or(episode.roles().next()).unwrap_or(POLICY);
        let is_trained = |role: &str| match &listed[..] {
            [] => self.config.reads_roles || role == main,
            listed => listed.iter().any(|listed_role| listed_role == role),
        };
        let side = Vec::from_iter(episode.roles().filter(|role| !is_trained(role)).map(String::from));

        if let Some(first) = side.first()
            && listed.is_empty()
        {
            let message = format!(
                "`{}` also asks for the model {first:?}, and only the turns of {main:?} are trained",
                declared.name
            );
            let help = format!(
                "the policy answers both; `roles: [{main:?}]` keeps it so, and `roles: [{main:?}, {first:?}]` trains both"
            );
            self.env.warnings.push(Diagnostic::warning(Code::SideCall, declared.span, message).help(help));
        }
        self.episodes[index].side_roles.extend(side);
    }
}
