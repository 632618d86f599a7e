//! Finds the responses that made a whole request fail, by halving it, so that the others get their scores.
//!
//! One bad response among n costs about 2 log₂ n requests. A Python function of lists may compare the responses of a group, so
//! it always gets whole groups. When a search has used up its requests or its time, the remaining calls keep their shared failure.
//!
//! A *call* scores one response, and a *request* carries several calls. When a request fails as a whole, its calls have
//! a *shared* failure. *Suspects* are the smallest requests that still fail. The *probe* repeats calls that succeeded
//! before, to tell a bad response from an outage.

use std::ops::Range;
use std::time::{Duration, Instant};

use rlhf_base::Result;
use rlhf_base::progress::{is_cancelled, is_stopping};
use serde_json::Value as Json;

use super::results::{CallResult, CallResults};
use super::retry::TRIES;
use super::{RewardWorkers, RunContext, Source, interrupted, limit};
use crate::cause::Cause;
use crate::failure::Failure;
use crate::service::outage::sleep_until;

/// A search may make one request for every two calls of its batch, and this many more.
const SPARE_REQUESTS: usize = 256;
/// A search may last this many times the reward's `timeout`, which finds one response that hangs among 512.
const MAX_TIMEOUTS: u32 = 10;
/// The time that a search gets even with a short `timeout`, since it may have to restart workers.
const MIN_TIME: Duration = Duration::from_secs(60);

/// The search in one batch.
struct Search<'a> {
    workers: &'a RewardWorkers,
    calls: &'a [Vec<Json>],
    context: &'a RunContext,
    began: Instant,
    answers: Vec<CallResults>,
}

/// A request for consecutive calls, with its results at their positions in the batch.
struct Attempt {
    calls: Range<usize>,
    answers: Vec<CallResults>,
}

impl RewardWorkers {
    /// Replaces the failures that several calls share by the results of smaller requests. `answers` are in call order.
    pub(super) fn isolate(
        &self,
        answers: Vec<CallResults>,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        if self.reward.otherwise.is_none() || answers.iter().any(|answer| self.ends_run(answer)) {
            return Ok(answers);
        }
        let mut search = Search { workers: self, calls, context, began: Instant::now(), answers: vec![] };
        let failed = search.separate(answers);
        let suspects = search.bisect(failed)?;
        search.confirm(suspects)?;

        search.answers.sort_by_key(|answer| answer.at);
        Ok(search.answers)
    }

    /// The position nearest to the middle at which a request may be split.
    pub(super) fn middle(&self, calls: &Range<usize>, context: &RunContext) -> Option<usize> {
        let keeps_groups = matches!(self.source, Source::Python(_)) && !self.calls_singly();
        let groups = &context.groups;
        let borders = calls.clone().skip(1).filter(|at| !keeps_groups || groups.get(at - 1) != groups.get(*at));
        borders.min_by_key(|at| at.abs_diff(calls.start + calls.len() / 2))
    }
}

