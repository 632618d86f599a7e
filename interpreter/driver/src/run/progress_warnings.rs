//! The warnings about a run that is going nowhere: the guard's concerns, with advice in terms of the user's command.

use std::collections::HashMap;
use std::path::PathBuf;

use rlhf_base::eval_rows;
use rlhf_data::Extent;
use rlhf_formats::reward_spread::RewardSpread;
use rlhf_lang::diag::{Code, Diagnostic};
use rlhf_lang::display::number::percent;
use rlhf_lang::graph::{DATA_SOURCE, Graph, MetricFacts, NodeKind, Scope};
use rlhf_lang::settings::Setting;
use rlhf_lang::source::FileId;
use rlhf_plan::job::{Job, Report, SAMPLES};
use rlhf_reports::{Concern, ProgressGuard, Stall, TaskConcern, Teaching, TieLevel};
use serde::Deserialize;

use super::RunSummary;
use crate::{Program, RunDir, shell};

/// The rows of each `eval` block that the guard reads, so that a large evaluation does not hold up the supervisor.
const MAX_ROWS: usize = 2_000;

/// The guard of one launch.
pub struct ProgressWarnings {
    program: Program,
    graph: Graph,
    dir: RunDir,
    /// Absent until the ranks have said how long the run is.
    guard: Option<ProgressGuard>,
    /// Whether a warning has named the truncation of responses as a possible cause of a stall.
    has_named_truncation: bool,
}

impl ProgressWarnings {
    /// `None` for a job that trains nothing, or whose numbers mean nothing.
    pub fn of(program: &Program, job: &Job) -> Option<ProgressWarnings> {
        let trains = job.graph.kinds().any(|kind| matches!(kind, NodeKind::Train(_)));
        (trains && job.only_rank.is_none()).then(|| ProgressWarnings {
            program: program.clone(),
            graph: job.graph.clone(),
            dir: RunDir::new(PathBuf::from(&job.out)),
            guard: None,
            has_named_truncation: false,
        })
    }

    /// Starts the guard, with the reports of a resumed run so far.
    pub fn begin(&mut self, last_iteration: usize, summary: &RunSummary) {
        let earlier = rlhf_reports::Run {
            steps: summary.steps.clone(),
            evals: summary.evals.clone(),
            history: self.dir.history(),
            facts: MetricFacts::of(&self.graph),
            ..Default::default()
        };
        self.guard = Some(ProgressGuard::new(Teaching::of(&self.graph), last_iteration, &earlier));
    }

    /// Notes that the run ends earlier than it had said.
    pub fn end_after(&mut self, iteration: usize) {
        self.guard.iter_mut().for_each(|guard| guard.last_iteration = iteration);
    }

    /// The new warnings, each with the task of a mixture that it is about.
    pub fn after_iteration(&mut self, report: &Report) -> Vec<(Diagnostic, Option<String>)> {
        let concerns = self.guard.as_mut().map_or(vec![], |guard| guard.after_iteration(report));
        concerns.into_iter().map(|concern| (self.diagnostic(&concern), concern.task)).collect()
    }

    pub fn after_evaluation(&mut self, report: &Report) -> Vec<(Diagnostic, Option<String>)> {
        let read = |iteration| first_rows(&self.dir, iteration);
        let concerns = self.guard.as_mut().map_or(vec![], |guard| guard.after_evaluation(report, read));
        concerns.into_iter().map(|concern| (self.diagnostic(&concern), concern.task)).collect()
    }

    /// Whether a rank's warning would only repeat what the guard has said.
    pub fn covers(&self, warning: &Diagnostic) -> bool {
        self.has_named_truncation && warning.code == Code::ResponsesTruncated
    }

