//! The rules: one file per rule, or per group of rules with the same inputs.

pub mod adapter;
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
mod reward_columns;
pub mod reward_trial;
pub mod row_count;
pub mod template;
pub mod tokenizer;
pub mod turns;
pub mod unchecked;
