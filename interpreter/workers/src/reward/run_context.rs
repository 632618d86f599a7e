//! Arguments that a reward function can request by name, in addition to those that the program declares.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

/// The run's context for a batch of calls.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RunContext {
    /// Token ids of each call's response; empty if no response is scored.
    pub completion_ids: Vec<Vec<u32>>,
    /// Each call's prompt, a text or messages.
    pub prompts: Vec<Json>,
    /// The dataset's path or id.
    pub data_source: String,
    /// The cells of each call's row that are passed without a declaration.
    pub rows: Vec<Arc<Map<String, Json>>>,
    /// The run's progress.
    pub trainer_state: TrainerState,
    /// The seed of the whole batch, for commands and for functions that take lists.
    pub seed: u32,
    /// The seed of each call.
    pub seeds: Vec<u32>,
    /// The texts of each call's response. Missing ones are made from its first argument.
    pub texts: Vec<Option<ResponseTexts>>,
    /// The group of each call, ascending. If empty, all calls are one group.
    #[serde(skip)]
    pub groups: Vec<usize>,
}

/// The forms of a response that a function can take, by the names of its parameters.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResponseTexts {
    /// The text after the thought; empty while that is open.
    pub final_response: String,
    /// The whole turn, with the thought's opening tag even if the prompt has it.
    pub full_response: String,
}

/// A run's progress, with the field names of `transformers.TrainerState`.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct TrainerState {
    /// Epochs so far.
    pub epoch: f64,
    /// Completed iterations.
    pub global_step: usize,
    /// Iterations of the program's schedule.
    pub max_steps: usize,
    /// Total epochs; the last may be partial.
    pub num_train_epochs: usize,
    /// Rows per iteration.
    pub train_batch_size: usize,
}

/// An optional field of a [`RunContext`]. Each takes time to build, so callers check [`super::RewardWorkers::asks`] first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContextField {
    /// [`RunContext::completion_ids`]
    CompletionIds,
    /// [`RunContext::prompts`]
    Prompts,
    /// [`RunContext::rows`]
    Rows,
    /// [`RunContext::texts`]
    Texts,
}

impl ContextField {
    /// The names of the arguments that need this field.
    pub(super) fn names(self) -> &'static [&'static str] {
        match self {
            ContextField::CompletionIds => &["completion_ids"],
            ContextField::Prompts => &["prompts"],
            ContextField::Texts => &["final_response", "full_response"],
            ContextField::Rows => &["data_source", "extra_info", "data_sources", "extra_infos"],
        }
    }
}

impl RunContext {
    /// Appends the context of further calls of the same batch.
    pub(super) fn append(&mut self, other: RunContext) {
        self.completion_ids.extend(other.completion_ids);
        self.prompts.extend(other.prompts);
        self.rows.extend(other.rows);
        self.seeds.extend(other.seeds);
        self.texts.extend(other.texts);
        self.groups.extend(other.groups);
        self.seed = other.seed;
        self.data_source = other.data_source;
        self.trainer_state = other.trainer_state;
    }

    /// The context of a subset of the calls.
    pub fn select(&self, calls: &[usize]) -> RunContext {
        fn pick<T: Clone>(values: &[T], calls: &[usize]) -> Vec<T> {
            calls.iter().filter_map(|i| values.get(*i).cloned()).collect()
        }

        RunContext {
            completion_ids: pick(&self.completion_ids, calls),
            prompts: pick(&self.prompts, calls),
            rows: pick(&self.rows, calls),
            texts: pick(&self.texts, calls),
            groups: pick(&self.groups, calls),
            seed: self.seed,
            seeds: pick(&self.seeds, calls),
            data_source: self.data_source.clone(),
            trainer_state: self.trainer_state.clone(),
        }
    }
}
