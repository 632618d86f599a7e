//! The record of an episode: a response of several turns, between which an environment replies.
//!
//! An *agent* is user code that sends chat requests, and each answered request is a turn. The model name in a request
//! is its *role*. A *thread* is a sequence of turns in which each continues the previous one; an agent may have
//! several. A *side call* is a turn of a role that is not trained.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_text::Message;
use rlhf_workers::cause::Cause;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::batch::EnvTokens;

/// The keys that [`Episode::messages`] adds to the messages of an agent.
const AGENT_KEYS: [&str; 3] = ["thread", "model", "continues"];

/// An episode, apart from the tokens that the model generated. A resume state stores those of a `stale` rollout as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Episode {
    /// The text that `reset` returned, which ends the last message of the prompt.
    pub opening: String,
    /// The messages of an agent's first request, which replace the prompt.
    #[serde(default)]
    pub request: Vec<Message>,
    /// The chat template's variables of each thread, such as its tools; empty if they are those of the prompt.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub variables: Vec<Map<String, Json>>,
    /// The prompt's tokens, with the opening and the tools.
    pub prompt: Vec<u32>,
    /// The environment's reply before each turn but the first.
    #[serde(rename = "told")]
    pub env_tokens: Vec<EnvTokens>,
    /// All messages after the prompt. They may end with a reply of the environment that the model never read.
    ///
    /// The messages of an agent have extra keys. `thread` is the number of the message's thread. `model` is the role,
    /// on sampled messages only. If a thread branches from an earlier turn, its first message has that turn's index as
    /// `continues`.
    pub messages: Vec<Message>,
    /// The reward of each turn.
    pub rewards: Vec<f64>,
    /// The sum of the turns' rewards. An episode that ended by a failure has the environment's `otherwise` value, even
    /// if it had no turn.
    pub reward: f64,
    pub end: EpisodeEnd,
    /// Whether a request failed. With functions as tools the model is told, and the episode continues. An
    /// agent that has ended after a refused request keeps its own reward.
    pub has_failed: bool,
    /// Of a single [turn](Episode::turn): the environment's text before it.
    #[serde(skip)]
    pub observation: String,
    /// The numbers that came with its reward.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metrics: BTreeMap<String, f64>,
    /// The causes for which it was replayed or started again.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub retried: BTreeSet<Cause>,
    /// When it was last started again, counted as [`super::Response::begun_in`] is. No token is older.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted_in: Option<usize>,
    /// The roles of an agent whose turns are left out of the rollout.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub side_roles: BTreeSet<String>,
    /// The place that each turn had before side calls were left out; empty without any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<TurnOrigin>,
}

/// The index of a turn among all that were sampled, and the number of side calls' tokens before it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct TurnOrigin {
    pub turn: usize,
    pub omitted_tokens: usize,
}

/// The reason for which an episode ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EpisodeEnd {
    /// The environment said so, or the model called no tool.
    #[default]
    Done,
    /// By a limit of the environment's own, or by a refused request of an agent.
    Truncated,
    /// By `turns:`.
    Turns,
    /// The response reached its token limit.
    Tokens,
    /// A reply did not fit into the model's positions.
    Context,
    /// See R406.
    Failed,
    /// The agent ended without a turn of the policy.
    Unasked,
    /// The episode was skipped by `where:`.
    Skipped,
}

impl Episode {
    /// The episode of an empty response.
    pub fn skipped() -> Episode {
        Episode { end: EpisodeEnd::Skipped, ..Episode::default() }
    }

    /// The role of each turn of an agent.
    pub fn roles(&self) -> impl Iterator<Item = &str> {
        self.messages.iter().filter_map(|message| message.get("model")?.as_str())
    }

    /// The last turn that is not a side call.
    pub fn last_trained_turn(&self) -> Option<usize> {
        if self.side_roles.is_empty() {
            return self.rewards.len().checked_sub(1);
        }
        Vec::from_iter(self.roles()).iter().rposition(|role| !self.side_roles.contains(*role))
    }

    /// The conversation that an agent's `turn` has read, followed by the message that was sampled in that turn.
    pub fn history(&self, turn: usize) -> Vec<Message> {
        self.marked_history(turn).into_iter().map(|message| message.without(&AGENT_KEYS)).collect()
    }

