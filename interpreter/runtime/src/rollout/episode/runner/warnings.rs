//! Warnings about the ways in which the episodes of a call have ended.

use rlhf_graph::RewardId;
use rlhf_graph::diag::Code;

use super::EpisodeRunner;
use crate::fault::Fault;
use crate::frame::{Episode, EpisodeEnd};

impl EpisodeRunner<'_> {
    pub(super) fn warnings_of_ends(&self, env: RewardId) -> Vec<Fault> {
        let name = &self.env.declared.name;
        let is_agent = self.env.declared.options.agent.is_some();
        let mut warnings = vec![];
        let all_due = |holds: fn(&Episode) -> bool| self.due(env).next().is_some() && self.due(env).all(holds);

        if let Some(index) = self.episodes.iter().position(|episode| episode.end == EpisodeEnd::Context) {
            let (subject, help) = if is_agent {
                ("a thread", "such episodes end unfinished; shorten the agent's messages")
            } else {
                (
                    "the reply",
                    "such episodes end unfinished; replies are never truncated, so shorten it in the environment",
                )
            };
            let message = format!(
                "{subject} of `{name}` on {} does not fit into the model's {} positions",
                self.location(index),
                self.model.positions
            );
            warnings.push(Fault::code(Code::ContextOverflow, message).help(help));
        }

        if is_agent && all_due(|episode| episode.rewards.is_empty()) {
            let help = "its client must use `OPENAI_BASE_URL` and no cache, and `tokens:` must exceed its first prompt";
            warnings.push(
                Fault::new(format!("no request of `{name}` was answered, so there is nothing to train on")).help(help),
            );
        } else if self.env.declared.turns > Some(1)
            && (!is_agent || self.due_indices(env).any(|index| self.is_at_limit(index)))
            && all_due(|episode| episode.end == EpisodeEnd::Tokens && episode.env_tokens.is_empty())
        {
            let message = format!("no episode with `{name}` had a second turn: each used up its tokens in the first");
            let help = "the limit of the response axis is for all turns together; raise it, or end turns with `stop:`";
            warnings.push(Fault::new(message).help(help));
        }
        warnings
    }
}
