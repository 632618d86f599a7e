//! The end of an agent's episode: the roles that are trained, and the turns that get its rewards.
//!
//! The *role* of a turn is the model name in the agent's request. A *side role* is answered but not trained: its turns
//! are later removed from the rollout.

use rlhf_graph::diag::Code;
use rlhf_workers::episodes::{EpisodeFailure, StepResult};

use super::EpisodeRunner;
use crate::fault::Result;
use crate::frame::EpisodeEnd;
use crate::rollout::episode::open_roles::{POLICY, ambiguous_roles};

impl EpisodeRunner<'_> {
    /// Ends an agent's episode: marks its side roles, records why it ended, and assigns its rewards. The episode's
    /// reward goes to the last trained turn. A reward for one role goes to the last turn of that role.
    ///
    /// An agent that ends after a refused request has failed, even if it hides the error. It keeps its reward, which is
    /// that of the model's work so far. R413 if it is unknown which roles have earned the reward.
    pub(super) fn end_agent(&mut self, index: usize, outcome: StepResult) -> Result<()> {
        let has_one_reward = outcome.role_rewards.is_empty();
        if has_one_reward && self.config.is_scored && !outcome.truncated && self.config.leaves_roles_open {
            let roles = self.env.requested_roles(self.id(index));
            if roles.len() > 1 && !roles.contains(POLICY) {
                return Err(ambiguous_roles(&self.env.declared, roles));
            }
        }
        if has_one_reward || !self.env.declared.options.roles.is_empty() {
            self.mark_side_roles(index);
        }
        self.close(index);

        let location = self.location(index);
        let episode = &mut self.episodes[index];
        let mut failure = outcome.rejection.map(EpisodeFailure::rejected);
        match episode.last_trained_turn() {
            // A limit has already ended the episode.
            last if episode.end != EpisodeEnd::Done && (last.is_some() || episode.rewards.is_empty()) => {}
            Some(_) if failure.is_some() => episode.end = EpisodeEnd::Truncated,
            Some(last) if self.progress[index].truncated.contains(&last) => episode.end = EpisodeEnd::Tokens,
            Some(_) => {}
            None => {
                episode.end = EpisodeEnd::Unasked;
                failure.get_or_insert_with(EpisodeFailure::unasked);
            }
        }
        episode.has_failed = failure.is_some();
        self.progress[index].failure = failure.map(|failure| (location, failure));
        if episode.end == EpisodeEnd::Unasked {
            return Ok(());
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
        Ok(())
    }

    /// Marks the side roles: those that `roles:` does not list, or else all but "policy", of which R413 warns.
    ///
    /// An agent that never asks for "policy" has none. It has one role, or its roles share no reward.
    pub(super) fn mark_side_roles(&mut self, index: usize) {
        let has_policy = self.config.leaves_roles_open && self.env.requested_roles(self.id(index)).contains(POLICY);
        let listed = &self.env.declared.options.roles;
        let is_side = |role: &&str| match &listed[..] {
            [] => has_policy && *role != POLICY,
            listed => listed.iter().all(|listed_role| listed_role != role),
        };
        let side = Vec::from_iter(self.episodes[index].roles().filter(is_side).map(String::from));

        if let Some(first) = side.first().filter(|_| has_policy) {
            let predicate = format!("also asks for the model {first:?}, and only the turns of {POLICY:?} are trained");
            let help = format!(
                "the policy answers both; `roles: [{POLICY:?}]` keeps it so, and `roles: [{POLICY:?}, {first:?}]` trains both"
            );
            self.warn_once(Code::SideCall, &predicate, &help);
        }
        self.episodes[index].side_roles.extend(side);
    }
}
