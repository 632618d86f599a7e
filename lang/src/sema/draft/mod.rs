//! The graph under construction: how expressions are added to it, and the passes that complete it.

mod emit;
pub(crate) mod finish;
mod fold;
pub(super) mod inspection;
pub(crate) mod loss_terms;
mod metric_calls;
pub(super) mod size;
pub(crate) mod unscored;
