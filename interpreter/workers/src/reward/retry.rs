//! Retries the calls of a batch until every remaining failure is caused by its response.
//!
//! A failed call may be the fault of its response, or of an *outage* of something that the reward needs. The *probe*
//! tells these apart by repeating calls that succeeded before. If it fails too, the run waits, and the attempt does not
//! count. A service is *flaky* once a transient failure has gone away on a retry; its calls then get more attempts.
//!
//! *Early* results are those that a `CallStream` has computed while responses were still being sampled.

use std::time::Instant;

use rlhf_base::Result;
use rlhf_base::progress::{is_cancelled, is_stopping};
use serde_json::Value as Json;

use super::cache::ReplyCache;
use super::results::{Answers, CallResult, CallResults, RetriedCalls};
use super::{RewardWorkers, RunContext, Source, http, interrupted, is_fatal, without_thoughts};
use crate::cause::Cause;
use crate::failure::Failure;
use crate::judge;
use crate::lock;
use crate::service::outage::sleep_until;

/// Attempts of a call that fails with [`Cause::Transient`] while the probe succeeds.
pub(crate) const TRIES: u32 = 3;

/// From this attempt on, retries at a flaky service skip the probe.
const FIRST_LATE_TRY: u32 = 5;

/// Calls that succeeded before, repeated as a health check.
#[derive(Clone)]
pub(crate) struct Probe {
    calls: Vec<Vec<Json>>,
    context: RunContext,
    /// The score of a single call.
    score: f64,
}

/// The result of running the probe.
enum ProbeOutcome {
    /// No calls have been kept as a probe yet.
    Missing,
    Passed,
    Failed(Box<Failure>),
}

impl ProbeOutcome {
    fn of(failure: Option<Failure>) -> ProbeOutcome {
        match failure {
            Some(failure) => ProbeOutcome::Failed(Box::new(failure)),
            None => ProbeOutcome::Passed,
        }
    }

    fn into_failure(self) -> Option<Failure> {
        match self {
            ProbeOutcome::Failed(failure) => Some(*failure),
            ProbeOutcome::Missing | ProbeOutcome::Passed => None,
        }
    }
}

impl RewardWorkers {
    /// The results of a batch in call order. `early` has the first attempt at some calls, in that order. R403 if an outage
    /// lasts longer than `timeout:`.
    pub(crate) fn answers(
        &self,
        calls: &[Vec<Json>],
        context: &RunContext,
        early: Vec<CallResults>,
    ) -> Result<Answers> {
        let mut retried = RetriedCalls::new();
        let results = self.retry(calls, context, early, &mut retried)?;
        let results = self.isolate(results, calls, context)?;

        for part in results.iter().filter(|part| part.is_split) {
            retried.entry(Cause::Exhausted).or_default().extend(part.at..part.at + part.results.len());
        }
        Ok(Answers { results, retried })
    }

    /// Repeats failed calls until they succeed or their responses are to blame. `retried` collects them by cause.
    fn retry(
        &self,
        calls: &[Vec<Json>],
        context: &RunContext,
        mut early: Vec<CallResults>,
        retried: &mut RetriedCalls,
    ) -> Result<Vec<CallResults>> {
        let mut answers = vec![];
        let mut max_answered = 0;
        let mut tries = 0;
        let mut outages = 0;

        self.outage.end();
        self.record(&early, retried);
        if let Some(failure) = self.unusable_judge(&early) {
            return Ok(vec![CallResults::failed(0, calls.len(), failure)]);
        }
        let asked_to_wait =
            early.iter().flat_map(CallResults::failures).filter(|failure| !failure.retry_after.is_zero());
        if let Some(failure) = asked_to_wait.max_by_key(|failure| failure.retry_after) {
            self.wait(Instant::now(), failure)?;
        }

        // An early failure may have been an outage that is over by now, which no probe could show. A judge's early
        // verdicts are in its cache.
        early.retain(|answer| self.calls_singly() && (is_settled(answer) || self.ends_run(answer)));

        loop {
            let mut began = Instant::now();
            // Keep the results that need no retry. Everything is repeated if no call has succeeded yet, or if the
            // reward scores its calls together.
            if max_answered == 0 {
                answers.clear();
            }
            answers.retain(|answer| self.calls_singly() && is_settled(answer));
            answers.append(&mut early);
            answers = self.complete(answers, calls, context)?;
            self.record(&answers, retried);

            let results = answers.iter().flat_map(|answer| &answer.results);
            let failures: Vec<&Failure> = results.clone().filter_map(CallResult::failure).collect();
            if is_cancelled() || is_stopping() && !failures.is_empty() {
                return Err(interrupted(&self.reward));
            }

            // Progress restarts the time limit of an outage.
            let answered = results.count() - failures.len();
            if answered > max_answered {
                max_answered = answered;
                began = Instant::now();
                self.outage.end();
                self.keep_probe(&answers, calls, context);
            }

            // Values of the wrong type are final, unless no call at all has succeeded.
            let worst = failures.iter().max_by_key(|failure| (failure.cause, failure.retry_after));
            let Some(&worst) = worst.filter(|failure| failure.cause > Cause::Result || answered == 0) else {
                return Ok(answers);
            };
            if self.is_trial || answers.iter().any(|answer| self.ends_run(answer)) {
                return Ok(answers);
            }

            if worst.cause == Cause::Refused || (worst.cause == Cause::Transient && outages >= TRIES) {
                self.find_probe(calls, context)?;
            }
            // Late retries skip the probe. Behind a round-robin load balancer, the probes could always reach the
            // healthy server, and the retries the broken one.
            let is_late =
                worst.cause == Cause::Transient && (FIRST_LATE_TRY..self.outage.max_tries(TRIES) - 1).contains(&tries);
            let mut outage_failure = if is_late { None } else { self.probe(worst, answered)? };
            if outage_failure.is_some() {
                outages += 1;
                while let Some(failure) = outage_failure {
                    self.wait(began, &failure)?;
                    outage_failure = if worst.cause.is_outage() { None } else { self.run_probe()?.into_failure() };
                }
                continue;
            }

            // No outage was found, so this attempt counts against the responses.
            tries += 1;
            let max_tries = match (worst.cause, &self.source) {
                (Cause::Transient, Source::Grade(_)) => self.outage.max_tries(judge::TRIES),
                (Cause::Transient, _) => self.outage.max_tries(TRIES),
                // The outage may have ended just before the probe.
                _ if outages > 0 || self.has_probe() && (answered == 0 || !self.calls_singly()) => 2,
                _ => 1,
            };
            if tries >= max_tries {
                return Ok(answers);
            }
            self.outage.end();
            sleep_until(Instant::now() + self.outage.pause((tries - 1).min(TRIES)));
        }
    }

