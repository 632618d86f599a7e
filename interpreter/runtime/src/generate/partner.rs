//! The other side of conversations, as the engine sees it: tokens go out, and tokens come back some time later.

use serde::{Deserialize, Serialize};

use crate::fault::Result;

/// Whoever answers the turns of a call's responses. Every `begin` and `answer` leads to one [`Heard`], in any order. Ranks
/// that share a model must hear the same at the same time.
pub trait Partner {
    /// Episodes that may be open at a time, where it has a limit of its own.
    fn seats(&self) -> Option<usize>;

    /// Opens the episode of a response.
    fn begin(&mut self, response: usize);

    /// Takes a turn of the model.
    fn answer(&mut self, response: usize, turn: Spoken);

    /// What has come since the last time, by response.
    fn heard(&mut self, pace: Pace) -> Result<Vec<(usize, Heard)>>;
}

/// A turn of the model.
#[derive(Clone, Copy, Debug)]
pub struct Spoken<'a> {
    pub tokens: &'a [u32],
    /// Whether it ended by an end token or a stop string.
    pub finished: bool,
    /// Tokens that a reply may have; none where the model has written all that it may.
    pub room: Option<usize>,
}

/// Whether the engine has other work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// It has, and must not be kept waiting.
    Busy,
    /// It has none, so a partner waits a moment for news.
    Idle,
}

/// What a partner says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Heard {
    /// The episode begins with this prompt, which leaves room for a token.
    Prompt(Vec<u32>),
    /// The model reads this and then writes again.
    Reply(Vec<u32>),
    /// The episode has ended.
    Over,
}