    fn diagnostic(&mut self, TaskConcern { task, concern }: &TaskConcern) -> Diagnostic {
        let task = task.as_deref();
        let mut diagnostic = Diagnostic::bare(concern.code(), rlhf_data::in_tasks(task.as_slice(), &concern.message()));
        diagnostic.level = concern.level();
        let help = match concern {
            Concern::Stalled(stall) => self.stall_advice(stall, task),
            Concern::NoGradient { .. } => {
                "add `--inspect 1` to the command, which shows the gradient of the loss at each token".into()
            }
            Concern::ConstantScorer { name, spread } => {
                let names = [name.as_str(), self.graph.written_name(name)];
                if let Some(scorer) = self.graph.rewards.iter().find(|reward| names.contains(&reward.name.as_str())) {
                    diagnostic = diagnostic.label(scorer.span, "");
                }
                self.constant_scorer_advice(spread, task)
            }
            Concern::ConstantAnswer { .. } => self.constant_answer_advice(task),
            Concern::Exploited { .. } => {
                "make the reward as strict as the measure, so that such a response earns nothing; `rlhf report` shows more of them".into()
            }
            Concern::ChosenLessLikely { .. } => self.likelihood_advice(),
        };
        diagnostic.help(help)
    }

    fn stall_advice(&mut self, stall: &Stall, task: Option<&str>) -> String {
        let read_samples = format!("read the responses in {}.", self.dir.path().join(SAMPLES).display());
        let restrain = match self.number_param("beta") {
            Some(0.0) => "a lower `lr=`, or with a KL penalty such as `beta=0.04`",
            _ => "a lower learning rate",
        };
        match stall.level {
            TieLevel::Highest | TieLevel::Mastered if task.is_some() => {
                return "give this task a smaller share with `mix=`, or harder rows".into();
            }
            TieLevel::Highest | TieLevel::Mastered => {
                return "stop the run with Ctrl-C, or train on harder rows".into();
            }
            TieLevel::Mixed => return format!("sampling no longer finds other responses. Start again with {restrain}"),
            TieLevel::Collapsed => {
                return format!("{read_samples} Start again, or go back with `rlhf run --from RUN@N`, with {restrain}");
            }
            TieLevel::SetByPrompt => return format!("{read_samples} Check that the reward depends on the response"),
            TieLevel::Lowest | TieLevel::Undecided => {}
        }

        let mut sentences = vec![read_samples];
        if stall.is_mostly_truncated() {
            self.has_named_truncation = true;
            let share = percent(stall.truncated);
            sentences.push(format!("Raise the limit if a correct response is longer, since {share} were truncated."));
        }
        if stall.level == TieLevel::Undecided {
            sentences.push("If they are all right, the rows are too easy.".into());
        }

        // The reward of nearly all these responses is that of a wrong one, if they are wrong.
        let wrong = if stall.level == TieLevel::Lowest { stall.spread.lowest } else { stall.spread.highest };
        sentences.push(match self.number_param("success") {
            _ if !self.graph.trains_on_given_responses() => {
                format!("If they are all wrong, there is nothing to reinforce. {}", self.cold_start_advice(wrong))
            }
            Some(success) if wrong > success => {
                format!("If they are all wrong, pass `success={wrong}`: they count as correct now, so no demonstration is used")
            }
            _ => "The demonstrations have not led to a better reward yet, so check that the reward accepts one".into(),
        });
        sentences.join(" ")
    }

    fn constant_scorer_advice(&self, spread: &RewardSpread, task: Option<&str>) -> String {
        let advice = "a constant reward teaches the model nothing; check that the responses in samples.jsonl have the format that the reward expects";
        if spread.highest > 0.0 || self.graph.trains_on_given_responses() {
            return advice.into();
        }
        // No response has earned this part of the reward, so even the best total is that of a wrong response.
        let wrong = self.latest_rewards(task).map_or(0.0, |rewards| rewards.highest);
        format!("{advice}. If the model is never right, it has nothing to reinforce. {}", self.cold_start_advice(wrong))
    }

    fn constant_answer_advice(&self, task: Option<&str>) -> String {
        let remedy = if self.graph.trains_on_given_responses() {
            "Check that each prompt has what is needed to tell its answer. If so, train for more `steps=`".into()
        } else {
            // The constant answer is wrong for some prompts, and gets the lowest reward there.
            self.cold_start_advice(self.latest_rewards(task).map_or(0.0, |rewards| rewards.lowest))
        };
        format!("any gain comes only from giving the same answer every time. {remedy}")
    }

