//! The `rlhf` command: arguments, signals and terminal output on top of [`rlhf_driver`].
//!
//! It links no libtorch: everything but `run`, `chat`, `eval` and `profile` answers in milliseconds on any machine.

mod args;
mod bug;
mod command;
mod outfile;
mod output;
mod progress;
mod report;
mod signals;
mod terminal;
mod watch;
mod words;

use std::process::ExitCode;

use clap::Parser;
use rlhf_driver::ErrorKind;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::source::Sources;
use serde_json::json;

use args::{Cli, Command};
use report::Format;

/// Tokenising spends a third of its time in the system's allocator.
#[cfg(not(test))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit codes: 0 success, 1 errors in the program or a failed run, 2 usage, 3 a bug in this executable.
fn main() -> ExitCode {
    ExitCode::from(bug::guard(command))
}

fn command() -> u8 {
    let cli = Cli::parse();
    let (format, outcome) = match &cli.command {
        Command::Check(args) => (args.format, command::check::check(args)),
        Command::Fmt(args) => (Format::Human, command::fmt::fmt(args)),
        Command::Graph(args) => (Format::Human, command::graph::graph(args)),
        Command::Plan(args) => (Format::Human, command::plan::plan(args)),
        Command::Report(args) => (Format::Human, command::report::report(args)),
        Command::Chat(args) => (Format::Human, command::chat::chat(args)),
        Command::Benchmark(args) => (Format::Human, command::benchmark::benchmark(args)),
        Command::Push(args) => (Format::Human, command::push::push(args)),
        Command::Run(args) => (Format::Human, command::run::run(args)),
        Command::Launch(args) => (Format::Human, command::launch::launch(args)),
        Command::Profile(args) => (Format::Human, command::profile::profile(args)),
        Command::Eval(args) => (args.format, command::eval::eval(args)),
        Command::Explain(args) => (Format::Human, command::explain::explain(args)),
        Command::Doc(args) => (Format::Human, command::doc::doc(args)),
        Command::New(args) => (Format::Human, command::new::new(args)),
        Command::Lsp => (Format::Human, command::lsp::lsp()),
    };
    let code = outcome.unwrap_or_else(|error| {
        let (sources, diagnostics) = (&error.sources, &error.diagnostics);
        report::print(format, sources, diagnostics);
        match &cli.command {
            Command::Run(args) if args.json => {
                for d in diagnostics {
                    output::object(&report::event(sources, d));
                }
            }
            Command::Plan(args) if args.json => {
                output::object(&json!({ "diagnostics": report::objects(sources, diagnostics) }));
            }
            _ => {}
        }
        if error.kind == ErrorKind::Usage { 2 } else { 1 }
    });
    match output::failure() {
        Some(error) => {
            let incomplete = format!("standard output is incomplete: {error}");
            report::print(
                Format::Human,
                &Sources::default(),
                &[Diagnostic::bare("", incomplete)],
            );
            code.max(1)
        }
        None => code,
    }
}
