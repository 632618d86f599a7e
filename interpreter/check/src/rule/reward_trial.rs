//! D313 and R403: a Python or command reward that is never positive for the gold answer, fails on it, or returns none.
//!
//! The *gold answer* is the correct answer in a row of the data. A *trial* calls the reward on rows with their gold
//! answers in place of sampled responses, which a working reward should score well. If the data has no gold answers, a
//! trial at most imports the reward.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use rlhf_data::{Extent, Row};
use rlhf_lang::diag::{Code, Diagnostic, Level};
use rlhf_lang::graph::{Elem, Reward, RewardSource};
use rlhf_plan::estimate::work::RewardTime;
use rlhf_text::row::Scalar;
use rlhf_workers::process::UserCode;
use rlhf_workers::reward::{Python, ResultKind, RewardWorkers, argument};
use serde_json::Value as Json;

use super::reward_cheats::answer_columns;
use super::reward_columns::{self, RewardColumns};
use super::reward_context::RewardContext;
use crate::data_cache::RowLoader;
use crate::finding::{Finding, Subject};
use crate::view::{Argument, RewardCall, View};

/// Rows tried by a quick check.
const QUICK_ROWS: usize = 64;
/// Time for the further rows of each dataset before a run, in which a row that fails would count as answered wrongly.
pub const TIME_BEFORE_RUN: Duration = Duration::from_secs(1);
/// Calls between two checks of the time limit.
const CALLS_PER_CHUNK: usize = 8;
/// A reward that takes longer to call is left to the run.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an import, which may load large packages. It does not count for the calls.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(120);

/// The response with which the type of a result is tried.
const MADE_UP_RESPONSE: &str = "42";
/// Time for a trial on all rows.
const TIME_FOR_ALL: Duration = Duration::from_secs(60);
/// Last words of the name of a column that identifies a problem, and is no answer to it.
const IDENTIFIERS: [&str; 5] = ["id", "idx", "index", "seed", "uid"];
/// Usual names of the column with the gold answer.
const GOLD: [&str; 7] = ["answer", "solution", "label", "gold", "reference", "expected", "truth"];

/// Whether a column is named like one of gold answers.
pub(super) fn is_gold(column: &str) -> bool {
    let column = column.to_lowercase();
    GOLD.iter().any(|gold| column.contains(gold))
}

/// The outcome of trying a reward.
#[derive(Debug)]
pub enum Trial {
    /// The reward works.
    Sound,
    /// The reward failed, or was never positive.
    Wrong(Finding),
    /// The reward did not load, was too slow, or there is no Python; a later check may learn more.
    Inconclusive(Finding),
}

/// A reward's workers, started on first use. All trials of the reward share them, since an import can take many seconds.
pub struct TrialWorkers<'a> {
    reward: &'a Reward,
    folder: &'a Path,
    /// The Python executable. Finding it starts a process, so that waits for the first use too.
    python: &'a dyn Fn() -> String,
    started: OnceCell<Result<RewardWorkers, EarlyEnd>>,
    /// Whether any trial had gold answers.
    has_gold: Cell<bool>,
    /// The reward's columns by the datasets of a call. Finding them takes a pass over the rows.
    pub(super) columns: RefCell<BTreeMap<Vec<usize>, rlhf_base::Result<Rc<RewardColumns>>>>,
}

impl<'a> TrialWorkers<'a> {
    pub fn new(reward: &'a Reward, folder: &'a Path, python: &'a dyn Fn() -> String) -> Self {
        TrialWorkers {
            reward,
            folder,
            python,
            started: OnceCell::new(),
            has_gold: Cell::new(false),
            columns: RefCell::default(),
        }
    }

    /// The workers of a reward that takes columns by name, if they start.
    pub(super) fn with_columns(&self) -> Option<&RewardWorkers> {
        if self.reward.options.columns { self.get().ok() } else { None }
    }

    /// The workers, if they start.
    pub fn started(&self) -> Option<&RewardWorkers> {
        self.get().ok()
    }

    fn get(&self) -> Result<&RewardWorkers, EarlyEnd> {
        let started = self.started.get_or_init(|| {
            let python = (self.python)();
            EarlyEnd::of("its import", IMPORT_TIMEOUT, || start_workers(self.reward, self.folder, &python))
        });
        started.as_ref().map_err(Clone::clone)
    }
}

