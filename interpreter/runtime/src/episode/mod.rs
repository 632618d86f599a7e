//! Episodes: responses of several turns, between which an environment speaks.

mod play;
mod shared;

use rlhf_text::Message;
use serde::{Deserialize, Serialize};
use tch::Tensor;

use crate::batch::EnvTokens;
use crate::fault::{Fault, Result};
pub(crate) use play::{Play, Setup, Start};
pub(crate) use shared::{Shared, broadcast};

/// What is known of an episode beside the tokens that the model wrote.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Episode {
    /// What `reset` said: it ends the last message of the prompt.
    pub opening: String,
    /// The prompt with that and with the tools.
    pub prompt: Vec<u32>,
    /// One for each turn but the first.
    pub env_tokens: Vec<EnvTokens>,
    /// All that follows the prompt. The model has not read a last reply.
    pub messages: Vec<Message>,
    /// What each turn earned.
    pub rewards: Vec<f64>,
    /// Their sum; `otherwise` also where it failed before its first turn.
    pub reward: f64,
    pub end: End,
    /// Whether a request failed. With functions as tools the model is told, and the episode continues.
    pub has_failed: bool,
}

/// Why an episode ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum End {
    /// The environment said so, or the model called no tool.
    #[default]
    Done,
    /// By a limit of the environment's own.
    Truncated,
    /// By `turns:`.
    Turns,
    /// The model wrote as much as it may.
    Tokens,
    /// A reply did not fit into the model's positions.
    Context,
    /// See R406.
    Failed,
}

impl Episode {
    /// For each of the `tokens` that the model wrote, its turn and what that earned there.
    pub fn by_token(&self, tokens: usize) -> impl Iterator<Item = (usize, f64)> {
        (0..tokens).map(move |at| {
            let turn = self
                .env_tokens
                .partition_point(|env_tokens| env_tokens.before <= at);
            let end = self
                .env_tokens
                .get(turn)
                .map_or(tokens, |env_tokens| env_tokens.before);
            (
                turn,
                if at + 1 == end {
                    self.rewards[turn]
                } else {
                    0.0
                },
            )
        })
    }
}

/// Things on their way to another rank: their JSON, eight bytes to an i64. Such tensors can be joined.
pub(crate) fn packed<T: Serialize>(things: &[T]) -> Result<Tensor> {
    let mut bytes = vec![];
    for thing in things {
        serde_json::to_writer(&mut bytes, thing).map_err(|e| Fault::new(e.to_string()))?;
    }
    bytes.resize(bytes.len().next_multiple_of(8), b' ');
    let numbers = bytes.as_chunks().0.iter().copied().map(i64::from_le_bytes);
    Ok(Tensor::f_from_slice(&numbers.collect::<Vec<_>>())?)
}

pub(crate) fn unpacked<T: for<'d> Deserialize<'d>>(numbers: &Tensor) -> Result<Vec<T>> {
    let bytes: Vec<u8> = Vec::<i64>::try_from(numbers)?
        .into_iter()
        .flat_map(i64::to_le_bytes)
        .collect();
    let things = serde_json::Deserializer::from_slice(&bytes).into_iter();
    things
        .map(|thing| thing.map_err(|e| Fault::new(e.to_string())))
        .collect()
}
