//! Environments: the user's tools, classes and servers, each open episode in a worker process of its own.

mod supervisor;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Reward;
use serde::Serialize;
use serde_json::{Value as Json, json};

use super::answer::Failure;
use super::{HOPELESS, Python};
use crate::progress::is_given_up;
use crate::tokens::tool_calls::ToolCall;
use crate::{Result, failure};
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
#[derive(Debug, Default)]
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
    /// The episode on each seat, and the seats that have a request.
    seats: Vec<Option<usize>>,
    asked: BTreeMap<usize, usize>,
    has_succeeded: bool,
    failures: usize,
    /// Calls in which episodes failed.
    troubled: usize,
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
            asked: BTreeMap::new(),
            has_succeeded: false,
            failures: 0,
            troubled: 0,
        })
    }

    /// Sends a request without waiting. A new episode takes the first seat that is free.
    pub fn ask(&mut self, episode: usize, request: &Request) {
        let is_first = self.seats.is_empty();
        let find = |who| self.seats.iter().position(|seat| *seat == who);
        let seat = find(Some(episode))
            .or(find(None))
            .unwrap_or(self.seats.len());
        self.seats.resize(self.seats.len().max(seat + 1), None);
        self.seats[seat] = Some(episode);
        self.asked.insert(seat, episode);
        let mut message = json!(request);
        message["seat"] = seat.into();
        message["is_first"] = is_first.into();
        message["needs_state"] =
            (self.has_state && !matches!(request, Request::Reset { .. })).into();
        self.supervisor.send(&message);
    }

    /// Frees the seat of an episode that has ended.
    pub fn leave(&mut self, episode: usize) {
        self.seats
            .iter_mut()
            .filter(|seat| **seat == Some(episode))
            .for_each(|seat| *seat = None);
    }

    /// All that has come, after waiting so long at most for the first. A supervisor that died is replaced.
    pub fn news(&mut self, mut within: Duration) -> Result<Vec<News>> {
        let mut news = vec![];
        loop {
            match self.supervisor.receive(std::mem::take(&mut within)) {
                _ if is_given_up() => {
                    return Err(failure(format!(
                        "`{}` was given up with the run",
                        self.declared.name
                    )));
                }
                Ok(None) => return Ok(news),
                Ok(Some(Answer {
                    seat,
                    error,
                    said,
                    reward,
                    done,
                    truncated,
                    warnings,
                    ..
                })) => {
                    self.warnings
                        .extend(warnings.into_iter().map(|w| w.about(&self.declared)));
                    let outcome = error.map(Failed).map_or(
                        Ok(Outcome {
                            said,
                            reward,
                            done,
                            truncated,
                        }),
                        Err,
                    );
                    news.extend(self.asked.remove(&seat).map(|episode| (episode, outcome)));
                }
                Err(failure) => {
                    let lost = std::mem::take(&mut self.asked).into_values();
                    news.extend(lost.map(|episode| (episode, Err(Failed(failure.clone())))));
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
    /// fourth… time, and as an error where none has ever succeeded.
    pub fn judge(
        &mut self,
        failures: &[(String, Failed)],
        episodes: usize,
    ) -> Result<Option<Diagnostic>> {
        self.has_succeeded |= failures.len() < episodes;
        let Some((place, first)) = failures.first() else {
            return Ok(None);
        };
        self.failures += failures.len();
        self.troubled += 1;
        if self.has_state && !self.has_succeeded && self.failures >= HOPELESS {
            let help = format!(
                "all {} episodes so far have failed; from `otherwise` alone nothing is learnt",
                self.failures
            );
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
            .troubled
            .is_power_of_two()
            .then(|| self.told(place, first, &help)))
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
