//! Checks, plans and trains a program through the library, stopping and resuming it once on the way.
//!
//! `RLHF_RANK=target/quick/rlhf-rank cargo run --profile quick -p rlhf-driver --example train -- grpo base=path/to/model`

use std::path::PathBuf;

use rlhf_driver::{CheckOptions, Event, PlanOptions, Program, RunDir, RunOptions, Status};

fn main() -> rlhf_driver::Result<()> {
    let mut args = std::env::args().skip(1);
    let mut program = Program::open(&args.next().unwrap_or("grpo".into()))?;
    for arg in args {
        let (name, value) = arg.split_once('=').expect("params are name=value");
        program = program.with_param(name, value);
    }
    println!("trained: {}", train(&program, &RunOptions::default())?.display());
    Ok(())
}

/// Trains a program and returns the directory of its model.
pub fn train(program: &Program, options: &RunOptions) -> rlhf_driver::Result<PathBuf> {
    for diagnostic in rlhf_driver::check(program, &CheckOptions::default())?.diagnostics {
        println!("{}: {}", diagnostic.code, diagnostic.message);
    }

    let plan = rlhf_driver::plan(program, &PlanOptions::default())?;
    println!("about {:.1} s per iteration", plan.seconds_per_iteration());

    let mut run = rlhf_driver::start(program, options)?;
    while let Some(event) = run.next() {
        if let Event::Iteration(report) = event {
            println!("iteration {}: {:?}", report.iteration, report.metrics);
            run.stop();
        }
    }
    let summary = run.wait()?;
    let dir = RunDir::new(&summary.dir);
    if summary.status == Status::Stopped && dir.is_resumable() {
        println!("resuming after {} iterations", summary.steps.len());
        rlhf_driver::resume(dir.path(), options)?.wait()?;
    }

    println!("{} iterations in all", dir.metrics()?.steps.len());
    dir.model()
}
