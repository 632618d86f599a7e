//! Warnings about the ways in which the episodes of a call have ended.

use super::EpisodeRunner;
use crate::fault::Fault;
use crate::frame::{Episode, EpisodeEnd};

impl EpisodeRunner<'_> {
    pub(super) fn warnings_of_ends(&self) -> Vec<Fault> {
        let (name, is_agent) = (&self.env.declared.name, self.env.declared.options.agent.is_some());
        let (due, mut warnings) = (&self.episodes[..self.config.due], vec![]);
        let all = |holds: fn(&Episode) -> bool| !due.is_empty() && due.iter().all(holds);
        if let Some(location) = &self.diverged {
            let message = format!(
                "`{name}` replied differently when the resumed run replayed its paused episodes, first on {location}"
            );
            let help = "such episodes end with the reward of `otherwise`, or 0; an environment that is deterministic given its seed resumes exactly";
            warnings.push(Fault::code("R406", message).help(help));
        }
        if let Some(e) = self.episodes.iter().position(|episode| episode.end == EpisodeEnd::Context) {
            let (what, help) = if is_agent {
                ("a thread", "such episodes end unfinished; shorten the agent's messages")
            } else {
                (
                    "the reply",
                    "such episodes end unfinished; replies are never truncated, so shorten it in the environment",
                )
            };
            let message = format!(
                "{what} of `{name}` on {} does not fit into the model's {} positions",
                self.location(e),
                self.model.positions
            );
            warnings.push(Fault::code("M119", message).help(help));
        }
        if is_agent && all(|episode| episode.rewards.is_empty()) {
            let help = "its client must use `OPENAI_BASE_URL`, and `tokens:` must exceed its first prompt";
            warnings.push(
                Fault::new(format!("no request of `{name}` was answered, so there is nothing to train on")).help(help),
            );
        } else if self.env.declared.turns > Some(1)
            && all(|episode| episode.end == EpisodeEnd::Tokens && episode.env_tokens.is_empty())
        {
            let message = format!("no episode with `{name}` had a second turn: each used up its tokens in the first");
            let help = "the limit of the response axis is for all turns together; raise it, or end turns with `stop:`";
            warnings.push(Fault::new(message).help(help));
        }
        warnings
    }
}
