//! Environments: the user's tools, classes and servers, each open episode in a worker process of its own.

mod replay;
mod supervisor;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rlhf_base::Result;
use rlhf_base::progress::{PULSE, advance, is_given_up, is_stopping};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Reward;
use rlhf_text::tool_calls::ToolCall;
use serde::Serialize;
use serde_json::{Value as Json, json};

use crate::failure_counts::FailureCounts;
use crate::reward::answer::Failure;
use crate::reward::{Python, interrupted, outage};
use crate::service::outage::Outage;
use replay::{Script, Seat, Step};
use supervisor::{Answer, Supervisor};

/// What is asked for an episode. It has one request at a time, and begins with `Reset`.
#[derive(Debug, Serialize)]
#[serde(tag = "do", rename_all = "lowercase")]
pub enum Request {
    /// The arguments are an object.
    Reset { arguments: Json, seed: u32 },
    /// An environment reads the calls if it has tools, else the text.
    Turn { text: String, calls: Vec<ToolCall> },
    /// What the episode has earned beside the rewards of its turns.
    Reward,
}

/// What comes of a request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outcome {
    /// One text, or one per call.
    pub said: Vec<String>,
    pub reward: f64,
    pub done: bool,
    /// The environment has ended the episode by a limit of its own.
    pub truncated: bool,
}

/// Why a request came to nothing.
#[derive(Clone, Debug)]
pub struct Failed(Failure);

/// An episode's number with what came of its request.
pub type News = (usize, std::result::Result<Outcome, Failed>);

/// Whether a program reads what the episodes of an environment earn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rewards {
    Read,
    Unread,
}

/// A running environment.
pub struct Environment {
    /// As the program declares it.
    pub declared: Reward,
    /// The JSON schemas of its tools; none where it reads text.
    pub tools: Vec<Json>,
    /// The schemas that arguments are held to, which allow any value for a class that JSON has no type for.
    pub schemas: Vec<Json>,
    /// Whether an episode is lost with its worker.
    pub has_state: bool,
    /// Warnings from its start that have not been shown yet.
    pub warnings: Vec<Diagnostic>,
    supervisor: Supervisor,
    restart: (Rewards, PathBuf, Python),
    seats: Vec<Option<Seat>>,
    /// The seats whose workers have a request, and those whose request is sent at a later time.
    asked: BTreeSet<usize>,
    paused: BTreeMap<usize, Instant>,
    /// The latest episode that succeeded.
    control: Option<Arc<Script>>,
    outage: Outage,
    counts: FailureCounts,
}

impl Failed {
    /// In a few words.
    pub fn what(&self) -> &str {
        &self.0.what
    }
}

impl Environment {
    /// Imports the user's file and constructs one instance, or connects to the server. `base` is the program's folder.
    pub fn start(
        declared: &Reward,
        rewards: Rewards,
        base: &Path,
        python: &Python,
    ) -> Result<Environment> {
        let (
            supervisor,
            Answer {
                tools,
                schemas,
                has_state,
                warnings,
                ..
            },
        ) = Supervisor::start(declared, rewards, base, python)?;
        Ok(Environment {
            declared: declared.clone(),
            tools,
            schemas,
            has_state,
            warnings: warnings.into_iter().map(|w| w.about(declared)).collect(),
            supervisor,
            restart: (rewards, base.into(), python.clone()),
            seats: vec![],
            asked: BTreeSet::new(),
            paused: BTreeMap::new(),
            control: None,
            outage: outage(declared),
            counts: FailureCounts::default(),
        })
    }

    /// Sends a request without waiting. A new episode takes the first seat that is free.
    pub fn ask(&mut self, episode: usize, request: &Request) {
        let is_first = self.seats.is_empty();
        let seat = self
            .seat(Some(episode))
            .or(self.seat(None))
            .unwrap_or(self.seats.len());
        self.seats
            .resize_with(self.seats.len().max(seat + 1), || None);
        let mut message = json!(request);
        message["needs_state"] =
            (self.has_state && !matches!(request, Request::Reset { .. })).into();
        message["is_first"] = is_first.into();
        let has_state = self.has_state;
        self.seats[seat]
            .get_or_insert_with(|| Seat::new(episode, has_state))
            .begin(message);
        self.send(seat);
    }

    /// Frees the seat of an episode that has ended.
    pub fn leave(&mut self, episode: usize) {
        let left = self
            .seat(Some(episode))
            .and_then(|seat| self.seats[seat].take());
        if let Some(seat) = left.filter(|seat| !seat.has_failed && seat.played.len() > 1) {
            self.control = Some(Arc::new(seat.played));
        }
    }

