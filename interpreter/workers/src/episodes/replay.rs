//! Records an episode's requests, to replay it after an outage or in a resumed run.
//!
//! A [`Slot`] is the state machine of one open episode. When a request fails for an unclear reason, the slot runs the
//! *probe*: the requests of an earlier, successful episode.
//!
//! * If the probe succeeds, the environment works, and the failure counts against this episode.
//! * If the probe fails, there is an *outage*, and the slot repeats the probe until it succeeds.
//!
//! Before a retry, the slot *replays* the episode's earlier requests to restore its state. If their results differ from
//! the log, the episode is *lost*, and the caller starts it again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rlhf_base::Result;
use serde_json::Value as Json;

use super::{EpisodeFailure, StepResult};
use crate::cause::Cause;
use crate::failure::Failure;
use crate::reward::retry::TRIES;
use crate::service::outage::Outage;

/// Requests with their results, from `reset` on.
pub type EpisodeLog = Vec<(Json, StepResult)>;

/// The state of an open episode.
pub(super) struct Slot {
    pub episode: usize,
    pub played: EpisodeLog,
    pub has_failed: bool,
    /// Whether it waits for a later sampling round.
    pub is_suspended: bool,
    /// The causes of its replays.
    pub retried: BTreeSet<Cause>,
    /// Whether a new worker needs the earlier requests.
    has_state: bool,
    /// Whether no worker has seen `played` yet.
    pub is_restored: bool,
    /// The episode's pending request.
    request: Json,
    phase: Phase,
    /// The pending request's last failure.
    failure: Option<Failure>,
    /// The failed attempts at the pending request that count against the episode.
    tries: u32,
    /// The waits for an outage during the pending request.
    pauses: u32,
}

/// The request that a slot's worker has, or gets next.
enum Phase {
    /// The episode's pending request.
    Live,
    /// A request of the probe, by its index.
    Probe(Arc<EpisodeLog>, usize),
    /// An earlier request of this episode, by its index.
    Replay(usize),
}

/// A slot's next action.
pub(super) enum Action {
    /// Send [`Slot::request`], not before this time.
    Send(Instant),
    /// The pending request has this result.
    Done(std::result::Result<StepResult, EpisodeFailure>),
}

impl Slot {
    pub fn new(episode: usize, has_state: bool) -> Slot {
        Slot {
            episode,
            played: vec![],
            has_failed: false,
            is_suspended: false,
            retried: BTreeSet::new(),
            has_state,
            is_restored: false,
            request: Json::Null,
            phase: Phase::Live,
            failure: None,
            tries: 0,
            pauses: 0,
        }
    }

    pub fn restored(episode: usize, played: EpisodeLog) -> Slot {
        Slot { played, is_restored: true, ..Slot::new(episode, true) }
    }

    /// Sets the episode's next request.
    pub fn begin(&mut self, request: Json) {
        if request["do"] == "reset" {
            self.played.clear();
        }
        self.request = request;
        self.phase = Phase::Live;
        self.failure = None;
        self.tries = 0;
        self.pauses = 0;
        if self.is_restored {
            self.is_restored = false;
            self.replay_from(0);
        }
    }

    /// The request to send now.
    pub fn request(&mut self, outage: &Outage) -> Json {
        match &self.phase {
            Phase::Probe(probe, at) => probe[*at].0.clone(),
            Phase::Replay(at) => self.played[*at].0.clone(),
            Phase::Live => {
                self.request["is_last_try"] = (self.tries + 1 >= outage.max_tries(TRIES)).into();
                let request = self.request.clone();
                // A server's seeding is tested only once.
                self.request["is_first"] = false.into();
                request
            }
        }
    }