    /// The [history](Episode::history) of an agent's last trained turn, divided before its first sampled message. In the second
    /// part, an assistant message that the agent has written itself has the weight 0.
    pub fn last_exchange(&self) -> Option<[Vec<Message>; 2]> {
        let history = self.marked_history(self.last_trained_turn().filter(|_| !self.request.is_empty())?);
        let is_sampled = |message: &Message| message.get("model").is_some();
        let (prompt, completion) = history.split_at(history.iter().position(|message| is_sampled(message))?);

        let weighted = |message: &&Message| match message.role() {
            "assistant" if !is_sampled(message) => message.without(&AGENT_KEYS).with("weight", 0),
            _ => message.without(&AGENT_KEYS),
        };
        let prompt = prompt.iter().map(|message| message.without(&AGENT_KEYS));
        Some([prompt.collect(), completion.iter().map(weighted).collect()])
    }

    /// The chat template's variables in the thread of the last turn, unless they are those of the prompt.
    pub fn last_variables(&self) -> Option<&Map<String, Json>> {
        let last = self.messages.iter().rfind(|message| message.get("model").is_some());
        let thread = last.and_then(|message| message.get("thread")?.as_u64());
        self.variables.get(thread.unwrap_or(0) as usize)
    }

    fn marked_history(&self, turn: usize) -> Vec<&Message> {
        let turns = Vec::from_iter(self.messages.split_inclusive(|message| message.get("model").is_some()));
        // The parent of a turn is the turn that it branches from, or else the previous turn of its thread.
        let parent = |&turn: &usize| {
            let first = &turns[turn][0];
            let branched = first.get("continues").and_then(|parent| parent.as_u64()).map(|parent| parent as usize);
            branched
                .or_else(|| turns[..turn].iter().rposition(|earlier| earlier[0].get("thread") == first.get("thread")))
        };

        let path = Vec::from_iter(std::iter::successors(Some(turn), parent));
        let starts_at_first_turn = path.contains(&0);
        let request = if starts_at_first_turn { &self.request[..] } else { &[] };
        request.iter().chain(path.iter().rev().flat_map(|turn| turns[*turn])).collect()
    }

    /// One turn as an episode of its own.
    pub fn turn(&self, turn: usize) -> Episode {
        // An agent may write assistant messages itself. Those have `thread` but no `model`. Without an agent, no
        // message has either key.
        let is_sampled = |message: &Message| {
            message.role() == "assistant" && message.get("thread").is_some() == message.get("model").is_some()
        };
        let replies = match turn {
            0 => &self.request[..],
            _ => self.messages.split(is_sampled).nth(turn).unwrap_or(&self.request),
        };
        let reward = self.rewards.get(turn).copied().unwrap_or(0.0);

        Episode {
            observation: match turn {
                0 if replies.is_empty() => self.opening.clone(),
                _ => Vec::from_iter(replies.iter().map(Message::text)).join("\n"),
            },
            messages: Vec::from_iter(self.messages.iter().filter(|m| is_sampled(m)).nth(turn).cloned()),
            rewards: vec![reward],
            has_failed: self.has_failed,
            reward,
            end: if turn + 1 < self.rewards.len() { EpisodeEnd::Done } else { self.end },
            ..Episode::default()
        }
    }

    /// The turn of each of the `tokens` that the model generated, and the reward there: a turn's reward is on its last token.
    pub fn by_token(&self, tokens: usize) -> impl Iterator<Item = (usize, f64)> {
        (0..tokens).map(move |position| {
            let turn = self.env_tokens.partition_point(|reply| reply.before <= position);
            let end = self.env_tokens.get(turn).map_or(tokens, |reply| reply.before);
            let is_last = position + 1 == end;
            (turn, if is_last { self.rewards[turn] } else { 0.0 })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn episode_deserializes_from_state_format_3() {
        let stored = r#"{"opening":"","prompt":[1],"told":[{"before":2,"tokens":[3]}],"messages":[],
            "rewards":[0.0,1.0],"reward":1.0,"end":"done","has_failed":false}"#;
        let episode: Episode = serde_json::from_str(stored).unwrap();
        assert_eq!(episode.env_tokens[0].tokens, [3]);
    }
}
