//! An episode's requests, kept so that it can be played again after an outage.
//!
//! After a failure the seat first plays the control, an earlier episode that succeeded. If that succeeds again, the failure is
//! the episode's own. If not, the seat waits, replays the episode up to the request that failed, and repeats that request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rlhf_base::Result;
use serde_json::Value as Json;

use super::Outcome;
use crate::reward::answer::Failure;
use crate::reward::retry::TRIES;
use crate::service::outage::{Cause, Outage};

/// Requests with their outcomes, from `reset` on.
pub(super) type Script = Vec<(Json, Outcome)>;

/// An open episode.
pub(super) struct Seat {
    pub episode: usize,
    pub played: Script,
    pub has_failed: bool,
    /// Whether a new worker needs the earlier requests.
    has_state: bool,
    /// The request that the episode waits for.
    request: Json,
    phase: Phase,
    /// The last failure of that request, the tries that count against it, and the pauses that did not.
    failure: Option<Failure>,
    tries: u32,
    pauses: u32,
}

/// The request that a seat's worker has, or gets next.
enum Phase {
    Live,
    /// Of the control, by its index.
    Control(Arc<Script>, usize),
    /// Of those that were played, by its index.
    Replay(usize),
}

/// A seat's next step.
pub(super) enum Step {
    /// Send [`Seat::request`], not before this time.
    Ask(Instant),
    /// The episode's request has this result.
    Done(std::result::Result<Outcome, Failure>),
}

impl Seat {
    pub fn new(episode: usize, has_state: bool) -> Seat {
        Seat {
            episode,
            played: vec![],
            has_failed: false,
            has_state,
            request: Json::Null,
            phase: Phase::Live,
            failure: None,
            tries: 0,
            pauses: 0,
        }
    }

    /// Takes the episode's next request.
    pub fn begin(&mut self, request: Json) {
        if request["do"] == "reset" {
            self.played.clear();
        }
        (self.request, self.phase, self.failure) = (request, Phase::Live, None);
        (self.tries, self.pauses) = (0, 0);
    }

    /// The request to send now.
    pub fn request(&mut self) -> Json {
        match &self.phase {
            Phase::Control(control, at) => control[*at].0.clone(),
            Phase::Replay(at) => self.played[*at].0.clone(),
            Phase::Live => {
                self.request["is_last_try"] = (self.tries + 1 >= TRIES).into();
                let request = self.request.clone();
                // A server's seed is tried once.
                self.request["is_first"] = false.into();
                request
            }
        }
    }

    /// Takes the worker's answer. R403 when an outage lasts too long, or a replay differs from the episode.
    pub fn hear(
        &mut self,
        answer: std::result::Result<Outcome, Failure>,
        control: Option<&Arc<Script>>,
        outage: &Outage,
    ) -> Result<Step> {
        let now = Step::Ask(Instant::now());
        match (std::mem::replace(&mut self.phase, Phase::Live), answer) {
            (Phase::Live, Ok(outcome)) => {
                outage.end();
                self.played.push((self.request.take(), outcome.clone()));
                Ok(Step::Done(Ok(outcome)))
            }
            (Phase::Replay(at), Ok(outcome)) if outcome == self.played[at].1 => {
                self.replay_from(at + 1);
                Ok(now)
            }
            (Phase::Replay(_), Ok(_)) => self.diverged(outage),
            (Phase::Control(control, at), Ok(outcome)) => {
                let has_ended = outcome.done || outcome.truncated;
                if at + 1 < control.len() && !has_ended {
                    self.phase = Phase::Control(control, at + 1);
                    return Ok(now);
                }
                outage.end();
                Ok(self.count_try(outage))
            }
            (Phase::Control(played, _), Err(failure)) => {
                self.phase = Phase::Control(control.cloned().unwrap_or(played), 0);
                self.wait(&failure, outage)
            }
            (_, Err(failure)) => {
                self.failure = Some(failure.clone());
                match (failure.cause, control) {
                    (Cause::Unavailable, _) => {
                        self.replay_from(0);
                        self.wait(&failure, outage)
                    }
                    (Cause::Result, _) | (_, None) => Ok(self.count_try(outage)),
                    (_, Some(control)) => {
                        self.phase = Phase::Control(control.clone(), 0);
                        Ok(now)
                    }
                }
            }
        }
    }

    fn replay_from(&mut self, at: usize) {
        if self.has_state && at < self.played.len() {
            self.phase = Phase::Replay(at);
        }
    }

    fn wait(&mut self, failure: &Failure, outage: &Outage) -> Result<Step> {
        self.pauses += 1;
        let next = outage.next_try(Instant::now(), &failure.said(), Duration::ZERO);
        next.map(Step::Ask).map_err(|what| outage.error(&what))
    }

    /// Counts a failure that is not known to be an outage; the last one is the episode's.
    fn count_try(&mut self, outage: &Outage) -> Step {
        self.tries += 1;
        let needed = match self.failure.as_ref().map(|failure| failure.cause) {
            Some(Cause::Transient) => TRIES,
            _ if self.pauses > 0 => 2,
            _ => 1,
        };
        if self.tries >= needed {
            return self.fail();
        }
        self.replay_from(0);
        Step::Ask(Instant::now() + outage.pause(self.tries - 1))
    }

    /// An environment that ignores its seed cannot be replayed. One failure of the control may be chance; more are an outage.
    fn diverged(&mut self, outage: &Outage) -> Result<Step> {
        match &self.failure {
            Some(failure) if failure.cause == Cause::Unavailable || self.pauses >= TRIES => {
                let mut error = outage.error(&failure.said());
                error.help = Some("it is back, but replayed an open episode differently; resume the run. An environment that follows its seed continues by itself".into());
                Err(error)
            }
            _ => Ok(self.fail()),
        }
    }

    fn fail(&mut self) -> Step {
        self.has_failed = true;
        Step::Done(Err(self.failure.take().unwrap_or_default()))
    }
}
