//! One module per verb.

pub mod benchmark;
pub mod chat;
pub mod check;
pub mod doc;
pub mod eval;
pub mod explain;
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

use rlhf_lang::compile::Compiled;
use rlhf_lang::diag::Level;

use crate::program::Program;
use crate::report::Format;

/// Compiles for a command that only shows something: the errors are printed, and are all the
/// diagnostics that stay.
fn compile(program: &Program, overrides: &[(String, String)]) -> Compiled {
    let mut compiled = program.compile(overrides);
    compiled.diagnostics.retain(|d| d.level == Level::Error);
    crate::report::print(Format::Human, &compiled.sources, &compiled.diagnostics);
    compiled
}
