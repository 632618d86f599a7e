//! Repeating the calls of a batch until every failure that is left is the fault of its response.
//!
//! Where a failure could be either, a control decides: a call that was answered before is made again. If that fails too, the
//! reward is unavailable and the run waits.

use std::sync::PoisonError;
use std::time::Instant;

use rlhf_base::Result;
use rlhf_base::progress::{is_given_up, is_stopping};
use serde_json::Value as Json;

use super::answer::{Answer, Failure, Outcome};
use super::kept::Kept;
use super::{Pool, Setting, Source, http, interrupted};
use crate::judge::grade;
use crate::service::outage::{Cause, sleep_until};

/// Tries of a call that fails with [`Cause::Transient`] while the control is answered.
pub(crate) const TRIES: u32 = 3;

/// Calls that were answered.
#[derive(Clone)]
pub(crate) struct Control {
    calls: Vec<Vec<Json>>,
    setting: Setting,
    /// The score of a single call.
    score: f64,
}

impl Pool {
    /// The answers to a batch, in the order of its calls. R403 when an outage lasts longer than `timeout:`.
    pub(crate) fn answers(&self, calls: &[Vec<Json>], setting: &Setting) -> Result<Vec<Answer>> {
        let (mut answers, mut most_answered) = (vec![], 0);
        let (mut tries, mut outages) = (0, 0);
        self.outage.end();
        loop {
            let mut began = Instant::now();
            if most_answered == 0 {
                answers.clear();
            }
            answers = self.complete(answers, calls, setting)?;
            let results = answers.iter().flat_map(|answer| &answer.results);
            let failures: Vec<&Failure> = results.clone().filter_map(Outcome::failure).collect();
            if is_given_up() || is_stopping() && !failures.is_empty() {
                return Err(interrupted(&self.reward));
            }
            let answered = results.count() - failures.len();
            if answered > most_answered {
                (most_answered, began) = (answered, Instant::now());
                self.outage.end();
                self.keep_control(&answers, calls, setting);
            }
            let ends_run =
                |f: &&Failure| self.reward.otherwise.is_none() && f.cause < Cause::Transient;
            let worst = failures.iter().max_by_key(|f| (f.cause, f.retry_after));
            let Some(&worst) = worst.filter(|f| f.cause > Cause::Result || answered == 0) else {
                return Ok(answers);
            };
            if self.is_trial || failures.iter().any(ends_run) {
                return Ok(answers);
            }
            if worst.cause == Cause::Refused
                || (worst.cause == Cause::Transient && outages >= TRIES)
            {
                self.find_control(calls, setting)?;
            }
            let mut control = self.control(worst, answered)?;
            if control.is_some() {
                outages += 1;
                while let Some(failure) = control {
                    self.wait(began, &failure)?;
                    control = match worst.cause {
                        Cause::Unavailable => None,
                        _ => self.ask_control()?.flatten(),
                    };
                }
                continue;
            }
            tries += 1;
            let needed = match (worst.cause, &self.source) {
                (Cause::Transient, Source::Grade(_)) => grade::TRIES,
                (Cause::Transient, _) => TRIES,
                // The outage may have ended just before the control.
                _ if outages > 0
                    || self.has_control() && (answered == 0 || !self.calls_singly()) =>
                {
                    2
                }
                _ => 1,
            };
            if tries >= needed {
                return Ok(answers);
            }
            self.outage.end();
            sleep_until(Instant::now() + self.outage.pause(tries - 1));
        }
    }

    /// The failure that shows an outage, if there is one, after a try whose `worst` failure is this.
    fn control(&self, worst: &Failure, answered: usize) -> Result<Option<Failure>> {
        if worst.cause == Cause::Unavailable {
            return Ok(Some(worst.clone()));
        }
        let is_service = matches!(self.source, Source::Http(_));
        let suspect = is_service && answered == 0 && worst.cause >= Cause::Refused;
        Ok(self
            .ask_control()?
            .unwrap_or(suspect.then(|| worst.clone())))
    }

    /// Gives a service that has no control yet the first or the last call of a batch, if it answers that alone. Otherwise one bad
    /// response in the first batch of a resumed run would end it on every try.
    fn find_control(&self, calls: &[Vec<Json>], setting: &Setting) -> Result<()> {
        if matches!(self.source, Source::Http(_)) && calls.len() > 1 {
            for alone in [0, calls.len() - 1]
                .into_iter()
                .filter(|_| !self.has_control())
            {
                let (calls, setting) = (&calls[alone..=alone], &setting.select(&[alone]));
                self.keep_control(&self.ask(&Kept::default(), calls, setting)?, calls, setting);
            }
        }
        Ok(())
    }

