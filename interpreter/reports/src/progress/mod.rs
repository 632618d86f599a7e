//! The guard that tells when a run is going nowhere, and whether the cause of such a warning has passed.
//!
//! It reads only what a run logs. So a resumed run judges its earlier iterations too, the verdict does not depend on the
//! plan, and the report can repeat it. Each task of a mixture is judged as it would be alone.

mod concern;
mod results;
mod ties;

use std::collections::BTreeSet;

use rlhf_formats::reward_spread::RewardSpread;
use rlhf_graph::diag::{Code, Level};
use rlhf_plan::job::Report;

use crate::diagnostics::RunDiagnostic;
use crate::held_out::HeldOut;
use crate::metrics::Phase;
use crate::run::Run;
use crate::summary::{FIRST_ITERATIONS, LAST_ITERATIONS, mean};
use crate::tasks;
use concern::MOSTLY_TRUNCATED;
pub use concern::{Concern, Stall, TaskConcern, TieLevel};
pub use ties::Teaching;
use ties::TieHistory;

/// The warnings that a summary repeats. A constant answer has its own line there.
const REPEATED_CODES: [Code; 6] = [
    Code::NothingLearnt,
    Code::ConstantReward,
    Code::RewardExploited,
    Code::ChosenLessLikely,
    Code::TrainTestOverlap,
    Code::TrainingFileChanged,
];

/// Follows the reports of a run that trains, and raises each concern once.
pub struct ProgressGuard {
    teaching: Teaching,
    /// The iteration after which the run ends.
    pub last_iteration: usize,
    /// One for each of [`tasks::trained`].
    tasks: Vec<TaskProgress>,
    /// The first and the latest reports, which are all that the comparisons need.
    run: Run,
    /// The last evaluation of an earlier launch, until its rows have been read for `was_constant`.
    before_resuming: Option<Report>,
    /// Each concern of this launch so far, as its task, its code, its level and the name of its scorer, if it has one.
    raised: BTreeSet<(Option<String>, Code, Level, Option<String>)>,
}

struct TaskProgress {
    name: Option<String>,
    ties: TieHistory,
    /// Whether the previous evaluation after training began had one response to nearly all prompts.
    was_constant: bool,
}

impl ProgressGuard {
    /// `earlier` has the facts about the program's metrics, and the reports and the history of a resumed run so far.
    pub fn new(teaching: Teaching, last_iteration: usize, earlier: &Run) -> ProgressGuard {
        // After a change, such as that of a branch, earlier iterations say nothing about the later ones.
        let steps = earlier.history.since_change(Phase::Training, &earlier.steps, usize::MAX);
        let evals = earlier.history.since_change(Phase::Evaluation, &earlier.evals, usize::MAX);

        let start = |name: Option<&str>| TaskProgress {
            name: name.map(String::from),
            ties: TieHistory::default(),
            was_constant: false,
        };
        let mut guard = ProgressGuard {
            teaching,
            last_iteration,
            tasks: tasks::trained(&earlier.facts).map(start).collect(),
            run: Run { facts: earlier.facts.clone(), evals: Vec::from_iter(evals.first().cloned()), ..Run::default() },
            before_resuming: evals.last().cloned(),
            raised: BTreeSet::new(),
        };
        steps.iter().for_each(|report| guard.record(report));
        guard
    }

    /// The new concerns after an iteration.
    pub fn after_iteration(&mut self, report: &Report) -> Vec<TaskConcern> {
        self.record(report);
        let has_rewards = self.tasks.iter().any(|task| task.ties.has_rewards());

        let mut concerns = vec![];
        for TaskProgress { name, ties, .. } in &self.tasks {
            // Without rewards of its own, a task cannot tell whether those of another are to blame for a missing gradient.
            let stall = ties.stall(self.teaching).filter(|_| ties.has_rewards() || !has_rewards);
            let found = stall.into_iter().chain(ties.constant_scorers(self.teaching, self.last_iteration));
            for concern in found.chain(results::chosen_less_likely(&self.run, name.as_deref())) {
                let task = name.clone().filter(|_| !matches!(concern, Concern::NoGradient { .. }));
                concerns.push(TaskConcern { task, concern });
            }
        }
        self.new_among(concerns)
    }

