//! External rewards: the user's Python in worker processes, an external program, or an HTTP service. A crash, a hang or a wrong
//! result becomes a diagnostic, and a reward's subprocesses are killed with it.
//!
//! A *call* scores one response. The calls of a batch may be divided among several ranks, the *callers*. Each makes its
//! calls with [`RewardWorkers::call`], and [`RewardWorkers::settle`] turns the answers of all into scores. `otherwise:`
//! is the value that the program declares for a failed call. An *unscored* response gets NaN, and is left to the
//! program's other rewards.

pub(crate) mod cache;
pub(crate) mod call_limit;
mod columns;
mod command;
mod full_gpu;
pub(crate) mod http;
mod isolation;
mod python;
pub(crate) mod results;
pub(crate) mod retry;
mod run_context;
mod stream;
mod substitute;
mod worker;

use std::borrow::Cow;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use rlhf_base::files::alike;
use rlhf_base::progress::{is_cancelled, is_stopping};
use rlhf_base::{Result, failure, secrets};
use rlhf_graph::diag::{Code, Diagnostic, Level};
use rlhf_graph::source::Span;
use rlhf_graph::{Const, Elem, Reward, RewardSource};
use rlhf_image::reference;
use rlhf_text::row::Scalar;
use serde_json::{Map, Value as Json, json};

use crate::cause::Cause;
use crate::failure::{Failure, INSTALLATION_HELP};
use crate::failure_counts::FailureCounts;
use crate::judge;
use crate::lock;
use crate::process::log::Log;
use crate::process::{UserCode, command_folder, hidden_variables};
use crate::service::Service;
use crate::service::outage::Outage;
use cache::ReplyCache;
use call_limit::CallLimit;
use results::CallResult;
use substitute::Substitute;

pub use crate::failure::ResultKind;
pub use results::{Answers, RewardLogs};
pub use run_context::{ContextField, ResponseTexts, RunContext, TrainerState};
pub use stream::CallStream;

/// The Python that runs the user's code.
#[derive(Clone, Debug)]
pub struct Python {
    /// The executable.
    pub executable: PathBuf,
    /// A file to which everything the user's code prints is appended.
    pub log: Option<PathBuf>,
    /// Timeout for importing the user's file.
    pub start: Duration,
}

/// The folder beside [`Python::log`] in which workers record the local files that they import.
pub const IMPORTS: &str = ".imports";

/// The id that all ranks of a launch share. It names the folder in [`IMPORTS`] with their copies of those files.
pub static LAUNCH_ID: OnceLock<u64> = OnceLock::new();

impl Python {
    pub(crate) fn import_log(&self) -> Option<String> {
        let copies = self.log.as_ref()?.with_file_name(IMPORTS).join(format!("{:016x}", LAUNCH_ID.get()?));
        Some(std::path::absolute(copies).ok()?.display().to_string())
    }
}

/// Default import timeout; importing a file may load models.
pub const IMPORT_TIMEOUT: Duration = Duration::from_secs(300);

/// The metric `NAME/unscored`: the fraction of the responses to which a reward gave no score.
pub const UNSCORED: &str = "unscored";

/// Function names that a message lists at most.
const MAX_LISTED: usize = 12;

/// The workers or the service that score one reward.
pub struct RewardWorkers {
    reward: Reward,
    source: Source,
    call_limit: Arc<CallLimit>,
    /// Cached replies of a service.
    cache: ReplyCache,
    outage: Outage,
    probe: Mutex<Option<retry::Probe>>,
    counts: Mutex<FailureCounts>,
    /// Whether this is a trial, which does not wait out an outage.
    is_trial: bool,
    /// The `otherwise` that [`RewardWorkers::for_trial`] has removed from `reward`. If there was one, the trial accepts
    /// none as a result, as the run would.
    suspended_otherwise: Option<Const>,
    has_warned_of_none: AtomicBool,
    has_warned_of_outranking: AtomicBool,
    split_warning: Once,
}

enum Source {
    Python(Arc<python::Workers>),
    Command(command::RewardCommand),
    Http(Service),
    Grade(Box<judge::JudgeClient>),
}