    /// Pauses after a failure that no response is to blame for.
    fn wait(&self, began: Instant, failure: &Failure) -> Result<()> {
        if is_given_up() || is_stopping() {
            return Err(interrupted(&self.reward));
        }
        if failure.cause == Cause::Refused {
            let help = "it refuses every request; see its key, its account and its address, then resume the run";
            return Err(http::cannot_be_asked(&self.reward, &failure.what, help));
        }
        let next = self
            .outage
            .next_try(began, &failure.said(), failure.retry_after);
        sleep_until(next.map_err(|what| self.outage.error(&what))?);
        Ok(())
    }

    /// Makes the calls that `earlier` answers leave open; all of them where the reward sees a whole batch.
    fn complete(
        &self,
        mut earlier: Vec<Answer>,
        calls: &[Vec<Json>],
        setting: &Setting,
    ) -> Result<Vec<Answer>> {
        earlier.retain(|answer| self.calls_singly() && is_settled(answer));
        if earlier.is_empty() {
            earlier = self.ask(&self.kept, calls, setting)?;
        } else {
            let is_answered = |i: &usize| earlier.binary_search_by_key(i, |a| a.at).is_ok();
            let open: Vec<usize> = (0..calls.len()).filter(|i| !is_answered(i)).collect();
            let own: Vec<Vec<Json>> = open.iter().map(|i| calls[*i].clone()).collect();
            for mut answer in self.ask(&self.kept, &own, &setting.select(&open))? {
                answer.at = open[answer.at];
                earlier.push(answer);
            }
        }
        earlier.sort_by_key(|answer| answer.at);
        Ok(earlier)
    }

    fn ask(&self, kept: &Kept, calls: &[Vec<Json>], setting: &Setting) -> Result<Vec<Answer>> {
        let (reward, progress) = (&self.reward, &setting.trainer_state);
        Ok(match &self.source {
            Source::Python(workers) => workers.score(reward, calls, setting)?,
            Source::Command(program) => program.score(reward, calls),
            Source::Http(service) => vec![http::score(service, kept, reward, calls, progress)],
            Source::Grade(grader) => vec![grader.score(kept, reward, calls)?],
        })
    }

    /// Whether each answer is that of one call, which does not see the others.
    fn calls_singly(&self) -> bool {
        matches!(&self.source, Source::Python(workers) if workers.calls_singly())
    }

    /// Keeps the batch, or the best response so far: one without code, say, may be scored while the sandbox is away.
    fn keep_control(&self, answers: &[Answer], calls: &[Vec<Json>], setting: &Setting) {
        let value = |answer: &Answer| match answer.results[..] {
            [Outcome::Value(x)] => Some((x, answer.at)),
            [Outcome::Text(_)] => Some((0.0, answer.at)),
            _ => None,
        };
        let mut control = self.control.lock().unwrap_or_else(PoisonError::into_inner);
        let is_whole = answers.iter().all(is_settled);
        let (score, chosen): (f64, Vec<usize>) = match &self.source {
            Source::Grade(_) => return,
            _ if self.calls_singly() => {
                let is_better = |(score, _): &(f64, usize)| {
                    control
                        .as_ref()
                        .is_none_or(|old| *score > old.score || (*score == old.score && is_whole))
                };
                let best = answers
                    .iter()
                    .filter_map(value)
                    .max_by(|a, b| a.0.total_cmp(&b.0));
                let Some((score, at)) = best.filter(is_better) else {
                    return;
                };
                (score, vec![at])
            }
            _ if is_whole => (0.0, (0..calls.len()).collect()),
            _ => return,
        };
        *control = Some(Control {
            calls: chosen.iter().map(|i| calls[*i].clone()).collect(),
            setting: setting.select(&chosen),
            score,
        });
    }

    fn has_control(&self) -> bool {
        let control = self.control.lock().unwrap_or_else(PoisonError::into_inner);
        control.is_some() || matches!(self.source, Source::Grade(_))
    }

    /// The failure of the control, if it fails. The outer none: there is no control yet.
    fn ask_control(&self) -> Result<Option<Option<Failure>>> {
        if let Source::Grade(grader) = &self.source {
            return Ok(Some(grader.control(&self.reward).err().map(Failure::from)));
        }
        let control = self
            .control
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let Some(Control { calls, setting, .. }) = control else {
            return Ok(None);
        };
        let answers = self.ask(&Kept::default(), &calls, &setting)?;
        let results = answers.iter().flat_map(|answer| &answer.results);
        let is_answered = results.clone().any(|result| result.failure().is_none());
        let mut failures = results.filter_map(Outcome::failure);
        Ok(Some(
            failures
                .find(|f| f.cause > Cause::Result || !is_answered)
                .cloned(),
        ))
    }
}

/// Whether every call of an answer has returned, with a score or with something else.
fn is_settled(answer: &Answer) -> bool {
    let mut failures = answer.results.iter().filter_map(Outcome::failure);
    failures.all(|f| f.cause == Cause::Result)
}