    /// All that has come, after waiting so long at most for the first. A supervisor that died is replaced, and episodes that an
    /// outage broke are replayed: R403 when it lasts longer than `timeout`.
    pub fn news(&mut self, within: Duration) -> Result<Vec<News>> {
        let (mut news, start) = (vec![], Instant::now());
        loop {
            let now = Instant::now();
            while let Some((&seat, _)) = self.paused.iter().find(|(_, time)| **time <= now) {
                self.paused.remove(&seat);
                self.send(seat);
            }
            if !self.paused.is_empty() || !self.asked.is_empty() && self.declared.timeout.is_some()
            {
                advance();
            }
            let left = if news.is_empty() {
                within.saturating_sub(now - start)
            } else {
                Duration::ZERO
            };
            let pauses = self.paused.values().map(|time| *time - now);
            let received = self
                .supervisor
                .receive(pauses.fold(left.min(PULSE), Duration::min));
            if is_given_up() || is_stopping() && (received.is_err() || !self.paused.is_empty()) {
                return Err(interrupted(&self.declared));
            }
            match received {
                Ok(None) if left.is_zero() => return Ok(news),
                Ok(None) => {}
                Ok(Some(answer)) => {
                    let warnings = answer.warnings.into_iter();
                    self.warnings
                        .extend(warnings.map(|w| w.about(&self.declared)));
                    let outcome = Outcome {
                        said: answer.said,
                        reward: answer.reward,
                        done: answer.done,
                        truncated: answer.truncated,
                    };
                    news.extend(self.hear(answer.seat, answer.error.map_or(Ok(outcome), Err))?);
                }
                Err(failure) => {
                    for seat in self.asked.clone() {
                        news.extend(self.hear(seat, Err(failure.clone()))?);
                    }
                    let (rewards, base, python) = &self.restart;
                    self.supervisor = Supervisor::start(&self.declared, *rewards, base, python)?.0;
                }
            }
        }
    }

    /// The reward of an episode that failed at a place; R406 where the program has none.
    pub fn otherwise(&self, place: &str, failed: &Failed) -> Result<f64> {
        let help = "`otherwise: 0` would give such an episode a reward and let the run continue";
        self.declared
            .otherwise
            .as_ref()
            .and_then(|value| value.number())
            .ok_or_else(|| Box::new(self.told(place, failed, help)))
    }

    /// What is said after a call of `episodes` episodes, of which some failed: R406 as a warning the first, the second, the
    /// fourth… time, and as an error where none has ever succeeded, or none in several calls in a row.
    pub fn judge(
        &mut self,
        failures: &[(String, Failed)],
        episodes: usize,
    ) -> Result<Option<Diagnostic>> {
        self.counts
            .add(episodes, episodes - failures.len(), failures.len());
        let Some((place, first)) = failures.first() else {
            return Ok(None);
        };
        let all = self.counts.without_success().filter(|_| self.has_state);
        let all = all.map(|n| format!("all {n} episodes so far"));
        if let Some(all) = all.or(self
            .counts
            .long_streak()
            .map(|n| format!("all episodes of {n} batches in a row")))
        {
            let help = format!("{all} have failed; from `otherwise` alone nothing is learnt");
            return Err(Box::new(self.told(place, first, &help)));
        }
        let then = if self.has_state {
            "they ended with the reward of `otherwise`"
        } else {
            "the model was told"
        };
        let help = format!(
            "{} of {episodes} episodes had a failure; {then}",
            failures.len()
        );
        Ok(self
            .counts
            .is_warning_due()
            .then(|| self.told(place, first, &help)))
    }

    /// The seat of an episode, or the first free one.
    fn seat(&self, episode: Option<usize>) -> Option<usize> {
        self.seats
            .iter()
            .position(|seat| seat.as_ref().map(|seat| seat.episode) == episode)
    }

    fn send(&mut self, seat: usize) {
        let Some(mut message) = self.seats[seat].as_mut().map(Seat::request) else {
            return;
        };
        message["seat"] = seat.into();
        self.asked.insert(seat);
        self.supervisor.send(&message);
    }

    /// Takes the answer of a seat's worker; it is news unless the seat has more to ask.
    fn hear(
        &mut self,
        index: usize,
        answer: std::result::Result<Outcome, Failure>,
    ) -> Result<Option<News>> {
        let was_asked = self.asked.remove(&index);
        let Some(Some(seat)) = self.seats.get_mut(index).filter(|_| was_asked) else {
            return Ok(None);
        };
        if answer.is_err() && is_stopping() {
            return Err(interrupted(&self.declared));
        }
        Ok(
            match seat.hear(answer, self.control.as_ref(), &self.outage)? {
                Step::Done(result) => Some((seat.episode, result.map_err(Failed))),
                Step::Ask(time) => {
                    self.paused.insert(index, time);
                    None
                }
            },
        )
    }

    fn told(&self, place: &str, Failed(failure): &Failed, help: &str) -> Diagnostic {
        let message = format!(
            "`{}` failed on {place}: {}",
            self.declared.name,
            failure.said()
        );
        Diagnostic::error("R406", self.declared.span, message)
            .help(format!("{}\n{help}", failure.trace()).trim_start())
    }
}