/// Results of a batch of calls.
#[derive(Clone, Debug, PartialEq)]
pub struct Scored {
    /// Scores in call order; booleans as 0 and 1. NaN for unscored responses, and in a trial for any that are left to other rewards.
    pub values: Vec<f64>,
    /// The results of a `text` reward, instead of `values`.
    pub texts: Vec<String>,
    /// Metrics and columns that the reward logged.
    pub logs: RewardLogs,
    /// The fraction of the calls that failed, from 0 to 1.
    pub failed: f64,
    /// R403 if `otherwise` replaced failed calls; only the 1st, 2nd, 4th, 8th… time, since thousands of iterations may repeat it.
    pub warning: Option<Diagnostic>,
    /// The positions of the calls that failed, ascending.
    pub failed_calls: Vec<usize>,
    /// The value of `otherwise: worst`, which is unknown if no call succeeded; 0 for any other `otherwise`.
    pub worst: Option<f64>,
}

impl RewardWorkers {
    /// Prepares a reward; `base` is the program's folder. Python starts and imports the user's file; a command starts with each
    /// batch; a service gets no request yet.
    ///
    /// D312 when there is no such file, function or program, or the file cannot be imported.
    pub fn start(reward: &Reward, base: &Path, python: &Python) -> Result<RewardWorkers> {
        let source = match &reward.source {
            RewardSource::Python { file, function, span } => {
                let code = UserCode::require(base, file, *span)?;
                let target = worker::Target {
                    python: python.clone(),
                    code: code.target(base, (file, function), Some(reward)),
                    is_shipped: code.ships(function),
                    function: (file.clone(), function.clone(), *span),
                    reward: reward.clone(),
                    log: Log::open(python.log.as_deref()),
                };
                Source::Python(python::Workers::start(target)?.into())
            }
            RewardSource::Command { command, span } => {
                let base = command_folder(reward, base);
                hidden_variables::check_command(reward, command, *span, base)?;
                Source::Command(command::RewardCommand::find(command, *span, base, python)?)
            }
            RewardSource::Http { url, headers, judge, .. } => {
                let service = http::connect(reward, url, headers)?;
                match judge {
                    None => Source::Http(service),
                    Some(judge) => Source::Grade(Box::new(judge::JudgeClient::new(reward, &service, judge)?)),
                }
            }
        };

        Ok(RewardWorkers::new(reward, source))
    }

    /// Prepares a reward that is declared like this one. The two share their limit and their Python processes, and each counts
    /// its own failures.
    ///
    /// An async function gets a process of its own: a process scores one batch at a time, so even tasks whose calls
    /// together are within the limit would wait in turn.
    pub fn for_equal(&self, reward: &Reward, base: &Path, python: &Python) -> Result<RewardWorkers> {
        let reward = Reward { workers: self.reward.workers, ..reward.clone() };
        let equal = match &self.source {
            Source::Python(workers) if !workers.is_async() => {
                RewardWorkers::new(&reward, Source::Python(workers.clone()))
            }
            _ => RewardWorkers::start(&reward, base, python)?,
        };
        Ok(RewardWorkers { call_limit: self.call_limit.clone(), ..equal })
    }

    fn new(reward: &Reward, source: Source) -> RewardWorkers {
        RewardWorkers {
            reward: reward.clone(),
            source,
            call_limit: Arc::default(),
            cache: ReplyCache::default(),
            outage: outage(reward),
            probe: Mutex::default(),
            counts: Mutex::default(),
            is_trial: false,
            suspended_otherwise: None,
            has_warned_of_none: AtomicBool::new(false),
            has_warned_of_outranking: AtomicBool::new(false),
            split_warning: Once::new(),
        }
    }

    /// Caches a service's replies in `folder`, and reuses those from before a resume.
    pub fn with_cache(mut self, folder: &Path, rank: usize) -> Result<RewardWorkers> {
        if matches!(self.source, Source::Http(_) | Source::Grade(_)) {
            let cache = ReplyCache::open(folder, &self.reward.name, rank);
            self.cache =
                cache.map_err(|e| failure(format!("results cannot be cached in `{}`: {e}", folder.display())))?;
        }
        Ok(self)
    }

    /// Makes this a trial on correct answers: the first failed call ends it, regardless of `otherwise`.
    pub fn for_trial(mut self) -> RewardWorkers {
        self.is_trial = true;
        self.suspended_otherwise = self.reward.otherwise.take();
        self
    }