/// Whether a trial of this call has gold answers to score, or columns to find. Otherwise it at most imports the reward.
pub fn needs_rows(view: &View, scoring: &RewardCall, reward: &Reward) -> bool {
    reward.options.columns || gold(view, scoring, reward).is_some()
}

/// Calls the reward with the gold answer as the response: on the first [`QUICK_ROWS`], or on all that [`TIME_FOR_ALL`] allows.
/// With `spare_time`, a quick trial continues for that long, and also covers the held-out rows.
pub fn check(
    view: &View,
    scoring: &RewardCall,
    workers: &TrialWorkers,
    loader: &mut RowLoader,
    extent: Extent,
    spare_time: Duration,
) -> Trial {
    let reward = workers.reward;
    let place = Subject::Reward(scoring.reward.0 as usize);
    let columns = match reward_columns::find(view, scoring, workers, loader) {
        Ok(columns) => columns,
        Err(missing) => return Trial::Wrong(Finding::from_diagnostic(*missing, place)),
    };
    let context_of = |column, data| RewardContext::new(view, scoring, (column, data)).with_columns(columns.clone());

    // The gold column is an argument in the program, or else one that the Python function takes by name.
    let undeclared = || {
        let data = *scoring.data.first()?;
        let name = columns.gold.as_ref().or_else(|| {
            let candidates =
                answer_columns(view.calls.get(response(scoring)?)?, Vec::from_iter(columns.taken.keys().cloned()));
            let head = loader.head(data)?;
            let workers = workers.with_columns().filter(|_| reward.secrets.is_empty())?;
            let mut taken = columns.taken.keys().filter(|name| candidates.contains(name));
            taken.find(|name| context_of(name.as_str(), data).prefers_gold(scoring, workers, &head.rows))
        })?;
        Some((name.as_str(), name.as_str(), data))
    };
    let Some((name, source, data)) = gold(view, scoring, reward).or_else(undeclared) else {
        return try_import(workers, place);
    };
    // Other rules report a dataset that is missing or unreadable.
    let Some(head) = loader.head(data) else { return Trial::Sound };
    workers.has_gold.set(true);

    // A reward with secrets probably calls a service that bills its calls.
    let spare_time = if reward.secrets.is_empty() { spare_time } else { Duration::ZERO };
    let trial = GoldTrial { scoring, workers, extent, spare_time };
    let mut context = context_of(source, data);
    let mut stats = TrialStats::default();
    let mut early_end = trial.run(&context, data, loader, &mut stats);

    // A bare answer need not score if the reward reads another format.
    let is_unscored = early_end.as_ref().map_or(!stats.is_informative, |end| matches!(end, EarlyEnd::Failed(_)));
    if is_unscored
        && (stats.rows > 0 || early_end.is_some())
        && let Some(started) = workers.started()
    {
        context.format = context.better_format(scoring, started, &head.rows);
        if context.format.is_some() {
            stats = TrialStats { is_informative: true, ..TrialStats::default() };
            early_end = trial.run(&context, data, loader, &mut stats);
        } else if early_end.is_none() {
            // 0 is the best value of a negative distance.
            stats.is_informative = context.prefers_gold(scoring, started, &head.rows);
        }
    }

    for &other in scoring.data.iter().filter(|other| **other != data && !spare_time.is_zero()) {
        let mut of_other = context_of(source, other);
        of_other.format.clone_from(&context.format);
        early_end = early_end.or_else(|| {
            let end = trial.run(&of_other, other, loader, &mut TrialStats::default())?;
            let EarlyEnd::Failed(mut failed) = end else { return None };
            failed.message += &format!(" (in `{}`)", view.data[other].name);
            Some(EarlyEnd::Failed(failed))
        });
    }

    let timeout = trial.timeout();
    match early_end {
        Some(EarlyEnd::Failed(mut failed)) => {
            // A column such as `tests` may be the reward's only argument, and yet be no answer.
            let is_answer = |started| is_gold(name) || context.prefers_gold(scoring, started, &head.rows);
            if workers.started().is_some_and(|started| !is_answer(started)) {
                failed.level = Level::Warning;
            }
            failure(*failed, place, name, reward)
        }
        Some(EarlyEnd::TimedOut(stage, limit)) if stats.rows == 0 => too_slow(stage, limit, place, reward),
        _ if stats.rows == 0 => try_import(workers, place),
        // A quick trial ran out of time after some rows.
        Some(_) if extent != Extent::All => Trial::Inconclusive(stats.incomplete_hint(place, reward, timeout)),
        _ => {
            let refused = workers.started().and_then(|started| refused_none(scoring, started, &context, &head.rows));
            match refused.or_else(|| stats.never_positive(place, name, reward)) {
                Some(finding) => Trial::Wrong(finding),
                // `Wrong` is cached, unlike `Inconclusive`, so the long trial is not repeated.
                None if early_end.is_some() => Trial::Wrong(stats.incomplete_hint(place, reward, timeout)),
                None => Trial::Sound,
            }
        }
    }
}

