//! The declaration of a rollout: its axes.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::AxisId;

/// Prompts with responses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Rollout {
    /// The name it is bound to.
    pub name: String,
    /// The axis of prompts.
    pub rows: AxisId,
    /// Further axes of prompts, when every response of another rollout has its own prompt.
    #[serde(serialize_with = "write_axes", deserialize_with = "read_axes")]
    pub over: Vec<AxisId>,
    /// The axis of responses to one prompt, if any.
    pub group: Option<AxisId>,
    /// The ragged axis of response tokens.
    pub tokens: AxisId,
}

impl Rollout {
    /// The axes of its responses, outermost first.
    pub fn axes(&self) -> Vec<AxisId> {
        [&[self.rows], &self.over[..], self.group.as_slice()].concat()
    }
}

/// The stored form of `over`. Zero or one axis is not stored as a list, to match earlier jobs and their plan
/// fingerprints.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredAxes {
    Single(Option<AxisId>),
    Several(Vec<AxisId>),
}

fn write_axes<S: Serializer>(axes: &[AxisId], serializer: S) -> Result<S::Ok, S::Error> {
    match axes {
        [] | [_] => StoredAxes::Single(axes.first().copied()),
        _ => StoredAxes::Several(axes.to_vec()),
    }
    .serialize(serializer)
}

fn read_axes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<AxisId>, D::Error> {
    Ok(match StoredAxes::deserialize(deserializer)? {
        StoredAxes::Single(axis) => Vec::from_iter(axis),
        StoredAxes::Several(axes) => axes,
    })
}
