//! The start of the responses of a `generate` call: `where:`, `prefix:` and `keep:`.

use serde::{Deserialize, Serialize};

use super::{ExprRef, NodeKind, RolloutId};

/// Which responses a call samples, and the prefix that each begins with. All expressions broadcast to the responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Start {
    /// A boolean. Where it is false, the response is empty.
    pub condition: Option<ExprRef>,
    pub prefix: Option<Prefix>,
    /// Maximum number of prefix tokens to keep.
    pub keep: Option<ExprRef>,
}

/// The source of the first tokens of responses.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Prefix {
    /// A text, which is continued.
    Text(ExprRef),
    /// The text of an `answer`, with EOS appended and truncated to `limit` tokens. The text is used instead of the
    /// `answer`'s rollout, since it is also available for batches that `stale:` samples ahead.
    Answer { text: ExprRef, limit: usize },
    /// The responses of another rollout.
    Rollout(RolloutId),
}

impl Start {
    /// Whether every response is sampled from its first token.
    pub fn is_plain(&self) -> bool {
        *self == Start::default()
    }

    /// The expressions of `where:`, `prefix:` and `keep:`.
    pub fn operands(&mut self) -> impl Iterator<Item = &mut ExprRef> {
        let text = match &mut self.prefix {
            Some(Prefix::Text(text) | Prefix::Answer { text, .. }) => Some(text),
            _ => None,
        };
        self.condition.iter_mut().chain(text).chain(&mut self.keep)
    }

    /// The rollout that supplies the prefix, if any.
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
