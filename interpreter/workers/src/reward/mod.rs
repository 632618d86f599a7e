//! External rewards: the user's Python in worker processes, a program of its own, or a service behind a web
//! address. A crash, a hang or a wrong result is a diagnostic and not a dead run, and what a reward has started ends
//! with it.

pub(crate) mod answer;
mod command;
pub(crate) mod http;
pub(crate) mod kept;
mod python;
pub(crate) mod retry;
mod run_context;
pub(crate) mod worker;

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rlhf_base::files::alike;
use rlhf_base::progress::{is_given_up, is_stopping};
use rlhf_base::{Result, failure};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Const, Elem, Reward, RewardSource};
use rlhf_lang::source::Span;
use rlhf_text::row::Scalar;
use serde_json::{Map, Value as Json, json};

use crate::failure_counts::FailureCounts;
use crate::judge::grade;
use crate::service::outage::Outage;
use crate::service::{Access, Service};
use answer::{Failure, Outcome};
use kept::Kept;

pub use answer::Told;
pub use run_context::{Part, Progress, Setting};

/// Where Python is and where its output goes.
#[derive(Clone, Debug)]
pub struct Python {
    /// The executable.
    pub executable: PathBuf,
    /// A file to which everything the user's code prints is appended.
    pub log: Option<PathBuf>,
    /// How long importing the user's file may take.
    pub start: Duration,
}

/// Importing a file may load models; past this it hangs.
pub const START: Duration = Duration::from_secs(300);

/// So many names of a file are listed.
const LISTED: usize = 12;

/// What answers the calls of one reward.
pub struct Pool {
    reward: Reward,
    source: Source,
    /// What a service has answered.
    kept: Kept,
    outage: Outage,
    control: Mutex<Option<retry::Control>>,
    counts: Mutex<FailureCounts>,
    /// Whether this is a trial, which waits for no outage.
    is_trial: bool,
    /// Whether this is a trial of a reward with `otherwise`: none is a result then, as it is in the run.
    is_lenient: bool,
}

enum Source {
    Python(python::Workers),
    Command(command::RewardCommand),
    Http(Service),
    Grade(grade::Grader),
}

/// Results of a batch of calls.
#[derive(Clone, Debug, PartialEq)]
pub struct Scored {
    /// In the order of the calls; booleans as 0 and 1. In a trial NaN for those that the reward leaves to others.
    pub values: Vec<f64>,
    /// In their place, of a reward of type `text`.
    pub texts: Vec<String>,
    /// What the reward tells beside them.
    pub told: Told,
    /// The share of the calls that failed, from 0 to 1.
    pub failed: f64,
    /// R403 when calls failed and `otherwise` took their place: the first, the second, the fourth, the eighth
    /// … time, since thousands of iterations may have the same to say.
    pub warning: Option<Diagnostic>,
}

impl Pool {
    /// Makes a reward ready to be called. `base` is the program's folder. Python is started and imports
    /// the user's file; a command is started by every batch; a web address is not asked yet.
    ///
    /// D312 when there is no such file, function or program, or the file cannot be imported.
    pub fn start(reward: &Reward, base: &Path, python: &Python) -> Result<Pool> {
        let source = match &reward.source {
            RewardSource::Python { .. } => {
                Source::Python(python::Workers::start(reward, base, python)?)
            }
            RewardSource::Command { command, span } => {
                Source::Command(command::RewardCommand::find(command, *span, base, python)?)
            }
            RewardSource::Http {
                url,
                headers,
                judge,
                ..
            } => {
                let access = Access {
                    url,
                    headers,
                    token: reward.secrets.first(),
                    timeout: reward.timeout,
                };
                let service = http::connect(reward, &access)?;
                match judge {
                    None => Source::Http(service),
                    Some(judge) => Source::Grade(grade::Grader::new(&service, judge)?),
                }
            }
        };
        Ok(Pool {
            reward: reward.clone(),
            source,
            kept: Kept::default(),
            outage: outage(reward),
            control: Mutex::default(),
            counts: Mutex::default(),
            is_trial: false,
            is_lenient: false,
        })
    }

