//! The start of the responses of a `generate` call: `where:`, `prefix:` and `keep:`.

use serde::{Deserialize, Serialize};

use super::{ExprRef, NodeKind, RolloutId};

/// The responses that a call makes, and their given beginnings. All expressions are over some axes of the responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Start {
    /// A boolean. Where it is false, the response is empty.
    pub condition: Option<ExprRef>,
    pub prefix: Option<Prefix>,
    /// The most tokens of the prefix that are kept.
    pub keep: Option<ExprRef>,
}

/// The source of the first tokens of responses.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Prefix {
    /// A text, which is continued.
    Text(ExprRef),
    /// The text of an `answer`, with its end token and its limit. Unlike that rollout, it is known for batches that begin early.
    Answer { text: ExprRef, limit: usize },
    /// The responses of another rollout.
    Rollout(RolloutId),
}

impl Start {
    /// Whether every response is sampled from its first token.
    pub fn is_plain(&self) -> bool {
        *self == Start::default()
    }

    /// The expressions that it reads.
    pub fn operands(&mut self) -> impl Iterator<Item = &mut ExprRef> {
        let text = match &mut self.prefix {
            Some(Prefix::Text(text) | Prefix::Answer { text, .. }) => Some(text),
            _ => None,
        };
        self.condition.iter_mut().chain(text).chain(&mut self.keep)
    }

    /// The rollout whose tokens it reads.
    pub fn source(&self) -> Option<RolloutId> {
        match self.prefix {
            Some(Prefix::Rollout(rollout)) => Some(rollout),
            _ => None,
        }
    }
}

impl NodeKind {
    /// The start of a `generate` node's responses; plain for other nodes.
    pub fn start(&self) -> Start {
        match self {
            NodeKind::Generate { start, .. } => *start,
            _ => Start::default(),
        }
    }
}
