//! Replays finished runs through the guard, and prints what it says and its time as a share of theirs.
//!
//!     bench/guard runs/grpo-1 runs/hpt-1

use std::error::Error;
use std::time::Instant;

use rlhf_base::eval_rows;
use rlhf_driver::RunDir;
use rlhf_lang::graph::MetricFacts;
use rlhf_reports::{ProgressGuard, Run, Teaching};

fn main() -> Result<(), Box<dyn Error>> {
    for path in std::env::args().skip(1) {
        let dir = RunDir::new(&path);
        let graph = dir.program()?.compile().graph.ok_or("the stored program does not compile")?;
        let metrics = dir.metrics()?;
        let read = |iteration| std::fs::read_to_string(eval_rows::path(dir.path(), iteration)).unwrap_or_default();

        let start = Instant::now();
        let untrained = Run { facts: MetricFacts::of(&graph), ..Run::default() };
        let mut guard = ProgressGuard::new(Teaching::of(&graph), metrics.steps.len(), &untrained);
        let mut concerns = vec![];
        for iteration in 0..=metrics.steps.len() {
            let step = iteration.checked_sub(1).map(|index| guard.after_iteration(&metrics.steps[index]));
            let evaluated = metrics.evals.iter().find(|report| report.iteration == iteration);
            let evaluation = evaluated.map(|report| guard.after_evaluation(report, read));
            concerns.extend(step.into_iter().chain(evaluation).flatten().map(|found| (iteration, found.concern)));
        }
        let seconds = start.elapsed().as_secs_f64();

        let step_seconds: f64 = metrics.steps.iter().map(|report| report.total_seconds).sum();
        println!("{path}: {:.1} ms, or {:.3} % of its iterations", 1e3 * seconds, 100.0 * seconds / step_seconds);
        for (iteration, concern) in concerns {
            println!("  {:?} {} after iteration {iteration}: {}", concern.level(), concern.code(), concern.message());
        }
    }
    Ok(())
}