/// The calls of a reward on the gold answers of a dataset.
struct GoldTrial<'a> {
    scoring: &'a RewardCall,
    workers: &'a TrialWorkers<'a>,
    extent: Extent,
    spare_time: Duration,
}

impl GoldTrial<'_> {
    fn timeout(&self) -> Duration {
        if self.extent == Extent::All { TIME_FOR_ALL } else { TIMEOUT }
    }

    /// Adds the results on the dataset with the index `data` to `stats`.
    fn run(
        &self,
        context: &RewardContext,
        data: usize,
        loader: &mut RowLoader,
        stats: &mut TrialStats,
    ) -> Option<EarlyEnd> {
        let reward = self.workers.reward;
        let is_quick = self.extent != Extent::All;
        let chunk_size = if is_quick { CALLS_PER_CHUNK } else { CALLS_PER_CHUNK * 32 };
        let mut start: Option<Instant> = None;
        let mut read = 0;
        let mut early_end = None;

        let mut try_rows = |batch: &[Row]| {
            for chunk in batch.chunks(chunk_size) {
                let elapsed = start.map_or(Duration::MAX, |start| start.elapsed());
                if is_quick && (stats.rows >= QUICK_ROWS || read >= rlhf_data::HEAD) && elapsed >= self.spare_time {
                    return ControlFlow::Break(());
                }
                read += chunk.len();

                let (rows, arguments) = calls(self.scoring, reward, chunk, context);
                if rows.is_empty() {
                    continue;
                }
                early_end = match self.workers.get() {
                    Err(end) => Some(end),
                    // The first `get` imports the reward. The clock starts after that, so that the import does not count.
                    Ok(_) if start.get_or_insert_with(Instant::now).elapsed() >= self.timeout() => {
                        Some(EarlyEnd::TimedOut("the trial", self.timeout()))
                    }
                    Ok(workers) => {
                        EarlyEnd::of("a call", TIMEOUT, || stats.add(workers, &rows, &arguments, context)).err()
                    }
                };
                if early_end.is_some() {
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        };

        if is_quick && !self.spare_time.is_zero() {
            loader.search(data, &mut try_rows);
        } else {
            loader.for_each_batch(data, &format!("trying `{}` on", reward.name), &mut try_rows);
        }
        early_end
    }
}

/// R403 if a reward that may not return none does so for a wrong response to the first of the `rows`.
fn refused_none(
    scoring: &RewardCall,
    workers: &RewardWorkers,
    context: &RewardContext,
    rows: &[Row],
) -> Option<Finding> {
    let is_called = |row: &&Row| arguments_with(scoring, workers.reward(), row, "").is_some();
    let row = rows.iter().find(is_called).filter(|_| workers.refuses_none())?;
    let responses = [context.wrong_response(row, rows), Some(MADE_UP_RESPONSE.into())];
    let gets_none = |response: &String| context.score(scoring, workers, row, response).is_some_and(f64::is_nan);
    let response = responses.into_iter().flatten().find(gets_none)?;

    let error = workers.none_error(&format!("the response {} to {}", abbreviate(&response.into()), place(row)));
    Some(Finding::from_diagnostic(error, Subject::Reward(scoring.reward.0 as usize)))
}

/// Calls a function that takes columns by name on a made-up response, and reports R403 if the result is no score.
///
/// This is done only if `trial` had no gold answers to call the function with, or if it only warns of a failed call.
pub fn check_result(
    view: &View,
    scoring: &RewardCall,
    workers: &TrialWorkers,
    loader: &mut RowLoader,
    trial: &Trial,
) -> Option<Finding> {
    let reward = workers.reward;
    match trial {
        Trial::Sound if !workers.has_gold.get() => {}
        Trial::Wrong(finding) if finding.code == Code::RewardFailed && finding.level != Level::Error => {}
        _ => return None,
    }

    let columns = reward_columns::find(view, scoring, workers, loader).ok()?;
    let workers = workers.with_columns()?;
    let data = *scoring.data.first()?;
    let head = loader.head(data)?;
    let calls = head.rows.iter().filter_map(|row| Some((row, arguments_with(scoring, reward, row, MADE_UP_RESPONSE)?)));
    let (rows, calls): (Vec<_>, Vec<_>) = calls.take(CALLS_PER_CHUNK).unzip();
    let context = RewardContext::new(view, scoring, ("", data)).with_columns(columns);
    if let Some(refused) = refused_none(scoring, workers, &context, &head.rows) {
        return Some(refused);
    }
    let (kind, wrong) = workers.wrong_result(&calls, &context.run_context(workers, &rows).ok()?)?;

    // Another value, such as an empty list of matches, may be peculiar to this response.
    let level = if kind == ResultKind::Dict { Level::Error } else { Level::Warning };
    let message = format!("for the response {MADE_UP_RESPONSE:?}, `{}` {wrong}", reward.name);
    let help = "for each response, return a number, a boolean, or a dict with one of those under `score`";
    Some(
        Finding::warning(Code::RewardFailed, Subject::Reward(scoring.reward.0 as usize), message, help)
            .with_level(level),
    )
}

/// Imports the reward if only that can show whether an installed module has the function, or whether `args:` fit it.
fn try_import(workers: &TrialWorkers, place: Subject) -> Trial {
    let TrialWorkers { reward, folder, .. } = *workers;
    let is_module = matches!(&reward.source, RewardSource::Python { file, .. } if UserCode::find(folder, file) == Some(UserCode::Module));
    if !is_module && !reward.options.columns && reward.options.args.is_none() {
        return Trial::Sound;
    }

    match workers.get() {
        Ok(_) => Trial::Sound,
        Err(EarlyEnd::TimedOut(stage, limit)) => too_slow(stage, limit, place, reward),
        Err(EarlyEnd::Failed(failed)) => failure(*failed, place, "", reward),
    }
}

/// The reason why a trial ended before the last row.
#[derive(Clone)]
enum EarlyEnd {
    /// This work exceeded its time limit.
    TimedOut(&'static str, Duration),
    /// A call failed.
    Failed(Box<Diagnostic>),
}

impl EarlyEnd {
    /// Runs `work`. A failure after its `limit` counts as a timeout, which is not reported as a fault of the reward.
    fn of<T>(
        stage: &'static str,
        limit: Duration,
        work: impl FnOnce() -> Result<T, Box<Diagnostic>>,
    ) -> Result<T, EarlyEnd> {
        let start = Instant::now();
        work().map_err(|failed| {
            if start.elapsed() >= limit { EarlyEnd::TimedOut(stage, limit) } else { EarlyEnd::Failed(failed) }
        })
    }
}

/// A reward's results so far.
#[derive(Default)]
struct TrialStats {
    rows: usize,
    /// The first row and its answer.
    first: Option<(String, String)>,
    /// The first score.
    value: Option<f64>,
    /// Whether any score was positive or differed from the first.
    is_informative: bool,
    /// Whether the function is called once per response. If such a function always gives `None`, it may lack a
    /// `return`.
    calls_singly: bool,
}

impl TrialStats {
    fn add(
        &mut self,
        workers: &RewardWorkers,
        rows: &[&Row],
        arguments: &[Vec<Json>],
        context: &RewardContext,
    ) -> Result<(), Box<Diagnostic>> {
        let run_context = context.run_context(workers, rows)?;
        let values = workers.score(arguments, &run_context, &|i| place(rows[i]))?.values;

        // NaN marks a row that the reward leaves to other rewards.
        for value in values.into_iter().filter(|value| !value.is_nan()) {
            let first = *self.value.get_or_insert(value);
            self.is_informative |= value > 0.0 || value != first;
        }

        let first = || (place(rows[0]), abbreviate(&context.gold_response(rows[0]).into()));
        self.first.get_or_insert_with(first);
        self.rows += rows.len();
        self.calls_singly = workers.calls_singly();
        Ok(())
    }

    fn never_positive(&self, place: Subject, name: &str, reward: &Reward) -> Option<Finding> {
        let value = match self.value {
            _ if self.is_informative => return None,
            Some(value) => value.to_string(),
            None if self.calls_singly => "None".into(),
            None => return None,
        };

        let (row, answer) = self.first.as_ref()?;
        Some(Finding::warning(
            Code::RewardNeverPositive,
            place,
            format!(
                "on {} with `{name}` as the response, `{}` is always {value}",
                rlhf_data::count(self.rows),
                reward.name
            ),
            format!("{row} has {answer}; does the reward read it in this format?"),
        ))
    }

    fn incomplete_hint(&self, place: Subject, reward: &Reward, limit: Duration) -> Finding {
        let seconds = limit.as_secs();
        let finding = Finding::warning(
            Code::RewardNeverPositive,
            place,
            format!("`{}` was tried on the first {}, not on all", reward.name, rlhf_data::count(self.rows)),
            format!("the trial is limited to {seconds} s; failures on other rows only appear in the run"),
        );
        finding.with_level(Level::Hint)
    }
}

pub(super) fn place(row: &Row) -> String {
    match &row.file {
        Some(file) => format!("{} of `{file}`", row.place()),
        None => row.place(),
    }
}

/// Seconds per response with all the reward's workers busy. The responses are the gold answers or, if the data
/// has none, the questions.
pub fn seconds_per_call(
    view: &View,
    scoring: &RewardCall,
    reward: &Reward,
    loader: &mut RowLoader,
    (folder, python): (&Path, &str),
) -> Option<RewardTime> {
    let answer = gold(view, scoring, reward).map(|(_, source, data)| (source, data));
    let (source, data) = answer.or(question(view, scoring))?;
    let first = loader.head(data)?;
    let context = RewardContext::new(view, scoring, (source, data));
    let (mut rows, mut arguments) = calls(scoring, reward, &first.rows, &context);
    rows.truncate(QUICK_ROWS);
    arguments.truncate(QUICK_ROWS);

    let workers = start_workers(reward, folder, python).ok()?;
    workers.start_all().ok()?;
    let run_context = context.run_context(&workers, &rows).ok()?;

    let score = |arguments: &[Vec<Json>]| {
        let start = Instant::now();
        let scored = workers.score(arguments, &run_context, &|_| String::new());
        scored.ok().map(|_| start.elapsed().as_secs_f64())
    };

    // Warm-up call.
    score(arguments.get(..1)?)?;
    Some(RewardTime {
        seconds: score(&arguments)? / arguments.len() as f64,
        is_per_rank: workers.max_callers() == usize::MAX,
    })
}

/// The rows with the arguments of their calls, each with the gold answer as the response.
fn calls<'r>(
    scoring: &RewardCall,
    reward: &Reward,
    rows: &'r [Row],
    context: &RewardContext,
) -> (Vec<&'r Row>, Vec<Vec<Json>>) {
    let call = |row| Some((row, arguments_with(scoring, reward, row, &context.gold_response(row)?)?));
    rows.iter().filter_map(call).collect()
}

pub(super) fn abbreviate(cell: &Json) -> String {
    let text = cell.to_string();
    match text.char_indices().nth(40) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Starts the reward's workers with a timeout. The first failure ends a trial.
fn start_workers(reward: &Reward, folder: &Path, python: &str) -> Result<RewardWorkers, Box<Diagnostic>> {
    let limit = TIMEOUT.as_secs_f64();
    let reward = Reward { timeout: Some(reward.timeout.map_or(limit, |t| t.min(limit))), ..reward.clone() };
    let python = Python { executable: PathBuf::from(python), log: None, start: IMPORT_TIMEOUT };
    Ok(RewardWorkers::start(&reward, folder, &python)?.for_trial())
}

fn too_slow(stage: &str, limit: Duration, place: Subject, reward: &Reward) -> Trial {
    not_tried(&format!("{stage} took longer than {} s", limit.as_secs()), place, reward)
}

fn not_tried(reason: &str, place: Subject, reward: &Reward) -> Trial {
    let message = format!("`{}` was not tried: {reason}", reward.name);
    Trial::Inconclusive(
        Finding::warning(Code::NotChecked, place, message, "its mistakes appear only in the run")
            .with_level(Level::Hint),
    )
}

fn failure(diagnostic: Diagnostic, place: Subject, name: &str, reward: &Reward) -> Trial {
    match diagnostic.known_code() {
        // Without a Python nothing is known.
        None => not_tried(&diagnostic.message, place, reward),
        Some(Code::RewardFailed) => {
            let message = format!("with `{name}` as the response, {}", diagnostic.message);
            Trial::Wrong(Finding { message, ..Finding::from_diagnostic(diagnostic, place) })
        }
        _ => Trial::Inconclusive(Finding::from_diagnostic(diagnostic, place)),
    }
}

/// The first column of the prompt, and the index of its dataset.
fn question<'a>(view: &'a View, scoring: &RewardCall) -> Option<(&'a str, usize)> {
    let prompt = view.calls.get(response(scoring)?)?.prompt.as_ref()?;
    let column = prompt.columns().into_iter().next()?;
    Some((column, prompt.data()?))
}

/// The call whose text the reward scores.
pub fn response(scoring: &RewardCall) -> Option<usize> {
    scoring.args.iter().find_map(|a| match a {
        Argument::Response { call } => Some(*call),
        _ => None,
    })
}

/// Guesses which of the reward's arguments is the column with the gold answer.
///
/// Columns of the prompt and identifiers are ruled out. Of the others, one with a name from [`GOLD`] is taken, or else
/// the only one. A column named `target` counts only if all arguments are texts: otherwise it is a goal to reach, as in
/// Countdown.
///
/// Returns the column's name in the program, its name in the file, and the index of its dataset.
pub(super) fn gold<'a>(view: &View, scoring: &'a RewardCall, reward: &Reward) -> Option<(&'a str, &'a str, usize)> {
    let prompt = view.calls.get(response(scoring)?)?.prompt.as_ref();
    let columns = scoring.args.iter().filter_map(|a| match a {
        Argument::Row(expr) => {
            let (name, source) = expr.as_column()?;
            Some((name, source, expr.data()?))
        }
        _ => None,
    });

    let candidates: Vec<_> = columns
        .filter(|(_, source, _)| !prompt.is_some_and(|p| p.columns().contains(source)))
        .filter(|(name, ..)| !is_identifier(name))
        .collect();

    let named = candidates.iter().find(|(name, ..)| is_gold(name));
    let takes_only_texts = reward.params.iter().all(|(_, elem)| matches!(elem, Elem::Text | Elem::Chat));
    match (named, &candidates[..]) {
        (Some(named), _) => Some(*named),
        (None, [only]) if !only.0.contains("target") || takes_only_texts => Some(*only),
        (None, _) if takes_only_texts => candidates.iter().copied().find(|(name, ..)| name.contains("target")),
        _ => None,
    }
}

/// Whether a column's name says that it identifies a problem.
pub(super) fn is_identifier(name: &str) -> bool {
    IDENTIFIERS.contains(&&*name.rsplit('_').next().unwrap_or(name).to_lowercase())
}

/// The arguments of a call for a row and a response; none for a row that a `where` filters out.
pub(super) fn arguments_with(scoring: &RewardCall, reward: &Reward, row: &Row, response: &str) -> Option<Vec<Json>> {
    if scoring.condition.as_ref().is_some_and(|condition| condition.eval(row).value == Some(Scalar::Bool(false))) {
        return None;
    }

    let args = scoring.args.iter().zip(&reward.params);
    args.map(|(arg, (param, elem))| {
        let value = match arg {
            Argument::Response { .. } => Scalar::Text(Some(response.into())),
            Argument::Row(expr) => Some(expr.eval(row)).filter(|v| !v.is_filtered_out)?.value?,
        };
        Some(argument(param, *elem, &value))
    })
    .collect()
}