    /// The failure that ends the run, if a judge has answered none of its `early` calls.
    fn unusable_judge<'a>(&self, early: &'a [CallResults]) -> Option<&'a Failure> {
        let failures = Vec::from_iter(early.iter().flat_map(CallResults::failures).filter(|f| f.cause > Cause::Result));
        let has_answered = failures.len() < early.len();
        failures
            .into_iter()
            .find(|failure| is_fatal(&self.reward, failure))
            .filter(|_| !self.calls_singly() && !has_answered)
    }

    /// Adds the calls with a retryable failure to `retried`. Marks the service as flaky if a call has succeeded after a
    /// transient failure.
    fn record(&self, answers: &[CallResults], retried: &mut RetriedCalls) {
        for (call, result) in answers.iter().flat_map(|answer| (answer.at..).zip(&answer.results)) {
            match result.failure() {
                Some(failure) if failure.cause >= Cause::Transient => {
                    retried.entry(failure.cause).or_default().insert(call);
                }
                None if retried.get(&Cause::Transient).is_some_and(|calls| calls.contains(&call)) => {
                    self.outage.mark_flaky()
                }
                _ => {}
            }
        }
    }

    /// The failure that indicates an outage, if any, after an attempt whose most severe failure is `worst`.
    pub(super) fn probe(&self, worst: &Failure, answered: usize) -> Result<Option<Failure>> {
        if worst.cause.is_outage() {
            return Ok(Some(worst.clone()));
        }
        let is_service = matches!(self.source, Source::Http(_));
        let is_likely_outage = is_service && answered == 0 && worst.cause >= Cause::Refused;
        Ok(match self.run_probe()? {
            ProbeOutcome::Missing if is_likely_outage => Some(worst.clone()),
            outcome => outcome.into_failure(),
        })
    }

    /// Tries a batch's first and last call alone as the probe of a service that has none yet. Otherwise one bad response in the
    /// first batch would end a resumed run every time.
    fn find_probe(&self, calls: &[Vec<Json>], context: &RunContext) -> Result<()> {
        if matches!(self.source, Source::Http(_)) && calls.len() > 1 {
            for index in [0, calls.len() - 1] {
                if self.has_probe() {
                    continue;
                }
                let calls = &calls[index..=index];
                let context = &context.select(&[index]);
                self.keep_probe(&self.ask(&ReplyCache::default(), calls, context)?, calls, context);
            }
        }
        Ok(())
    }

    /// Backs off after a failure that no response caused.
    pub(super) fn wait(&self, began: Instant, failure: &Failure) -> Result<()> {
        if is_cancelled() || is_stopping() {
            return Err(interrupted(&self.reward));
        }
        if failure.cause == Cause::Installation {
            return Err(self.fatal("a response that it had scored before", failure));
        }
        if failure.cause == Cause::Refused {
            let help = "it refuses every request; check its key, its account and its URL, then resume the run";
            return Err(http::rejected(&self.reward, &failure.what, help));
        }

        let next = self.outage.next_try(began, &failure.summary(), failure.retry_after);
        sleep_until(next.map_err(|what| self.outage.error(&what))?);
        Ok(())
    }

    /// Whether a call has failed in a way that neither a retry nor `otherwise` handles.
    pub(super) fn ends_run(&self, answer: &CallResults) -> bool {
        answer.failures().any(|failure| is_fatal(&self.reward, failure))
    }

    /// Makes the calls that have no result in `earlier`, and returns all results in order. If `earlier` has a failure
    /// that ends the run, only the calls before it are made, which is enough to report the batch's first failure.
    fn complete(
        &self,
        mut earlier: Vec<CallResults>,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        if earlier.is_empty() {
            earlier = self.ask(&self.cache, calls, context)?;
        } else {
            let fatal = earlier.iter().find(|answer| self.ends_run(answer)).map(|answer| answer.at);
            let is_answered = |i: &usize| earlier.binary_search_by_key(i, |a| a.at).is_ok();
            let missing: Vec<usize> = (0..fatal.unwrap_or(calls.len())).filter(|i| !is_answered(i)).collect();
            let missing_calls: Vec<Vec<Json>> = missing.iter().map(|i| calls[*i].clone()).collect();
            for mut answer in self.ask(&self.cache, &missing_calls, &context.select(&missing))? {
                answer.at = missing[answer.at];
                earlier.push(answer);
            }
        }
        earlier.sort_by_key(|answer| answer.at);
        Ok(earlier)
    }

    /// Makes one request for all of these calls.
    pub(super) fn ask_whole(
        &self,
        cache: &ReplyCache,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        let reward = &self.reward;
        let calls = &*without_thoughts(reward, calls);

        let limit = &*self.call_limit;
        Ok(match &self.source {
            Source::Python(workers) => workers.score(reward, limit, calls, context)?,
            Source::Command(program) => {
                let _running = limit.admit(calls.len(), reward.workers.unwrap_or(1));
                program.score(reward, calls, context.seed)
            }
            Source::Http(service) => http::score(service, cache, reward, limit, calls, context),
            Source::Grade(grader) => vec![grader.score(cache, reward, limit, calls)?],
        })
    }

    /// Whether each call is scored on its own, so that calls may be made at any time and on any rank.
    pub fn calls_singly(&self) -> bool {
        self.reward.options.is_per_response || matches!(&self.source, Source::Python(workers) if workers.calls_singly())
    }

    /// Whether a call can be made as soon as its response has ended.
    pub fn calls_early(&self) -> bool {
        self.calls_singly() || matches!(self.source, Source::Grade(_))
    }

    /// Keeps calls that have succeeded as the probe: the whole batch, or for single calls the best response so far.
    /// A poor response, such as one without code, may get its score even while the sandbox is down.
    pub(super) fn keep_probe(&self, answers: &[CallResults], calls: &[Vec<Json>], context: &RunContext) {
        let value = |answer: &CallResults| match answer.results[..] {
            [CallResult::Value(x)] => Some((x, answer.at)),
            [CallResult::Text(_)] => Some((0.0, answer.at)),
            _ => None,
        };

        let mut probe = lock(&self.probe);
        let all_returned = answers.iter().all(is_settled);
        let (score, chosen): (f64, Vec<usize>) = match &self.source {
            Source::Grade(_) => return,
            _ if self.calls_singly() => {
                let is_better = |(score, _): &(f64, usize)| {
                    probe.as_ref().is_none_or(|old| *score > old.score || (*score == old.score && all_returned))
                };
                let best = answers.iter().filter_map(value).max_by(|a, b| a.0.total_cmp(&b.0));
                let Some((score, at)) = best.filter(is_better) else {
                    return;
                };
                (score, vec![at])
            }
            _ if all_returned => (0.0, (0..calls.len()).collect()),
            _ => return,
        };

        *probe = Some(Probe {
            calls: chosen.iter().map(|i| calls[*i].clone()).collect(),
            context: context.select(&chosen),
            score,
        });
    }

    fn has_probe(&self) -> bool {
        let probe = lock(&self.probe);
        probe.is_some() || matches!(self.source, Source::Grade(_))
    }

    /// Runs the probe, bypassing the reply cache.
    fn run_probe(&self) -> Result<ProbeOutcome> {
        if let Source::Grade(grader) = &self.source {
            return Ok(ProbeOutcome::of(grader.probe(&self.reward).err()));
        }
        let probe = lock(&self.probe).clone();
        let Some(Probe { calls, context, .. }) = probe else {
            return Ok(ProbeOutcome::Missing);
        };

        let answers = self.ask(&ReplyCache::default(), &calls, &context)?;
        let results = answers.iter().flat_map(|answer| &answer.results);
        let is_answered = results.clone().any(|result| result.failure().is_none());
        let mut failures = results.filter_map(CallResult::failure);
        Ok(ProbeOutcome::of(failures.find(|f| f.cause > Cause::Result || !is_answered).cloned()))
    }
}

/// Whether every call has returned, with a score or with another value.
fn is_settled(answer: &CallResults) -> bool {
    let mut failures = answer.results.iter().filter_map(CallResult::failure);
    failures.all(|f| f.cause == Cause::Result)
}
