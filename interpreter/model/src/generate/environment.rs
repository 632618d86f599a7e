//! The environment of multi-turn rollouts, as a sampler sees it: turns go out as tokens, and observations arrive later.

use std::collections::BTreeSet;

use rlhf_image::ImageId;
use rlhf_image::tokens::images;
use serde::{Deserialize, Serialize};

use crate::fault::Result;

/// Answers the turns of a call's responses. Every `reset`, `step` and `pause` leads to one [`Observation`], in any order. Ranks that
/// share a model must get the same observations at the same time.
pub trait Environment {
    /// Limit on the episodes that are open at a time, if the environment has one.
    fn max_episodes(&self) -> Option<usize>;

    /// Opens the episode of a response, or resumes it.
    fn reset(&mut self, response: usize);

    /// Submits a turn of the model, without waiting for the reply.
    fn step(&mut self, response: usize, turn: Turn);

    /// Pauses an episode in the middle of a turn, because a partial rollout has used up this call's token budget.
    fn pause(&mut self, response: usize);

    /// Takes the observations that have arrived since the last call, by response.
    fn observations(&mut self, load: EngineLoad) -> Result<Vec<(usize, Observation)>>;
}

/// One turn of the model.
#[derive(Clone, Copy, Debug)]
pub struct Turn<'a> {
    pub tokens: &'a [u32],
    /// Whether it ended by an end token or a stop string.
    pub finished: bool,
    /// Token limit of the reply; `None` if the response has reached its own limit.
    pub room: Option<usize>,
}

/// Whether the sampler has other work while it asks for observations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineLoad {
    /// Responses are being decoded: the environment must not block.
    Busy,
    /// Nothing is being decoded: the environment blocks briefly for an observation.
    Idle,
}

/// The environment's answer to a `reset` or a `step`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observation {
    /// The episode's prompt, which leaves at least one position free.
    Prompt(Vec<u32>),
    /// The limits of the next turn. It precedes the observation that begins that turn.
    Limits(TurnLimits),
    /// The full context of an episode that continues after a pause, or whose next turn does not extend the previous
    /// context. `context` holds all tokens after `prompt`. `turn` is the index among the model's sampled tokens at
    /// which the current turn starts.
    Resumed { prompt: Vec<u32>, context: Vec<u32>, turn: usize },
    /// Tokens that the model reads before its next turn.
    Reply(Vec<u32>),
    /// The episode has ended, or is paused.
    Over,
}

impl Observation {
    /// The images in its tokens.
    pub fn images(&self) -> BTreeSet<ImageId> {
        match self {
            Observation::Prompt(tokens) | Observation::Reply(tokens) => images([&tokens[..]]),
            Observation::Resumed { prompt, context, .. } => images([&prompt[..], context]),
            Observation::Limits(_) | Observation::Over => BTreeSet::new(),
        }
    }
}

/// The limits that an agent's request sets on one turn, beside those of the call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnLimits {
    pub max_tokens: Option<usize>,
    pub stop: Vec<String>,
}

impl TurnLimits {
    /// Tokens that a turn of this length may still sample.
    pub fn left(&self, sampled: usize) -> usize {
        self.max_tokens.map_or(usize::MAX, |limit| limit - sampled)
    }
}