    /// The most ranks that may divide the calls of a batch. `workers:` is a limit for all of them together.
    pub fn max_callers(&self) -> usize {
        match &self.source {
            Source::Python(workers) => workers.concurrency().unwrap_or(usize::MAX),
            Source::Http(_) if self.calls_singly() => http::concurrent_requests(&self.reward),
            _ => 1,
        }
    }

    /// Limits this caller to its part of the workers, as one of `callers` callers. It precedes [`RewardWorkers::for_equal`].
    pub fn shared_by(mut self, callers: usize) -> RewardWorkers {
        if let Source::Python(workers) = &mut self.source
            && let Some(total) = workers.concurrency()
            && let Some(workers) = Arc::get_mut(workers)
        {
            let share = (total / callers).max(1);
            workers.truncate(share);
            self.reward.workers = Some(share);
        }
        if self.reward.options.is_per_response {
            self.reward.workers = Some((http::concurrent_requests(&self.reward) / callers).max(1));
        }
        self
    }

    /// Whether the reward function takes this field of the [`RunContext`].
    pub fn asks(&self, part: ContextField) -> bool {
        match &self.source {
            Source::Python(workers) if part == ContextField::Rows && workers.columns.is_some() => true,
            Source::Python(workers) => part.names().iter().any(|name| workers.asks(name)),
            _ => false,
        }
    }

    /// Whether the user's Python has taken GPU memory.
    pub fn uses_gpu(&self) -> bool {
        matches!(&self.source, Source::Python(workers) if workers.uses_gpu())
    }

    /// Starts all workers now instead of on demand.
    pub fn start_all(&self) -> Result<()> {
        match &self.source {
            Source::Python(workers) => workers.start_all(),
            _ => Ok(()),
        }
    }

    /// The program's declaration.
    pub fn reward(&self) -> &Reward {
        &self.reward
    }

    /// Whether a result of none stops the run. From the only reward, a function of one response, it may come from a
    /// missing `return`. Leaving those responses out would then raise the mean, and never penalise a wrong one.
    pub fn refuses_none(&self) -> bool {
        let options = &self.reward.options;
        let is_function_of_one = matches!(&self.source, Source::Python(workers) if workers.calls_singly());
        is_function_of_one && self.reward.may_leave_unscored() && !options.is_summand && !options.unscored
    }

    /// R403 for a result that the reward [refuses](RewardWorkers::refuses_none). `response` says which one has got it.
    pub fn none_error(&self, response: &str) -> Diagnostic {
        let name = &self.reward.name;
        let message = format!("`{name}` returned None or NaN for {response}, which could mean wrong or unscored");
        let mut help = format!(
            "if such a response is wrong, return 0 or pass `{name}.otherwise=0`. To leave it out of training and of the \
             mean reward, pass `{name}.unscored=true`"
        );
        if !self.is_trial {
            help += ". To continue from a save, add the setting to `rlhf run --from RUN`";
        }
        Diagnostic::error(Code::RewardFailed, self.reward.span, message).help(help)
    }

    /// Scores each list of arguments. `place` names a call for messages: `row 3`.
    ///
    /// R403 if a call fails, or returns none or a non-finite number, and the reward has no `otherwise`; if all calls keep failing,
    /// since `otherwise` alone gives no learning signal; if it [refuses none](RewardWorkers::refuses_none); and after an outage of `timeout` seconds.
    pub fn score(&self, calls: &[Vec<Json>], context: &RunContext, place: &dyn Fn(usize) -> String) -> Result<Scored> {
        let answers = self.answers(calls, context, vec![])?;
        self.settle(vec![answers], calls.len(), place, 0.0)
    }

    /// Makes this caller's calls of a batch. `indices` are their ascending positions in the batch; they are all
    /// positions unless the reward [scores responses singly](RewardWorkers::calls_singly). Results that `stream` has
    /// computed during sampling are reused.
    pub fn call(
        &self,
        (indices, calls): (&[usize], &[Vec<Json>]),
        context: &RunContext,
        stream: Option<CallStream>,
    ) -> Result<Answers> {
        let mut early = stream.map_or(Ok(vec![]), CallStream::finish)?;
        early.sort_by_key(|answer| answer.at);
        // From here on, positions count within `calls`; the end maps them back to the batch.
        early.retain_mut(|answer| {
            let Ok(position) = indices.binary_search(&answer.at) else { return false };
            answer.at = position;
            true
        });

        let mut answers = self.answers(calls, context, early)?;
        for answer in &mut answers.results {
            answer.at = indices.get(answer.at).copied().unwrap_or(0);
        }
        Ok(answers)
    }

