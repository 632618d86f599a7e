//! Expressions: operators, calls and their arguments, and the axes of their results.

pub(super) mod args;
mod axes;
mod broadcast;
mod builtin;
mod call;
mod expr;
mod keyed;
mod operator;
pub(super) mod text;
pub(super) mod vocabulary;