    /// Handles the worker's reply. R403 if an outage lasts too long.
    pub fn on_reply(
        &mut self,
        reply: std::result::Result<StepResult, Failure>,
        probe: Option<&Arc<EpisodeLog>>,
        outage: &Outage,
    ) -> Result<Action> {
        let send_now = Action::Send(Instant::now());
        match (std::mem::replace(&mut self.phase, Phase::Live), reply) {
            (Phase::Live, Ok(outcome)) => {
                outage.end();
                if self.failure.as_ref().is_some_and(|failure| failure.cause == Cause::Transient)
                    && self.request["is_last_try"] == false
                {
                    outage.mark_flaky();
                }
                self.played.push((self.request.take(), logged(&outcome)));
                Ok(Action::Done(Ok(outcome)))
            }

            (Phase::Replay(at), Ok(outcome)) if logged(&outcome) == logged(&self.played[at].1) => {
                self.replay_from(at + 1);
                Ok(send_now)
            }
            (Phase::Replay(_), Ok(_)) => Ok(self.lose()),
            // A request that succeeded before now fails, as a second `mkdir` would.
            (Phase::Replay(_), Err(failure)) if failure.cause < Cause::Transient && self.failure.is_none() => {
                self.failure = Some(Failure { cause: Cause::Diverged, ..failure });
                Ok(self.lose())
            }
            (Phase::Replay(_), Err(failure)) if failure.cause < Cause::Transient && self.had_external_failure() => {
                Ok(self.lose())
            }
            (Phase::Replay(_), Err(failure)) if failure.cause == Cause::Transient => {
                outage.mark_flaky();
                self.retried.insert(failure.cause);
                self.replay_from(0);
                self.wait(&failure, outage)
            }

            (Phase::Probe(probe, at), Ok(outcome)) => {
                // The recorded answers do not fit an agent that asks something else.
                let has_ended = outcome.done || outcome.truncated || logged(&outcome).request != probe[at].1.request;
                if at + 1 < probe.len() && !has_ended {
                    self.phase = Phase::Probe(probe, at + 1);
                    return Ok(send_now);
                }
                outage.end();
                Ok(self.count_try(outage))
            }
            (Phase::Probe(played, _), Err(failure)) => {
                if failure.cause == Cause::Transient {
                    outage.mark_flaky();
                }
                self.phase = Phase::Probe(probe.cloned().unwrap_or(played), 0);
                self.wait(&failure, outage)
            }

            // The pending request has failed, or a replay has in a way that is not handled above.
            (_, Err(failure)) => {
                self.failure = Some(failure.clone());
                if failure.cause >= Cause::Transient {
                    self.retried.insert(failure.cause);
                }
                match (failure.cause, probe) {
                    (cause, _) if cause.is_outage() => {
                        self.replay_from(0);
                        self.wait(&failure, outage)
                    }
                    (Cause::Result | Cause::Undelivered, _) | (_, None) => Ok(self.count_try(outage)),
                    // At a flaky service, only the last tries are worth a probe.
                    (Cause::Transient, _) if self.tries + TRIES < outage.max_tries(TRIES) => Ok(self.count_try(outage)),
                    (_, Some(probe)) => {
                        self.phase = Phase::Probe(probe.clone(), 0);
                        Ok(send_now)
                    }
                }
            }
        }
    }

    /// Prepares for a new worker, after the machine had no room for this one beside the others.
    pub fn make_room(&mut self) {
        self.retried.insert(Cause::Exhausted);
        self.phase = Phase::Live;
        self.replay_from(0);
    }

    /// Whether the episode was retried for a cause that need not be the response's fault.
    fn had_external_failure(&self) -> bool {
        self.retried.last() >= Some(&Cause::Transient)
    }

    /// Continues the replay at request `at` of the log. Does nothing at the log's end, or without a state to restore.
    fn replay_from(&mut self, at: usize) {
        if self.has_state && at < self.played.len() {
            self.phase = Phase::Replay(at);
        }
    }

    fn wait(&mut self, failure: &Failure, outage: &Outage) -> Result<Action> {
        self.pauses += 1;
        let next = outage.next_try(Instant::now(), &failure.summary(), Duration::ZERO);
        next.map(Action::Send).map_err(|what| outage.error(&what))
    }

    /// Counts a failure that is not known to be an outage; the last allowed one fails the episode.
    fn count_try(&mut self, outage: &Outage) -> Action {
        self.tries += 1;
        let max_tries = match self.failure.as_ref().map(|failure| failure.cause) {
            Some(Cause::Transient) => outage.max_tries(TRIES),
            Some(Cause::Undelivered) if self.tries >= TRIES => return self.lose(),
            Some(Cause::Undelivered) => TRIES,
            // The failure may have been part of an outage, so allow one retry.
            _ if self.pauses > 0 => 2,
            _ => 1,
        };

        if self.tries >= max_tries {
            self.has_failed = true;
            return Action::Done(Err(EpisodeFailure {
                failure: self.failure.take().unwrap_or_default(),
                is_lost: false,
            }));
        }

        self.replay_from(0);
        Action::Send(Instant::now() + outage.pause((self.tries - 1).min(TRIES)))
    }

    /// Gives up an episode whose state cannot be restored. If the slot had to wait several times, the failure is
    /// attributed to an outage, so that it cannot become a reward.
    fn lose(&mut self) -> Action {
        let diverged = || Failure::new(Cause::Diverged, "it replied differently when its episode was replayed".into());
        let mut failure = self.failure.take().unwrap_or_else(diverged);
        if self.pauses >= TRIES {
            failure.cause = failure.cause.max(Cause::Unavailable);
        }
        self.has_failed = true;
        Action::Done(Err(EpisodeFailure { failure, is_lost: true }))
    }
}

/// A result without the fields that a replay need not repeat.
fn logged(result: &StepResult) -> StepResult {
    let mut logged = StepResult { lists: vec![], ..result.clone() };
    if let Some(request) = &mut logged.request {
        request.ignored.clear();
    }
    logged
}
