//! The rules: one file per rule, or per group of rules with the same inputs.

pub mod adapter;
mod answer_format;
pub mod checkpoint;
pub mod columns;
pub mod environment;
pub mod images;
pub mod length;
pub mod nones;
pub mod overlap;
pub mod plain_form;
pub mod python_names;
pub mod reward;
pub mod reward_arguments;
pub mod reward_cheats;
mod reward_columns;
mod reward_context;
mod reward_problems;
pub mod reward_trial;
pub mod row_count;
pub mod template;
pub mod tokenizer;
pub mod turns;
pub mod unchecked;

use rlhf_lang::graph::{Graph, RewardId};

/// Whether only other tasks of the `whole` run call a reward or an environment, and not the one with this `graph`. In a
/// run that only evaluates, the removed step counts as another task.
pub fn is_of_other_tasks([graph, whole]: [&Graph; 2], id: RewardId) -> bool {
    (whole.calls(id) || whole.only_evaluates()) && !graph.calls(id)
}