    /// The results of a batch of `count` calls, given the answers of all its callers. It fails as [`RewardWorkers::score`] does.
    /// `earlier_worst` is the most extreme [`Scored::worst`] so far.
    pub fn settle(
        &self,
        answers: Vec<Answers>,
        count: usize,
        place: &dyn Fn(usize) -> String,
        earlier_worst: f64,
    ) -> Result<Scored> {
        let retried = Vec::from_iter(answers.iter().flat_map(|part| part.retried.clone()));
        let mut answers = Vec::from_iter(answers.into_iter().flat_map(|part| part.results));
        answers.sort_by_key(|answer| answer.at);

        let otherwise = self.reward.otherwise.as_ref();
        let mut texts = vec![String::new(); count];
        if let Some(Const::Text(text)) = otherwise {
            texts.fill(text.clone());
        }
        let scores = answers.iter().flat_map(|answer| &answer.results).filter_map(|result| match result {
            CallResult::Value(score) => Some(*score),
            _ => None,
        });
        let scores = Vec::from_iter(scores);
        let substitute = Substitute::among(&self.reward, &scores, earlier_worst);
        let mut values = vec![substitute.value; count];

        let mut failures = vec![];
        let mut failed_calls = vec![];
        let mut none_count = 0;
        let results = answers.iter().flat_map(|a| (a.at..).zip(&a.results));
        for (i, result) in results {
            match result {
                CallResult::Text(text) => texts[i].clone_from(text),
                CallResult::Value(x) => values[i] = *x,
                CallResult::None if self.refuses_none() => return Err(Box::new(self.none_error(&place(i)))),
                CallResult::None if self.suspended_otherwise.is_some() || self.reward.may_leave_unscored() => {
                    values[i] = f64::NAN;
                    none_count += 1;
                }
                CallResult::None if otherwise.is_some() => none_count += 1,
                CallResult::None => failures.push((place(i), wrong_type(&self.reward, &Json::Null))),
                CallResult::Error(failure) => {
                    if self.leaves_unscored(failure, &substitute) {
                        values[i] = f64::NAN;
                    }
                    failed_calls.push(i);
                    failures.push((place(i), failure.clone()));
                }
            }
        }
        let warning = self.check_failures(&failures, none_count, count, &substitute)?;

        let mut logs = RewardLogs::of(&answers);
        logs.metrics = logs.metrics.into_iter().map(|(name, value)| (secrets::mask(&name), value)).collect();
        for extra in &mut logs.extra {
            *extra = std::mem::take(extra).into_iter().map(|(name, value)| (secrets::mask(&name), value)).collect();
        }

        let unscored = values.iter().filter(|value| value.is_nan()).count();
        if unscored > 0 {
            logs.metrics.entry(UNSCORED.into()).or_insert(unscored as f64 / count as f64);
        }
        for (cause, calls) in retried {
            *logs.metrics.entry(cause.metric()).or_default() += calls.len() as f64 / count as f64;
        }

        let failed = failures.len() as f64 / count.max(1) as f64;
        let worst =
            if self.reward.options.fails_as_worst { scores.first().map(|_| substitute.value) } else { Some(0.0) };
        Ok(Scored { values, texts, logs, failed, warning, failed_calls, worst })
    }

    /// Makes the calls, to detect a function whose results have the wrong type. If every call returns such a value,
    /// gives the kind of the first and a description, such as `returned {'reward': 1}, not float`.
    pub fn wrong_result(&self, calls: &[Vec<Json>], context: &RunContext) -> Option<(ResultKind, String)> {
        let answers = self.ask(&self.cache, calls, context).ok()?;
        let mut failures = answers.iter().flat_map(|answer| &answer.results).map(CallResult::failure);
        let first = failures.next().flatten()?;
        let kind = first.returned?;
        failures
            .all(|failure| failure.is_some_and(|failure| failure.returned.is_some()))
            .then(|| (kind, first.what.clone()))
    }

