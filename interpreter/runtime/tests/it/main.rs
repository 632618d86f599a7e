//! Integration tests of `rlhf-runtime`.

mod data_rows;
mod eval_laws;
mod eval_stdlib;
mod eval_support;
mod expr_conversations;
mod expr_edges;
mod expr_fixtures;
mod expr_laws;
mod expr_reductions;
mod expr_selections;
mod expr_support;
mod family_fixtures;
mod generate;
mod gpu;
mod model;
mod orphans;
mod reward_values;
mod row_evaluator;
mod sharding;
