//! What the run gives to functions that ask for it by name, beside the arguments that a program declares.

use std::ops::Range;
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Map, Value as Json};

/// Where a batch of calls stands in the run.
#[derive(Clone, Debug, Default)]
pub struct Setting {
    /// The tokens of the response that each call scores; empty where none is scored.
    pub completion_ids: Vec<Vec<u32>>,
    /// Its prompt, a text or messages.
    pub prompts: Vec<Json>,
    /// The path or the id of the data set.
    pub data_source: String,
    /// The cells of each call's row that are passed without a declaration.
    pub rows: Vec<Arc<Map<String, Json>>>,
    /// How far the run is.
    pub trainer_state: Progress,
}

/// How far a run is, by the names of `transformers.TrainerState`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Progress {
    /// Passes over the data.
    pub epoch: f64,
    /// Iterations that are done.
    pub global_step: usize,
    /// Iterations of the program's schedule.
    pub max_steps: usize,
    /// Passes over the data in all, the last one perhaps in part.
    pub num_train_epochs: usize,
    /// Rows of an iteration.
    pub train_batch_size: usize,
}

/// A part of a setting that a function can ask for. Each costs time, so whoever makes a setting asks
/// before, by [`super::Pool::asks`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// [`Setting::completion_ids`]
    CompletionIds,
    /// [`Setting::prompts`]
    Prompts,
    /// [`Setting::rows`]
    Rows,
}

impl Part {
    /// The arguments that are made of it.
    pub(super) fn names(self) -> &'static [&'static str] {
        match self {
            Part::CompletionIds => &["completion_ids"],
            Part::Prompts => &["prompts"],
            Part::Rows => &["data_source", "extra_info", "data_sources", "extra_infos"],
        }
    }
}

/// The setting of some of the calls.
#[derive(Serialize)]
pub(crate) struct Given<'s> {
    completion_ids: &'s [Vec<u32>],
    prompts: &'s [Json],
    data_source: &'s str,
    rows: &'s [Arc<Map<String, Json>>],
    trainer_state: &'s Progress,
}

impl Setting {
    /// The setting of some of the calls.
    pub(super) fn select(&self, calls: &[usize]) -> Setting {
        fn some<T: Clone>(all: &[T], calls: &[usize]) -> Vec<T> {
            calls.iter().filter_map(|i| all.get(*i).cloned()).collect()
        }
        Setting {
            completion_ids: some(&self.completion_ids, calls),
            prompts: some(&self.prompts, calls),
            rows: some(&self.rows, calls),
            data_source: self.data_source.clone(),
            trainer_state: self.trainer_state.clone(),
        }
    }

    pub(super) fn of(&self, calls: Range<usize>) -> Given<'_> {
        Given {
            completion_ids: self.completion_ids.get(calls.clone()).unwrap_or_default(),
            rows: self.rows.get(calls.clone()).unwrap_or_default(),
            prompts: self.prompts.get(calls).unwrap_or_default(),
            data_source: &self.data_source,
            trainer_state: &self.trainer_state,
        }
    }
}
