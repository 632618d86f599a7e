//! The `.rlhf` language: text → tree → graph.
//!
//! The crate is pure: it does not read files, the clock or the environment, print, or use libtorch. Texts come in,
//! plain values go out, so the same code serves the command line, an editor and every rank.

extern crate alloc;

pub mod compile;
mod edit;
pub mod expression;
pub mod facts;
pub mod fix;
pub mod fmt;
pub mod ide;
pub mod lint;
pub mod overrides;
mod pattern;
pub mod plan;
pub mod reference;
mod sema;
pub mod settings;
mod spelling;
pub mod syntax;

pub use compile::{Compiled, Expression, Input, Request, compile, compile_expression};
pub use rlhf_graph::{self as graph, diag, display, source};

use syntax::ast;