    /// The score of one call, without retries or warnings: NaN for none, and `None` if the call fails.
    pub fn try_call(&self, call: Vec<Json>, context: &RunContext) -> Option<f64> {
        match self.ask(&self.cache, &[call], context).ok()?.first()?.results.first()? {
            CallResult::Value(score) => Some(*score),
            CallResult::None => Some(f64::NAN),
            CallResult::Text(_) | CallResult::Error(_) => None,
        }
    }

    /// Whether a failed call gets no score. `otherwise` would blame a whole group for one of its responses.
    fn leaves_unscored(&self, failure: &Failure, substitute: &Substitute) -> bool {
        let options = &self.reward.options;
        let none_would_pay = options.is_summand && options.fails_as_worst && substitute.value != 0.0;
        failure.is_shared && self.reward.may_leave_unscored() && !none_would_pay
    }

    /// The error or warning for the calls that failed or were left to other rewards.
    fn check_failures(
        &self,
        failures: &[(String, Failure)],
        none_count: usize,
        calls: usize,
        substitute: &Substitute,
    ) -> Result<Option<Diagnostic>> {
        // The signal may have arrived during a probe.
        if is_cancelled() || is_stopping() && !failures.is_empty() {
            return Err(interrupted(&self.reward));
        }
        if let Some((at, failure)) = failures.iter().find(|(_, failure)| failure.cause == Cause::Installation) {
            return Err(self.fatal(at, failure));
        }

        let mut counts = lock(&self.counts);
        counts.add(calls, calls - failures.len() - none_count, failures.len());
        let extent = counts.without_success().map(|n| format!("all {n} responses so far"));
        let extent = extent.or(counts.long_streak().map(|n| format!("every response of {n} batches in a row")));

        Ok(match (failures.first(), &self.reward.otherwise) {
            (Some((at, first)), None) => return Err(self.fatal(at, first)),
            (Some((at, first)), Some(value)) => {
                if let Some(extent) = extent {
                    return Err(self.broken(at, first, &extent));
                }
                let first_pays =
                    substitute.outranked > 0 && !self.has_warned_of_outranking.swap(true, Ordering::Relaxed);
                (counts.is_warning_due() || first_pays).then(|| self.warning(failures, calls, substitute, value))
            }
            (None, _) if none_count > 0 && self.reward.may_leave_unscored() => {
                // Once the reward has scored something, nones from a function of lists are normal, as in TRL. A
                // function of one response in a sum gets one warning, since it may just lack a `return`.
                let may_lack_return = self.calls_singly() && !self.reward.options.unscored;
                let is_due = if counts.has_succeeded {
                    may_lack_return && !self.has_warned_of_none.swap(true, Ordering::Relaxed)
                } else {
                    counts.is_warning_due()
                };
                is_due.then(|| self.unscored_warning(none_count, calls))
            }
            (None, Some(value)) if none_count > 0 && !counts.has_succeeded => counts.is_warning_due().then(|| {
                let name = &self.reward.name;
                let message =
                    format!("`{name}` has returned none for every response so far; `otherwise: {value}` used");
                Diagnostic::warning(Code::RewardFailed, self.reward.span, message)
                    .help("none leaves a response to other rewards: does this reward apply to any of the data?")
            }),
            _ => None,
        })
    }

    fn unscored_warning(&self, unscored: usize, calls: usize) -> Diagnostic {
        let message = format!("`{}` returned None for {unscored} of {calls} responses", self.reward.name);
        let help = format!(
            "a response that every reward leaves unscored has no advantage; if None means a wrong response, \
             `{}.otherwise=0` counts it as 0",
            self.reward.name
        );
        Diagnostic::warning(Code::RewardFailed, self.reward.span, message).help(help)
    }

