//! The record of a rank's changes to its models, which decides what can be saved if a run ends within an iteration.

use std::collections::HashMap;

use rlhf_graph::ModelId;

use crate::fault::Result;
use crate::stop::Stop;

/// The optimizer steps and EMA updates since this process started.
#[derive(Debug, Default)]
pub struct ModelChanges {
    /// Changes by model; none for one whose weights are partly changed.
    counts: HashMap<ModelId, Option<usize>>,
    /// The iteration of the latest change.
    iteration: usize,
    /// The model that the current call has changed.
    in_call: Option<ModelId>,
}

impl ModelChanges {
    /// Commits to the iteration and changes a model, unless the run ends earlier. `change` returns its result, and whether it
    /// changed anything.
    pub(super) fn make<T>(
        &mut self,
        stop: &Stop,
        (model, iteration): (ModelId, usize),
        change: impl FnOnce() -> Result<(T, bool)>,
    ) -> Result<T> {
        if self.iteration < iteration {
            stop.commit(iteration)?;
        }

        let before = self.count(model);
        // The model stays marked as partly changed if `change` fails or unwinds.
        self.counts.insert(model, None);
        let (result, has_changed) = change()?;
        self.counts.insert(model, before.map(|count| count + usize::from(has_changed)));
        if has_changed {
            self.iteration = iteration;
            self.in_call = Some(model);
        }
        Ok(result)
    }

    /// Notes that the current call has ended, and its device is synchronized.
    pub fn end_call(&mut self) {
        self.in_call = None;
    }

    /// Marks the model that an unfinished call has changed as partly changed.
    pub fn distrust_call(&mut self) {
        self.counts.extend(self.in_call.map(|model| (model, None)));
    }

    /// The number of changes to a model; none if one was left unfinished.
    pub fn count(&self, model: ModelId) -> Option<usize> {
        self.counts.get(&model).copied().unwrap_or(Some(0))
    }

    /// The iteration of the latest change; 0 before the first.
    pub fn latest_iteration(&self) -> usize {
        self.iteration
    }
}
