//! Repeats every example of the guard in a mixture, where a healthy task comes before it or after it.

use rlhf_formats::eval_row::EvalRow;
use rlhf_graph::{MetricFacts, name_in_mixture};
use rlhf_plan::job::Report;
use rlhf_reports::{Concern, ProgressGuard, Run, TaskConcern, Teaching};

use crate::progress::{balanced, evaluation, iteration};

const EXAMPLE: &str = "example";
const HEALTHY: &str = "healthy";

/// The guard of an example alone, and those of its two mixtures. Every call asserts that they agree.
pub struct MixedGuards {
    alone: ProgressGuard,
    mixed: [ProgressGuard; 2],
}

impl MixedGuards {
    /// `earlier` has the evaluations of a resumed run so far.
    pub fn new(teaching: Teaching, last_iteration: usize, earlier: &[Report]) -> MixedGuards {
        let guard =
            |facts, evals| ProgressGuard::new(teaching, last_iteration, &Run { facts, evals, ..Run::default() });
        let mixed = [[EXAMPLE, HEALTHY], [HEALTHY, EXAMPLE]].map(|tasks| {
            let facts = MetricFacts {
                eval_rewards: tasks.map(|task| name_in_mixture(task, "held_reward")).into(),
                tasks: tasks.map(String::from).into(),
                ..MetricFacts::default()
            };
            guard(facts, earlier.iter().map(mixed_evaluation).collect())
        });
        let facts = MetricFacts { eval_rewards: vec!["held_reward".into()], ..MetricFacts::default() };
        MixedGuards { alone: guard(facts, earlier.to_vec()), mixed }
    }

    pub fn after_iteration(&mut self, report: &Report) -> Vec<Concern> {
        let varied = Vec::from_iter((0..32).map(|response| f64::from(response % 2)));
        let mut mixed = Report { rewards: Default::default(), ..report.clone() };
        for (task, own) in [(EXAMPLE, report), (HEALTHY, &iteration(report.iteration, &varied, 8))] {
            mixed.rewards.extend(own.rewards.iter().map(|(call, spread)| (name_in_mixture(task, call), *spread)));
        }
        agreed(self.alone.after_iteration(report), self.mixed.each_mut().map(|guard| guard.after_iteration(&mixed)))
    }

    pub fn after_evaluation(&mut self, report: &Report, read: impl Fn(usize) -> String) -> Vec<Concern> {
        let mixed = mixed_evaluation(report);
        let read_mixed = |at| rows_in_task(EXAMPLE, &read(at)) + &rows_in_task(HEALTHY, &healthy_evaluation(at).1);
        let found = self.mixed.each_mut().map(|guard| guard.after_evaluation(&mixed, read_mixed));
        agreed(self.alone.after_evaluation(report, &read), found)
    }
}

/// The concerns of the example `alone`, which each mixture must have for that task and for no other.
fn agreed(alone: Vec<TaskConcern>, mixed: [Vec<TaskConcern>; 2]) -> Vec<Concern> {
    let expected = Vec::from_iter(alone.iter().map(|found| (Some(EXAMPLE), found.concern.message())));
    for found in &mixed {
        let without_prefix = |concern: &Concern| concern.message().replace(&name_in_mixture(EXAMPLE, ""), "");
        let found = Vec::from_iter(found.iter().map(|found| (found.task.as_deref(), without_prefix(&found.concern))));
        assert_eq!(found, expected);
    }
    alone.into_iter().map(|found| found.concern).collect()
}

/// The evaluation of a task that forgets a little, so that it is the worse task of most mixtures without being a concern.
fn healthy_evaluation(at: usize) -> (Report, String) {
    evaluation(at, &balanced(|row, label| if at > 0 && row < 10 { "" } else { label }))
}

fn mixed_evaluation(report: &Report) -> Report {
    let mut mixed = Report { iteration: report.iteration, ..Report::default() };
    for (task, own) in [(EXAMPLE, report), (HEALTHY, &healthy_evaluation(report.iteration).0)] {
        mixed.metrics.extend(own.metrics.iter().map(|(name, value)| (name_in_mixture(task, name), *value)));
    }
    mixed
}

fn rows_in_task(task: &str, lines: &str) -> String {
    let renamed = |line: &str| {
        let mut row: EvalRow = serde_json::from_str(line).expect("a line is a row");
        row.data = name_in_mixture(task, "held");
        row.metrics = row.metrics.into_iter().map(|(name, value)| (name_in_mixture(task, &name), value)).collect();
        serde_json::to_string(&row).expect("a row is JSON") + "\n"
    };
    lines.lines().map(renamed).collect()
}
