//! The `rlhf` command: arguments, signals and terminal output on top of [`rlhf_driver`].
//!
//! It links no libtorch: everything but `run`, `sweep`, `chat`, `export`, `eval`, `profile` and `doctor` answers in milliseconds on any machine.

mod args;
mod bug;
mod command;
#[cfg(test)]
mod manual;
mod outfile;
mod output;
mod progress;
mod report;
mod signals;
mod terminal;
mod watch;
mod words;

use std::process::ExitCode;

use rlhf_driver::ErrorKind;
use rlhf_lang::diag::{Diagnostic, NO_CODE};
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
    let cli = Cli::from_arguments();
    let outcome = match &cli.command {
        Command::Check(args) => command::check::check(args),
        Command::Fmt(args) => command::fmt::fmt(args),
        Command::Graph(args) => command::graph::graph(args),
        Command::Plan(args) => command::plan::plan(args),
        Command::Report(args) => command::report::report(args),
        Command::Chat(args) => command::chat::chat(args),
        Command::Benchmark(args) => command::benchmark::benchmark(args),
        Command::Export(args) => command::export::export(args),
        Command::Push(args) => command::push::push(args),
        Command::Run(args) => command::run::run(args),
        Command::Sweep(args) => command::sweep::sweep(args, &cli.arguments),
        Command::Launch(args) => command::launch::launch(args),
        Command::Setup(args) => command::setup::setup(args),
        Command::Profile(args) => command::profile::profile(args),
        Command::Doctor(args) => command::doctor::doctor(args),
        Command::Eval(args) => command::eval::eval(args),
        Command::Explain(args) => command::explain::explain(args),
        Command::Doc(args) => command::doc::doc(args),
        Command::New(args) => command::new::new(args),
        Command::Lsp => command::lsp::lsp(),
    };

    let code = outcome.unwrap_or_else(|error| {
        let sources = &error.sources;
        let diagnostics = &error.diagnostics;
        match &cli.command {
            Command::Check(args) => report::print(args.format, sources, diagnostics),
            Command::Eval(args) => report::print(args.format, sources, diagnostics),
            Command::Run(args) => command::run::show(&error, args, None),
            Command::Sweep(args) => command::sweep::show(&error, args),
            _ => report::print(Format::Human, sources, diagnostics),
        }
        if matches!(&cli.command, Command::Plan(args) if args.json) {
            output::object(&json!({ "diagnostics": report::objects(sources, diagnostics) }));
        }
        if error.kind == ErrorKind::Usage { 2 } else { 1 }
    });

    let Some(error) = output::failure() else {
        return code;
    };
    let message = format!("standard output is incomplete: {error}");
    report::bare(Diagnostic::bare(NO_CODE, message));
    code.max(1)
}