impl Search<'_> {
    /// Keeps the results that need no search, and returns the runs of calls that have failed together.
    fn separate(&mut self, answers: Vec<CallResults>) -> Vec<Attempt> {
        let mut runs: Vec<Attempt> = vec![];
        for mut answer in answers {
            // A command may have scored some lines before it died.
            let is_shared = |result: &CallResult| result.failure().is_some_and(|failure| failure.is_shared);
            if let Some(first) = answer.results.iter().position(is_shared) {
                let calls = answer.at + first..answer.at + answer.results.len();
                let failed = CallResults::of(calls.start, answer.results.drain(first..).map(Ok));
                match runs.last_mut().filter(|run| run.calls.end == calls.start) {
                    Some(run) => {
                        run.calls.end = calls.end;
                        run.answers.push(failed);
                    }
                    None => runs.push(Attempt { calls, answers: vec![failed] }),
                }
            }
            self.answers.push(answer);
        }

        // If the entire batch has failed and cannot be halved, there is nothing to search, and `retry` has already
        // repeated it.
        if let [only] = &mut runs[..]
            && only.calls.len() == self.calls.len()
            && self.workers.middle(&only.calls, self.context).is_none()
        {
            self.answers.append(&mut only.answers);
            runs.clear();
        }
        runs
    }

    /// Halves failed requests, and returns the smallest ones that still fail.
    fn bisect(&mut self, mut pending: Vec<Attempt>) -> Result<Vec<Attempt>> {
        let mut suspects = vec![];
        let mut requests = 0;
        while let Some(attempt) = pending.pop() {
            match (attempt.failure(), self.workers.middle(&attempt.calls, self.context)) {
                (None, _) => self.answers.extend(attempt.answers),
                (Some(_), None) => suspects.push(attempt),
                _ if requests >= SPARE_REQUESTS + self.calls.len() / 2 || self.is_overdue() => suspects.push(attempt),
                (Some(_), Some(middle)) => {
                    requests += 2;
                    pending.push(self.ask(attempt.calls.start..middle)?);
                    pending.push(self.ask(middle..attempt.calls.end)?);
                }
            }
        }
        Ok(suspects)
    }

    /// Repeats the suspects while the probe succeeds, since an outage may have begun during the search.
    fn confirm(&mut self, mut suspects: Vec<Attempt>) -> Result<()> {
        let outage = &self.workers.outage;
        let mut tries = 1;
        while let Some(worst) = suspects.iter().filter_map(Attempt::failure).max_by_key(|failure| failure.cause) {
            let began = Instant::now();
            if let Some(failure) = self.workers.probe(worst, self.calls.len())? {
                self.workers.wait(began, &failure)?;
                // The outage may have caused the suspects' failures. Restart the time limit, and leave them at least
                // one more try.
                self.began = Instant::now();
                tries = tries.min(self.needed_tries(worst) - 1);
                continue;
            }
            outage.end();
            if tries >= self.needed_tries(worst) || self.is_overdue() {
                break;
            }

            sleep_until(Instant::now() + outage.pause((tries - 1).min(TRIES)));
            tries += 1;
            for suspect in suspects.iter_mut() {
                if suspect.failure().is_some() && !self.is_overdue() {
                    *suspect = self.ask(suspect.calls.clone())?;
                }
            }
        }
        self.answers.extend(suspects.into_iter().flat_map(|suspect| suspect.answers));
        Ok(())
    }

    fn is_overdue(&self) -> bool {
        limit(&self.workers.reward)
            .is_some_and(|timeout| self.began.elapsed() > timeout.saturating_mul(MAX_TIMEOUTS).max(MIN_TIME))
    }

    fn needed_tries(&self, failure: &Failure) -> u32 {
        if failure.cause == Cause::Transient { self.workers.outage.max_tries(TRIES) } else { 2 }
    }

    /// Makes one request, and waits out an outage.
    fn ask(&self, range: Range<usize>) -> Result<Attempt> {
        let workers = self.workers;
        let calls = &self.calls[range.clone()];
        let context = &self.context.select(&Vec::from_iter(range.clone()));
        loop {
            if is_cancelled() || is_stopping() {
                return Err(interrupted(&workers.reward));
            }
            let began = Instant::now();
            let mut answers = workers.ask(&workers.cache, calls, context)?;
            if answers.iter().flat_map(CallResults::failures).next().is_none() {
                workers.keep_probe(&answers, calls, context);
            }

            answers.iter_mut().for_each(|answer| answer.at += range.start);
            let attempt = Attempt { calls: range.clone(), answers };
            match attempt.failure() {
                Some(failure) if failure.cause == Cause::Installation => return Err(workers.fatal("a batch", failure)),
                Some(failure) if failure.cause.is_outage() => workers.wait(began, failure)?,
                _ => {
                    workers.outage.end();
                    return Ok(attempt);
                }
            }
        }
    }
}

impl Attempt {
    /// The most severe failure, apart from wrong results of single calls.
    fn failure(&self) -> Option<&Failure> {
        let failures = self.answers.iter().flat_map(CallResults::failures);
        failures
            .filter(|failure| failure.is_shared || failure.cause > Cause::Result)
            .max_by_key(|failure| failure.cause)
    }
}