    /// The same where what a service answers is kept in `folder`, and what it answered in earlier starts is taken from there.
    pub fn keeping(mut self, folder: &Path, rank: usize) -> Result<Pool> {
        if matches!(self.source, Source::Http(_) | Source::Grade(_)) {
            let kept = Kept::open(folder, &self.reward.name, rank);
            self.kept = kept.map_err(|e| {
                failure(format!(
                    "answers cannot be kept in `{}`: {e}",
                    folder.display()
                ))
            })?;
        }
        Ok(self)
    }

    /// The same for finding mistakes: the first call that fails ends all, whatever `otherwise` says.
    pub fn on_trial(mut self) -> Pool {
        self.is_trial = true;
        self.is_lenient = self.reward.otherwise.take().is_some();
        self
    }

    /// Whether the reward is a function that takes a part of the [`Setting`].
    pub fn asks(&self, part: Part) -> bool {
        match &self.source {
            Source::Python(workers) => part.names().iter().any(|name| workers.asks(name)),
            _ => false,
        }
    }

    /// Starts all workers, which else start when they pay.
    pub fn start_all(&self) -> Result<()> {
        match &self.source {
            Source::Python(workers) => workers.start_all(),
            _ => Ok(()),
        }
    }

    /// As the program declares it.
    pub fn reward(&self) -> &Reward {
        &self.reward
    }

    /// The result of each list of arguments, called in such a setting. `place` names a call: `row 3`.
    ///
    /// R403 when a call fails, or gives none or no finite number, and the reward has no `otherwise`; when it
    /// answers nothing any more, since nothing can be learnt from `otherwise` alone; and after an outage of `timeout` seconds.
    pub fn score(
        &self,
        calls: &[Vec<Json>],
        setting: &Setting,
        place: &dyn Fn(usize) -> String,
    ) -> Result<Scored> {
        let answers = self.answers(calls, setting)?;
        let otherwise = self.reward.otherwise.as_ref();
        let mut texts = vec![String::new(); calls.len()];
        if let Some(Const::Text(text)) = otherwise {
            texts.fill(text.clone());
        }
        let mut values = vec![otherwise.and_then(Const::number).unwrap_or(0.0); calls.len()];
        let (mut failures, mut left) = (vec![], 0);
        let results = answers.iter().flat_map(|a| {
            a.results
                .iter()
                .enumerate()
                .map(|(i, result)| (a.at + i, result))
        });
        for (i, result) in results {
            match result {
                Outcome::Text(text) => texts[i].clone_from(text),
                Outcome::Value(x) => values[i] = *x,
                Outcome::None if self.is_lenient => (values[i], left) = (f64::NAN, left + 1),
                Outcome::None if otherwise.is_some() => left += 1,
                Outcome::None => failures.push((place(i), none(&self.reward))),
                Outcome::Error(failure) => failures.push((place(i), failure.clone())),
            }
        }
        let warning = self.judge(&failures, left, calls.len())?;
        Ok(Scored {
            values,
            texts,
            told: Told::of(&answers),
            failed: failures.len() as f64 / calls.len().max(1) as f64,
            warning,
        })
    }

    /// What is said of the calls that failed, and of those that were left to other rewards.
    fn judge(
        &self,
        failures: &[(String, Failure)],
        left: usize,
        calls: usize,
    ) -> Result<Option<Diagnostic>> {
        // The signal may have come during a control.
        if is_given_up() || is_stopping() && !failures.is_empty() {
            return Err(interrupted(&self.reward));
        }
        let mut counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        counts.add(calls, calls - failures.len() - left, failures.len());
        let all = counts
            .without_success()
            .map(|n| format!("all {n} responses so far"));
        let all = all.or(counts
            .long_streak()
            .map(|n| format!("every response of {n} batches in a row")));
        Ok(match (failures.first(), &self.reward.otherwise) {
            (Some((at, first)), None) => return Err(self.fatal(at, first)),
            (Some((at, first)), Some(value)) => {
                if let Some(all) = all {
                    return Err(self.broken(at, first, &all));
                }
                let share = (failures.len(), calls);
                counts.is_warning_due().then(|| self.warning(at, first, share, value))
            }
            (None, Some(value)) if left > 0 && !counts.has_succeeded => counts.is_warning_due().then(|| {
                let name = &self.reward.name;
                let message = format!(
                    "`{name}` has given none for every response so far; `otherwise: {value}` used"
                );
                Diagnostic::warning("R403", self.reward.span, message)
                    .help("none leaves a response to other rewards: does this reward apply to any of the data?")
            }),
            _ => None,
        })
    }

