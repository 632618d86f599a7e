//! How the ranks read a resume state that other settings or files have made.
//!
//! A branch has this in `state.json` until it has saved a state of its own. A run that resumes with edited files has it in its job.

use std::collections::{BTreeMap, BTreeSet};

use rlhf_graph::{DataId, Graph, RowOrder, Scope};
use serde::{Deserialize, Serialize};

/// The parts of a state that do not carry over as they are.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Inheritance {
    /// The names of the models, states, pools and datasets that begin as in a new run.
    pub anew: BTreeSet<String>,
    /// The parent's reading of each dataset that the branch reads differently.
    pub former_readings: BTreeMap<String, RowReading>,
    /// The parent's [`task_shares`], if the branch has others. A state before format 10 does not store them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former_shares: Option<Vec<(String, f64)>>,
    /// Whether the responses in flight and their queued batches are dropped.
    pub resamples: bool,
    /// Whether the worst scores so far are those of other rewards.
    pub has_other_rewards: bool,
    /// The frozen models that have another checkpoint.
    pub replaced_models: BTreeSet<String>,
    /// Whether the held-out share is drawn again.
    pub splits_again: bool,
}

/// The settings that decide which row a dataset's cursor points at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowReading {
    /// The dataset's position among those of the step, which seeds its order.
    pub position: usize,
    /// The rows of a batch.
    pub batch: usize,
    /// Whether it has a `where`.
    pub is_filtered: bool,
    /// Whether epochs are shuffled.
    pub order: RowOrder,
}

/// The name and the share of each task that a dataset joins; empty unless it is that of a mixture with `mix=`. If only one task is
/// trained, it is empty too, so that the rows come in the same order as without the watched tasks.
pub fn task_shares(graph: &Graph, data: DataId) -> Vec<(String, f64)> {
    let is_joined = graph.mixture.as_ref().is_some_and(|mixture| mixture.data == data);
    let tasks = graph.trained_tasks().filter(|_| is_joined && graph.trained_tasks().count() > 1);
    tasks.filter_map(|task| Some((task.name.clone(), task.share?))).collect()
}

impl RowReading {
    /// The reading of a dataset, if the step reads it.
    pub fn of(graph: &Graph, data: DataId) -> Option<RowReading> {
        let (position, (_, axis, filter)) = graph.loads(Scope::Step).enumerate().find(|(_, load)| load.0 == data)?;
        Some(RowReading {
            position,
            batch: graph.most(axis).unwrap_or(1),
            is_filtered: filter.is_some(),
            order: graph.order,
        })
    }
}