    fn latest_rewards(&self, task: Option<&str>) -> Option<RewardSpread> {
        self.guard.as_ref()?.latest_rewards(task)
    }

    fn number_param(&self, name: &str) -> Option<f64> {
        self.graph.params.iter().find(|param| param.name == name)?.value.number()
    }

    fn likelihood_advice(&self) -> String {
        let remedy = match self.number_param("sft_weight") {
            Some(weight) if weight < 1.0 => "`sft_weight=1` adds an SFT loss on them".into(),
            Some(weight) => format!("Try `sft_weight={}`, or a lower `lr=`", 2.0 * weight),
            None => "Add an SFT loss on them, or lower the learning rate".into(),
        };
        format!("the model can get worse even while it ranks the pairs better. {remedy}")
    }

    /// The way to teach the model its first correct responses. It ends with a command, if the run's task allows one.
    /// `wrong` is the reward of a wrong response.
    fn cold_start_advice(&self, wrong: f64) -> String {
        let by_sft = "Train on a few dozen written responses with `rlhf run sft demos=FILE`, and start from that model";
        let is_given = |name: &str| self.program.params.iter().any(|(given, _)| given == name);
        // By default `hpt` expects a wrong response to earn between 0 and 0.5.
        let success = if (0.0..=0.5).contains(&wrong) { String::new() } else { format!(" success={wrong}") };
        let command = format!("rlhf run hpt {}{success}", self.shared_arguments());

        if is_given("task") {
            format!("{by_sft}. Or, if the task has a `demonstration`, train on that too:\n`{command}`")
        } else if is_given("prompts") {
            let column = self.only_further_column();
            let subject = column.as_ref().map_or("a column".into(), |column| format!("the column `{column}`"));
            let argument = shell::quoted(&format!("prompts.demonstration={}", column.as_deref().unwrap_or("COLUMN")));
            format!("{by_sft}. Or, if {subject} has a correct response, train on that too:\n`{command} {argument}`")
        } else {
            by_sft.into()
        }
    }

    /// The arguments of this run that another algorithm takes too: all but the params of the program itself.
    fn shared_arguments(&self) -> String {
        let is_own_param = |name: &str| {
            let mut params = self.graph.params.iter().filter(|param| param.source().is_none() && param.ty != "task");
            let is_declared_here = params.any(|param| param.name == name && param.span.file == FileId(0));
            // The algorithms give `lr` and `beta` different meanings and scales.
            is_declared_here && (Setting::named(name).is_none() || ["lr", "beta"].contains(&name))
        };
        let shared = self.program.params.iter().filter(|(name, _)| !is_own_param(name));
        Vec::from_iter(shared.map(|(name, value)| shell::quoted(&format!("{name}={value}")))).join(" ")
    }

    /// The column of the training rows beside those that the program declares, if there is exactly one.
    fn only_further_column(&self) -> Option<String> {
        let (data, ..) = self.graph.loads(Scope::Step).next()?;
        let data = &self.graph.data[data.0 as usize];
        let files = rlhf_data::data_files(data, &self.program.folder).ok()?;
        let rows = rlhf_data::read_files(&files, Extent::First(1)).ok()?.rows;

        let is_declared = |name: &str| name == DATA_SOURCE || data.columns.iter().any(|column| column.source == name);
        let further = Vec::from_iter(rows.first()?.object.keys().filter(|name| !is_declared(name)));
        let [column] = further[..] else { return None };
        Some(column.clone())
    }
}

/// The field of a stored row that names its `eval` block.
#[derive(Deserialize)]
struct RowOrigin {
    eval: usize,
}

/// The first stored rows of each `eval` block that ran after an iteration.
fn first_rows(dir: &RunDir, iteration: usize) -> String {
    let mut rows_of_block = HashMap::new();
    let is_among_first = |line: &String| {
        let block = serde_json::from_str::<RowOrigin>(line).ok().map(|origin| origin.eval);
        *rows_of_block.entry(block).and_modify(|rows| *rows += 1).or_insert(1) <= MAX_ROWS
    };
    dir.lines(&eval_rows::path("".as_ref(), iteration).to_string_lossy()).filter(is_among_first).collect()
}