    fn fatal(&self, at: &str, failure: &Failure) -> Box<Diagnostic> {
        let help = match failure.trace() {
            trace if trace.is_empty() => String::new(),
            trace => format!("{trace}\n"),
        };
        let message = format!("`{}` failed on {at}: {}", self.reward.name, failure.said());
        Box::new(
            Diagnostic::error("R403", self.reward.span, message).help(format!(
                "{help}`otherwise: {}` would give such a call a value and let the run continue",
                if self.reward.result == Elem::Text {
                    "\"\""
                } else {
                    "0"
                }
            )),
        )
    }

    fn broken(&self, at: &str, first: &Failure, all: &str) -> Box<Diagnostic> {
        let message = format!(
            "`{}` failed on {all} (now on {at}: {})",
            self.reward.name,
            first.said()
        );
        let help = match first.trace() {
            trace if trace.is_empty() => String::new(),
            trace => format!("{trace}\n"),
        };
        Box::new(
            Diagnostic::error("R403", self.reward.span, message).help(format!(
                "{help}`otherwise` stands in for a call now and then; from it alone nothing is learnt"
            )),
        )
    }

    fn warning(
        &self,
        at: &str,
        first: &Failure,
        (failed, calls): (usize, usize),
        value: &Const,
    ) -> Diagnostic {
        let name = &self.reward.name;
        let message = format!(
            "`{name}` failed on {failed} of {calls} responses (first on {at}: {}); `otherwise: {value}` used",
            first.said()
        );
        let mut warning = Diagnostic::warning("R403", self.reward.span, message);
        let trace = first.trace();
        if !trace.is_empty() {
            warning = warning.help(trace);
        }
        warning
    }
}

/// The outages of a reward or an environment.
pub(crate) fn outage(reward: &Reward) -> Outage {
    Outage::new(
        "R403",
        reward.span,
        format!("`{}`", reward.name),
        reward.timeout,
    )
}

/// The error of a call that ends with the run.
pub(crate) fn interrupted(reward: &Reward) -> Box<Diagnostic> {
    failure(format!("`{}` was given up with the run", reward.name))
}

/// A text, a number, or true or false as 1 and 0, as the reward declares it; none and what is not finite are
/// failures.
pub(crate) fn outcome(reward: &Reward, value: &Json) -> std::result::Result<Outcome, Failure> {
    let found = match (reward.result, value) {
        (Elem::Text, Json::String(text)) => return Ok(Outcome::Text(text.clone())),
        (Elem::Bool, Json::Bool(b)) => Some(f64::from(*b)),
        (Elem::Int, Json::Number(n)) => n.as_f64().filter(|x| x.fract() == 0.0),
        (Elem::Float, Json::Number(n)) => n.as_f64(),
        (Elem::Float, Json::Bool(b)) => Some(f64::from(*b)),
        _ => None,
    };
    found
        .filter(|x| x.is_finite())
        .map(Outcome::Value)
        .ok_or_else(|| {
            let shown = match value {
                Json::Null => "none".to_string(),
                other => brief(&other.to_string()),
            };
            Failure::plain(format!("returned {shown}, not {}", reward.result.name()))
        })
}

/// At most 60 characters.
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

/// No result, where the program has nothing in its place.
fn none(reward: &Reward) -> Failure {
    Failure::plain(format!("returned none, not {}", reward.result.name()))
}

/// The limit of a call.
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
    let d = Diagnostic::error("D312", span, message);
    if let Some(near) = alike(function, names.clone()) {
        return d.help(format!("a similar one: `{near}`"));
    }
    let names: Vec<&str> = names.take(LISTED).collect();
    if names.is_empty() {
        d.help("it defines no functions")
    } else {
        d.help(format!("it defines: {}", names.join(", ")))
    }
}

/// Encodes a reward's argument as JSON. A text for a `chat` parameter becomes one message: the user's for a prompt, else
/// the assistant's.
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
        Scalar::Text(_) => json!(value.text()),
        Scalar::Chat(chat) => json!(chat),
        Scalar::Json(json) => Json::clone(json),
    }
}
