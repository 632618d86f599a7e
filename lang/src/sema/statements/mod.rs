//! The statements of `step` and `eval`, and the rows that they work on.

mod assertion;
mod batches;
mod body;
mod rows;
mod train;