    /// R403 for a failure that ends a run or a trial.
    fn fatal(&self, at: &str, failure: &Failure) -> Box<Diagnostic> {
        let Reward { name, options, result, .. } = &self.reward;
        // An `otherwise` on the command line says that the user expects failures.
        let refuses_run = self.is_trial && failure.is_crash() && !options.replaces_none;
        let value = if *result == Elem::Text { "\"\"" } else { "0" };
        let help = match &self.suspended_otherwise {
            _ if failure.cause == Cause::Installation => INSTALLATION_HELP.into(),
            _ if refuses_run => {
                let choice = if options.is_score {
                    format!("pass `{name}.otherwise=worst`")
                } else {
                    "write `// allow(R403): the reason` above the reward".into()
                };
                format!("correct the reward or the row. To count such a call as a wrong response, {choice}")
            }
            Some(_) if options.fails_as_worst => "in a run, such a response ranks last".into(),
            Some(declared) => format!("in a run `otherwise: {declared}` is used instead"),
            None => format!(
                "`otherwise: {value}` would give such a call a value and let the run continue. On the command line, \
                 that is `{name}.otherwise={value}`"
            ),
        };

        let mut error = self.error(&format!("{at}: {}", failure.summary()), failure, &help);
        if self.is_trial && !refuses_run {
            error.level = Level::Warning;
        }
        error
    }

    fn broken(&self, at: &str, first: &Failure, extent: &str) -> Box<Diagnostic> {
        let help = "`otherwise` is meant for occasional failures; the model cannot learn from it alone";
        self.error(&format!("{extent} (now on {at}: {})", first.summary()), first, help)
    }

    /// R403, with the failure's traceback above the help text.
    fn error(&self, on: &str, failure: &Failure, help: &str) -> Box<Diagnostic> {
        let message = format!("`{}` failed on {on}", self.reward.name);
        let help = match failure.trace() {
            trace if trace.is_empty() => help.into(),
            trace => format!("{trace}\n{help}"),
        };
        Box::new(Diagnostic::error(Code::RewardFailed, self.reward.span, message).help(help))
    }

    /// R403 for `failures`, of which there is at least one.
    fn warning(
        &self,
        failures: &[(String, Failure)],
        calls: usize,
        substitute: &Substitute,
        declared: &Const,
    ) -> Diagnostic {
        let replaced = substitute.describe(&self.reward, declared);
        let name = &self.reward.name;
        let (at, first) = &failures[0];
        let failed = failures.len();

        let unscored = failures.iter().filter(|(_, failure)| self.leaves_unscored(failure, substitute)).count();
        let left_out =
            format!("{unscored} that failed together get no score from it, though any other rewards still count");
        let consequence = match unscored {
            0 => replaced,
            _ if unscored == failed => left_out,
            _ => format!("{left_out}; {replaced} for the rest"),
        };

        let message = format!(
            "`{name}` failed on {failed} of {calls} responses (first on {at}: {}); {consequence}",
            first.summary()
        );
        Diagnostic {
            help: Some(first.trace()).filter(|trace| !trace.is_empty()),
            ..Diagnostic::warning(Code::RewardFailed, self.reward.span, message)
        }
    }
}

/// The outage tracker of a reward or an environment.
pub(crate) fn outage(reward: &Reward) -> Outage {
    Outage::new(Code::RewardFailed, reward.span, format!("`{}`", reward.name), reward.timeout)
}

/// Whether neither a retry nor `otherwise` handles a failure.
fn is_fatal(reward: &Reward, failure: &Failure) -> bool {
    failure.cause == Cause::Installation || reward.otherwise.is_none() && failure.cause < Cause::Transient
}

/// The error of a call that is cancelled with the run.
pub(crate) fn interrupted(reward: &Reward) -> Box<Diagnostic> {
    failure(format!("`{}` was cancelled because the run stopped", reward.name))
}

/// Converts a value to the declared type: a text, a number, or a boolean as 1 or 0. Non-finite numbers are failures, and so is
/// none unless the reward accepts it.
pub(crate) fn outcome(reward: &Reward, value: &Json) -> std::result::Result<CallResult, Failure> {
    let number = match (reward.result, value) {
        (Elem::Text, Json::String(text)) => return Ok(CallResult::Text(text.clone())),
        (_, Json::Null) if reward.accepts_none() => return Ok(CallResult::None),
        (Elem::Bool, Json::Bool(b)) => Some(f64::from(*b)),
        (Elem::Int, Json::Number(n)) => n.as_f64().filter(|x| x.fract() == 0.0),
        (Elem::Float, Json::Number(n)) => n.as_f64(),
        (Elem::Float, Json::Bool(b)) => Some(f64::from(*b)),
        _ => None,
    };
    let number = number.filter(|x| x.is_finite()).map(CallResult::Value);
    number.ok_or_else(|| wrong_type(reward, value))
}