    /// The new concerns after an evaluation. `read` returns the text of the stored rows of an iteration.
    pub fn after_evaluation(&mut self, report: &Report, read: impl Fn(usize) -> String) -> Vec<TaskConcern> {
        if let Some(previous) = self.before_resuming.take().filter(|previous| previous.iteration < report.iteration)
            && self.compare_with_first(&previous, &read)
        {
            for task in self.tasks.iter_mut().filter(|task| self.run.evaluates(&previous, task.name.as_deref())) {
                task.was_constant = results::constant_answer(&self.run, task.name.as_deref()).is_some();
            }
        }
        if !self.compare_with_first(report, &read) {
            return vec![];
        }

        let is_final = report.iteration == self.last_iteration && report.iteration >= LAST_ITERATIONS;
        let mut concerns = vec![];
        for task in self.tasks.iter_mut().filter(|task| self.run.evaluates(report, task.name.as_deref())) {
            let name = task.name.as_deref();

            // A model that learns labels often gives one of them for a while. It stays there if sampling finds no others.
            let constant = results::constant_answer(&self.run, name);
            let is_trapped = self.teaching == Teaching::RewardsOnly && task.ties.is_mostly_tied();
            let is_lasting = task.was_constant || is_trapped || is_final;
            task.was_constant = constant.is_some();

            // If the model never succeeds, it has no gain to explain, and the stall has said why.
            let never_succeeds = matches!(
                task.ties.stall(Teaching::RewardsOnly),
                Some(Concern::Stalled(Stall {
                    level: TieLevel::Lowest | TieLevel::Collapsed | TieLevel::Undecided,
                    ..
                }))
            );

            // An exploit is often one response to all prompts, and then it is the better explanation.
            let about_responses =
                results::exploited(&self.run, name).or(constant.filter(|_| is_lasting && !never_succeeds));
            let found = about_responses.into_iter().chain(results::chosen_less_likely(&self.run, name));
            concerns.extend(found.map(|concern| TaskConcern { task: task.name.clone(), concern }));
        }
        self.new_among(concerns)
    }

    /// A task's rewards in the latest iterations; `None` for a program without a reward.
    pub fn latest_rewards(&self, task: Option<&str>) -> Option<RewardSpread> {
        self.tasks.iter().find(|progress| progress.name.as_deref() == task)?.ties.latest(FIRST_ITERATIONS)
    }

    /// Compares an evaluation with the first one. Returns false if it is the first.
    fn compare_with_first(&mut self, report: &Report, read: impl Fn(usize) -> String) -> bool {
        self.run.evals.truncate(1);
        self.run.evals.push(report.clone());
        let first = self.run.evals[0].iteration;
        if first != report.iteration {
            self.run.held_out = HeldOut::read(&self.run, &[first, report.iteration], read);
        }
        first != report.iteration
    }

    fn record(&mut self, report: &Report) {
        // Earlier versions logged one spread of rewards for all tasks. No later report continues that history, so a stall at its
        // end would stand for ever.
        let has_task_spreads = report.rewards.keys().any(|call| self.run.is_task_metric(call));
        if has_task_spreads && self.tasks.iter().all(|task| task.ties.has_rewards() == task.name.is_none()) {
            self.tasks.iter_mut().for_each(|task| task.ties = TieHistory::default());
        }

        self.tasks.iter_mut().for_each(|task| task.ties.record(report, &self.run.facts, task.name.as_deref()));
        if self.run.steps.len() == FIRST_ITERATIONS + LAST_ITERATIONS {
            self.run.steps.remove(FIRST_ITERATIONS);
        }
        self.run.steps.push(Report {
            iteration: report.iteration,
            metrics: report.metrics.clone(),
            ..Report::default()
        });
    }

    fn new_among(&mut self, mut concerns: Vec<TaskConcern>) -> Vec<TaskConcern> {
        concerns.retain(|TaskConcern { task, concern }| {
            let scorer = if let Concern::ConstantScorer { name, .. } = concern { Some(name.clone()) } else { None };
            self.raised.insert((task.clone(), concern.code(), concern.level(), scorer))
        });
        concerns
    }
}

impl Run {
    /// Whether the end of the run shows that the cause of a warning has passed.
    pub fn has_passed(&self, warning: &RunDiagnostic) -> bool {
        // Earlier versions did not record the task of a mixture's warning, so its cause must have passed in all of them.
        let mut tasks = self.facts.tasks.iter();
        let may_be_any_task = warning.task.is_none() && !self.facts.tasks.is_empty();
        self.has_passed_in(warning, warning.task.as_deref())
            || may_be_any_task && tasks.all(|task| self.has_passed_in(warning, Some(task)))
    }

