//! One module per subcommand.

pub mod benchmark;
pub mod chat;
pub mod check;
pub mod doc;
pub mod doctor;
pub mod eval;
pub mod explain;
pub mod export;
pub mod fmt;
pub mod graph;
pub mod launch;
pub mod lsp;
pub mod new;
pub mod plan;
pub mod profile;
pub mod push;
pub mod report;
pub mod run;
pub mod sweep;

use rlhf_driver::{Level, Program};
use rlhf_lang::compile::Compiled;

use crate::report::Format;

/// Compiles a program, prints its errors, and drops its other diagnostics.
fn compile(program: &Program) -> Compiled {
    let mut compiled = program.compile();
    compiled.diagnostics.retain(|d| d.level == Level::Error);
    crate::report::print(Format::Human, &compiled.sources, &compiled.diagnostics);
    compiled
}