/// The failure for a result that does not have the declared type.
fn wrong_type(reward: &Reward, value: &Json) -> Failure {
    let shown = match value {
        Json::Null => "none".to_string(),
        other => brief(&other.to_string()),
    };
    Failure::plain(format!("returned {shown}, not {}", reward.result.name()))
}

/// Truncates a text to 60 characters.
fn brief(text: &str) -> String {
    match text.char_indices().nth(57) {
        Some((end, _)) if text.chars().count() > 60 => format!("{}...", &text[..end]),
        _ => text.into(),
    }
}

/// A call's arguments by their names.
fn object(reward: &Reward, call: &[Json]) -> Json {
    let named = reward.params.iter().zip(call);
    let named: Map<String, Json> = named.map(|((n, _), v)| (n.clone(), v.clone())).collect();
    Json::Object(named)
}

/// The timeout of a call.
fn limit(reward: &Reward) -> Option<Duration> {
    let seconds = reward.timeout?;
    Duration::try_from_secs_f64(seconds).ok()
}

/// D312: the file has no such function; `names` are those it has.
pub fn no_function<'a>(
    file: &str,
    function: &str,
    names: impl Iterator<Item = &'a str> + Clone,
    span: Span,
) -> Diagnostic {
    let message = format!("`{file}` has no function `{function}`");
    let diagnostic = Diagnostic::error(Code::RewardUnresolvable, span, message);
    if let Some(near) = alike(function, names.clone()) {
        return diagnostic.help(format!("a similar one: `{near}`"));
    }

    let names: Vec<&str> = names.take(MAX_LISTED).collect();
    if names.is_empty() {
        diagnostic.help("it defines no functions")
    } else {
        diagnostic.help(format!("it defines: {}", names.join(", ")))
    }
}

/// Encodes the [`argument`] at a `position` of a reward. A judge also gets the images within a text.
pub fn argument_at(reward: &Reward, position: usize, value: &Scalar) -> Json {
    let (param, elem) = &reward.params[position];
    match (&reward.source, value) {
        (RewardSource::Http { judge: Some(_), .. }, Scalar::Text(_)) if *elem == Elem::Text => json!(value.text()),
        _ => argument(param, *elem, value),
    }
}

/// Encodes a reward's argument as JSON. A text for a `chat` parameter becomes one message: the user's for a prompt, else
/// the assistant's. In any other text, an image becomes a marker.
pub fn argument(param: &str, elem: Elem, value: &Scalar) -> Json {
    let role = match param {
        "prompt" | "prompts" | "question" => "user",
        _ => "assistant",
    };
    match value {
        Scalar::Num(x) if elem == Elem::Int && x.fract() == 0.0 && x.abs() < 9e15 => {
            json!(*x as i64)
        }
        // NaN and the infinities become null.
        Scalar::Num(x) => json!(x),
        Scalar::Bool(b) => json!(b),
        Scalar::Text(_) if elem == Elem::Chat => json!([{"role": role, "content": value.text()}]),
        Scalar::Text(Some(text)) => json!(reference::with_markers(text)),
        Scalar::Text(_) => json!(value.text()),
        Scalar::Chat(chat) if chat.plain_text().is_some() => json!([{"role": role, "content": chat.plain_text()}]),
        Scalar::Chat(chat) => json!(Vec::from_iter(chat.messages.iter().map(rlhf_text::tool_calls::for_rewards))),
        Scalar::Json(json) => Json::clone(json),
    }
}

/// Replaces the text of a response by its answer.
pub(crate) fn keep_answer(response: &mut Json) {
    if let Json::String(text) = response {
        *text = rlhf_text::answer_of(text).trim().into();
    }
}

/// The calls with the answer in place of each response, for a reward that reads only that.
fn without_thoughts<'c>(reward: &Reward, calls: &'c [Vec<Json>]) -> Cow<'c, [Vec<Json>]> {
    let mut calls = Cow::from(calls);
    if reward.reads_answers() {
        calls.to_mut().iter_mut().filter_map(|call| call.first_mut()).for_each(keep_answer);
    }
    calls
}
