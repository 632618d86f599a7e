//! Records an episode's requests, to replay it after an outage or in a resumed run.
//!
//! After a failure the slot first replays the probe, an earlier successful episode. If that succeeds again, the failure is the
//! episode's own. If not, the slot waits, replays the episode up to the failed request, and retries that request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rlhf_base::Result;
use serde_json::Value as Json;

use super::StepResult;
use crate::cause::Cause;
use crate::failure::Failure;
use crate::reward::retry::TRIES;
use crate::service::outage::Outage;

/// Requests with their results, from `reset` on.
pub type EpisodeLog = Vec<(Json, StepResult)>;

/// The failure of a restored episode whose replay differs from its log.
pub(super) const DIVERGED: &str = "it replied differently when its paused episode was replayed";

/// The state of an open episode.
pub(super) struct Slot {
    pub episode: usize,
    pub played: EpisodeLog,
    pub has_failed: bool,
    /// Whether a new worker needs the earlier requests.
    has_state: bool,
    /// Whether no worker has seen `played` yet.
    is_restored: bool,
    /// The episode's pending request.
    request: Json,
    phase: Phase,
    /// The pending request's last failure, its counted attempts, and its outage pauses, which do not count.
    failure: Option<Failure>,
    tries: u32,
    pauses: u32,
}

/// The request that a slot's worker has, or gets next.
enum Phase {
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
    Done(std::result::Result<StepResult, Failure>),
}

impl Slot {
    pub fn new(episode: usize, has_state: bool) -> Slot {
        Slot {
            episode,
            played: vec![],
            has_failed: false,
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
        (self.request, self.phase, self.failure) = (request, Phase::Live, None);
        (self.tries, self.pauses) = (0, 0);
        if std::mem::take(&mut self.is_restored) {
            self.replay_from(0);
        }
    }

    /// The request to send now.
    pub fn request(&mut self) -> Json {
        match &self.phase {
            Phase::Probe(probe, at) => probe[*at].0.clone(),
            Phase::Replay(at) => self.played[*at].0.clone(),
            Phase::Live => {
                self.request["is_last_try"] = (self.tries + 1 >= TRIES).into();
                let request = self.request.clone();
                // A server's seeding is tested only once.
                self.request["is_first"] = false.into();
                request
            }
        }
    }

    /// Handles the worker's reply. R403 if an outage lasts too long, or a replay diverges from the episode.
    pub fn on_reply(
        &mut self,
        answer: std::result::Result<StepResult, Failure>,
        probe: Option<&Arc<EpisodeLog>>,
        outage: &Outage,
    ) -> Result<Action> {
        let now = Action::Send(Instant::now());
        match (std::mem::replace(&mut self.phase, Phase::Live), answer) {
            (Phase::Live, Ok(outcome)) => {
                outage.end();
                self.played.push((self.request.take(), logged(&outcome)));
                Ok(Action::Done(Ok(outcome)))
            }
            (Phase::Replay(at), Ok(outcome)) if logged(&outcome) == self.played[at].1 => {
                self.replay_from(at + 1);
                Ok(now)
            }
            (Phase::Replay(_), Ok(_)) => self.diverged(outage),
            (Phase::Probe(probe, at), Ok(outcome)) => {
                // The recorded answers do not fit an agent that asks something else.
                let has_ended = outcome.done || outcome.truncated || outcome.request != probe[at].1.request;
                if at + 1 < probe.len() && !has_ended {
                    self.phase = Phase::Probe(probe, at + 1);
                    return Ok(now);
                }
                outage.end();
                Ok(self.count_try(outage))
            }
            (Phase::Probe(played, _), Err(failure)) => {
                self.phase = Phase::Probe(probe.cloned().unwrap_or(played), 0);
                self.wait(&failure, outage)
            }
            (_, Err(failure)) => {
                self.failure = Some(failure.clone());
                match (failure.cause, probe) {
                    (Cause::Unavailable, _) => {
                        self.replay_from(0);
                        self.wait(&failure, outage)
                    }
                    (Cause::Result, _) | (_, None) => Ok(self.count_try(outage)),
                    (_, Some(probe)) => {
                        self.phase = Phase::Probe(probe.clone(), 0);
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

    fn wait(&mut self, failure: &Failure, outage: &Outage) -> Result<Action> {
        self.pauses += 1;
        let next = outage.next_try(Instant::now(), &failure.summary(), Duration::ZERO);
        next.map(Action::Send).map_err(|what| outage.error(&what))
    }

    /// Counts a failure that is not known to be an outage; the last allowed one fails the episode.
    fn count_try(&mut self, outage: &Outage) -> Action {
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
        Action::Send(Instant::now() + outage.pause(self.tries - 1))
    }

    /// Handles a diverged replay: the environment ignores its seed. One probe failure may be chance; more are an outage.
    fn diverged(&mut self, outage: &Outage) -> Result<Action> {
        match &self.failure {
            Some(failure) if failure.cause == Cause::Unavailable || self.pauses >= TRIES => {
                let mut error = outage.error(&failure.summary());
                error.help = Some(
                    "it is back, but replayed an open episode differently; resume the run. With an \
                    environment that is deterministic given its seed, the run continues automatically"
                        .into(),
                );
                Err(error)
            }
            _ => {
                self.failure.get_or_insert_with(|| Failure::plain(DIVERGED.into()));
                Ok(self.fail())
            }
        }
    }

    fn fail(&mut self) -> Action {
        self.has_failed = true;
        Action::Done(Err(self.failure.take().unwrap_or_default()))
    }
}

/// A result as a log has it.
fn logged(result: &StepResult) -> StepResult {
    StepResult { lists: vec![], ..result.clone() }
}
