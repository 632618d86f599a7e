//! What calls of a reward come to, and what it tells beside that.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::service::Refused;
use crate::service::outage::Cause;

/// Why a call has no result.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Failure {
    /// The line of the user's file.
    pub line: Option<u64>,
    /// In a few words: `ZeroDivisionError: division by zero`.
    pub what: String,
    /// The traceback, or the last output of a process that died; may be empty.
    pub trace: String,
    #[serde(default)]
    pub cause: Cause,
    /// The pause that a service asks for.
    #[serde(skip)]
    pub retry_after: Duration,
}

impl From<Refused> for Failure {
    fn from(refused: Refused) -> Failure {
        Failure {
            retry_after: refused.retry_after,
            ..Failure::new(refused.cause, refused.what)
        }
    }
}

impl Failure {
    /// A failure without a traceback.
    pub(crate) fn new(cause: Cause, what: String) -> Failure {
        Failure {
            what,
            cause,
            ..Failure::default()
        }
    }

    /// A result that is no score.
    pub(crate) fn plain(what: String) -> Failure {
        Failure::new(Cause::Result, what)
    }

    /// `line 12, ZeroDivisionError: division by zero`
    pub(crate) fn said(&self) -> String {
        match self.line {
            Some(line) => format!("line {line}, {}", self.what),
            None => self.what.clone(),
        }
    }

    /// The last lines of the traceback.
    pub(crate) fn trace(&self) -> String {
        let lines: Vec<&str> = self.trace.trim_end().lines().collect();
        lines[lines.len().saturating_sub(8)..].join("\n")
    }
}

/// The result of one call.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// A number; true and false are 1 and 0.
    Value(f64),
    /// What a reward of type `text` says.
    Text(String),
    /// The function leaves this response to other rewards, as TRL's may.
    None,
    /// There is none.
    Error(Failure),
}

impl Outcome {
    pub(crate) fn failure(&self) -> Option<&Failure> {
        match self {
            Outcome::Error(failure) => Some(failure),
            _ => None,
        }
    }
}

/// The results of some calls in a row.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Answer {
    /// The first of the calls.
    #[serde(default)]
    pub at: usize,
    /// One a call.
    #[serde(default)]
    pub results: Vec<Outcome>,
    /// Columns with a value for each of the calls, as far as they go.
    #[serde(default)]
    extra: BTreeMap<String, Vec<Json>>,
    /// Numbers that were logged.
    #[serde(default)]
    metrics: BTreeMap<String, Vec<f64>>,
}

impl Answer {
    /// The results of calls from `at` on, and nothing else.
    pub(crate) fn of(
        at: usize,
        results: impl IntoIterator<Item = Result<Outcome, Failure>>,
    ) -> Answer {
        Answer {
            at,
            results: results
                .into_iter()
                .map(|result| result.unwrap_or_else(Outcome::Error))
                .collect(),
            ..Answer::default()
        }
    }

    /// So many calls from `at` on fail for one reason.
    pub(crate) fn failed(at: usize, calls: usize, failure: &Failure) -> Answer {
        Answer::of(at, std::iter::repeat_n(Err(failure.clone()), calls))
    }
}

/// What a reward tells beside its scores.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Told {
    /// The means of the numbers it logged, by their names.
    pub metrics: BTreeMap<String, f64>,
    /// What it said of each response, in the order of the calls; shorter where it said nothing of the last.
    pub extra: Vec<Map<String, Json>>,
}

impl Told {
    /// Of all answers, in the order of their calls: the same whichever came first.
    pub(crate) fn of(answers: &[Answer]) -> Told {
        let (mut told, mut numbers) = (Told::default(), BTreeMap::<&str, Vec<f64>>::new());
        for answer in answers {
            for (name, own) in &answer.metrics {
                numbers.entry(name).or_default().extend(own);
            }
            for (name, column) in &answer.extra {
                let values = column.iter().take(answer.results.len()).enumerate();
                for (i, value) in values.filter(|(_, value)| !value.is_null()) {
                    let call = answer.at + i;
                    if told.extra.len() <= call {
                        told.extra.resize(call + 1, Map::new());
                    }
                    told.extra[call].insert(name.clone(), value.clone());
                }
            }
        }
        let means = numbers.into_iter().map(|(name, all)| {
            let mean = all.iter().sum::<f64>() / all.len() as f64;
            (name.to_string(), mean)
        });
        told.metrics = means.collect();
        told
    }

    /// Whether there is nothing to tell.
    pub fn is_empty(&self) -> bool {
        self.metrics.is_empty() && self.extra.is_empty()
    }
}