    fn has_passed_in(&self, warning: &RunDiagnostic, task: Option<&str>) -> bool {
        let Some(code) = Code::parse(&warning.code) else { return false };
        let steps = self.history.since_change(Phase::Training, &self.steps, warning.iteration);
        let first_later = steps.partition_point(|report| report.iteration <= warning.iteration);
        let (earlier_steps, later_steps) = steps.split_at(first_later);
        let ties_of = |steps: &[Report]| TieHistory::of(steps, &self.facts, task);
        let is_evaluated_later =
            self.evals.iter().any(|report| report.iteration > warning.iteration && self.evaluates(report, task));
        let has_later_responses =
            is_evaluated_later && self.held_out.of(task).is_some_and(|result| result.has_sampled_rows);
        let has_later_steps = later_steps.len() >= FIRST_ITERATIONS;

        match code {
            Code::NothingLearnt => {
                // Older runs have not logged the spread of their rewards.
                let is_known =
                    steps.iter().any(|report| !report.rewards.is_empty()) || self.facts.step_rewards.is_empty();
                is_known && ties_of(steps).has_recovered(&ties_of(earlier_steps))
            }
            Code::ConstantReward => ties_of(later_steps).have_all_scorers_varied(),
            Code::ResponsesTruncated => has_later_steps && are_mostly_finished(later_steps),
            Code::ConstantAnswer => has_later_responses && results::constant_answer(self, task).is_none(),
            Code::RewardExploited => has_later_responses && results::exploited(self, task).is_none(),
            // The likelihood of the chosen responses can recover while the model's own answers stay worse, so R433 stands.
            _ => false,
        }
    }

    /// The latest warning of each code and task that a summary repeats, unless its cause has passed.
    pub fn standing_warnings(&self) -> Vec<&RunDiagnostic> {
        let mut codes = BTreeSet::new();
        let is_repeated = |warning: &&RunDiagnostic| REPEATED_CODES.iter().any(|code| warning.code == *code);
        let warnings = self.diagnostics.iter().rev().filter(|diagnostic| diagnostic.level == Level::Warning);
        let latest = warnings.filter(is_repeated).filter(|warning| codes.insert((&warning.code, &warning.task)));
        let mut standing = Vec::from_iter(latest.filter(|warning| !self.has_passed(warning)));

        // A short launch names a constant reward, which a longer one then reports as a stall.
        let stalls = standing.iter().filter(|warning| warning.code == Code::NothingLearnt);
        let stalled_tasks = Vec::from_iter(stalls.map(|warning| warning.task.clone()));
        standing.retain(|warning| warning.code != Code::ConstantReward || !stalled_tasks.contains(&warning.task));
        standing
    }

    /// The standing warnings as lines of a summary.
    pub fn warning_lines(&self) -> Vec<String> {
        let standing = self.standing_warnings();
        let lines_of = |code: &str| {
            let of_code = standing.iter().filter(|warning| warning.code == code).map(|warning| {
                (warning.task.as_deref(), format!("{code} after iteration {}: {}", warning.iteration, warning.message))
            });
            tasks::abridged(of_code.collect())
        };
        let mut seen = BTreeSet::new();
        standing
            .iter()
            .map(|warning| warning.code.as_str())
            .filter(|code| seen.insert(*code))
            .flat_map(lines_of)
            .collect()
    }

    /// Whether the report of an evaluation has any metric of a task. Tasks may be evaluated at different intervals.
    fn evaluates(&self, report: &Report, task: Option<&str>) -> bool {
        report.metrics.keys().any(|name| tasks::owns(&self.facts, task, name))
    }
}

/// Whether every call has had at most half of its responses truncated, on average over the last iterations.
fn are_mostly_finished(steps: &[Report]) -> bool {
    let last = &steps[steps.len().saturating_sub(LAST_ITERATIONS)..];
    let worst_share = |report: &Report| {
        let shares = report.metrics.iter().filter(|(name, _)| name.ends_with(".truncated"));
        shares.filter_map(|(_, share)| *share).reduce(f64::max)
    };
    let shares = Vec::from_iter(last.iter().filter_map(worst_share));
    !shares.is_empty() && mean(&shares) <= MOSTLY_TRUNCATED
}
