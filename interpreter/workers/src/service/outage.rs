//! Waiting for a judge, sandbox or server that is unavailable: backoff shared by all callers, warnings, and a time limit.

use std::hash::{BuildHasher, RandomState};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rlhf_base::progress::{self, PULSE};
use rlhf_graph::diag::{Code, Diagnostic};
use rlhf_graph::source::Span;

use crate::lock;

/// The first backoff pause; it doubles up to the maximum.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(15);
/// The limit of an outage if the program gives no `timeout:`.
const DEFAULT_LIMIT: Duration = Duration::from_secs(300);
/// Attempts after transient failures at a flaky service, where a few in a row may be chance.
const FLAKY_TRIES: u32 = 8;
/// The time between warnings. A `Retry-After` up to this long is honoured under any limit.
const MINUTE: Duration = Duration::from_secs(60);

/// The outages of one reward, environment or engine.
#[derive(Debug)]
pub(crate) struct Outage {
    /// The code, span and subject of warnings.
    code: Code,
    span: Span,
    subject: String,
    limit: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The start of the current outage.
    since: Option<Instant>,
    pauses: u32,
    next_try: Option<Instant>,
    warned: Option<Instant>,
    /// Whether a transient failure has passed on a retry.
    is_flaky: bool,
}

impl Outage {
    /// `timeout` is the program's, in seconds.
    pub fn new(code: Code, span: Span, subject: String, timeout: Option<f64>) -> Outage {
        let limit = timeout.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        Outage { code, span, subject, limit: limit.unwrap_or(DEFAULT_LIMIT), state: Mutex::default() }
    }

    /// Records a success, which resets the time limit and the backoff.
    pub fn end(&self) {
        let mut state = lock(&self.state);
        state.since = None;
        state.pauses = 0;
    }

    /// Records that a transient failure was not caused by its response.
    pub fn mark_flaky(&self) {
        lock(&self.state).is_flaky = true;
    }

    /// The attempts after which transient failures are attributed to their response: `usual`, unless the service is flaky.
    pub fn max_tries(&self, usual: u32) -> u32 {
        if lock(&self.state).is_flaky { FLAKY_TRIES } else { usual }
    }

    /// The backoff after `earlier` pauses, with jitter. A short limit still allows several attempts.
    pub fn pause(&self, earlier: u32) -> Duration {
        let pause = (FIRST_PAUSE * (1 << earlier.min(8))).min(LONGEST_PAUSE);
        let jitter = (RandomState::new().hash_one(()) % 1024) as f64 / 2048.0;
        pause.min(self.limit / 10).mul_f64(1.0 - jitter)
    }

    /// Records a failed attempt, warns at most once a minute, and returns the time of the next attempt. `began` is the
    /// start of the failed attempt, and `what` describes its failure. A caller that fails during another's pause waits
    /// for the end of that pause.
    ///
    /// If the outage or `retry_after` exceeds the limit, the error is `what` followed by the reason to give up.
    pub fn next_try(&self, began: Instant, what: &str, retry_after: Duration) -> Result<Instant, String> {
        let mut state = lock(&self.state);
        let now = Instant::now();
        let lasted = now - *state.since.get_or_insert(began);
        let limit = self.limit.as_secs_f64();
        if retry_after > self.limit.max(MINUTE) {
            let seconds = retry_after.as_secs();
            return Err(format!("{what} (it asks to wait {seconds} s)"));
        }
        if lasted >= self.limit {
            return Err(format!("{what} (no answer for {limit} s)"));
        }

        if state.warned.is_none_or(|warned| now - warned >= MINUTE) {
            state.warned = Some(now);
            let left = (self.limit - lasted).as_secs_f64().ceil();
            let message = format!("{} is unavailable: {what}", self.subject);
            let help = format!("the run waits for up to {left} s more, then stops");
            progress::warn(Diagnostic::warning(self.code, self.span, message).help(help));
        }

        let pause_end = match state.next_try {
            Some(pause_end) if pause_end > now => pause_end,
            _ => {
                let pause = self.pause(state.pauses).min(self.limit - lasted);
                state.pauses += 1;
                now + pause
            }
        };
        let next_try = pause_end.max(now + retry_after);
        state.next_try = Some(next_try);
        Ok(next_try)
    }

    /// The error that ends a run after an outage.
    pub fn error(&self, what: &str) -> Box<Diagnostic> {
        let message = format!("{} is unavailable: {what}", self.subject);
        let help = "`otherwise` does not apply to outages; resume the run when the service is back, or repeat its \
            command if it has saved nothing yet. `timeout:` sets how long a run waits";
        Box::new(Diagnostic::error(self.code, self.span, message).help(help))
    }
}

/// Sleeps until `time`, cancellation or a stop signal.
pub(crate) fn sleep_until(time: Instant) {
    while Instant::now() < time && !progress::is_cancelled() && !progress::is_stopping() {
        progress::advance();
        std::thread::sleep(time.saturating_duration_since(Instant::now()).min(PULSE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outage(timeout: f64) -> Outage {
        Outage::new(Code::RewardFailed, Span::default(), "`judge`".into(), Some(timeout))
    }

    #[test]
    fn pause_doubles_up_to_a_limit_with_jitter() {
        for (earlier, longest) in [(0, 0.25), (1, 0.5), (4, 4.0), (99, 15.0)] {
            let pause = outage(1e4).pause(earlier).as_secs_f64();
            assert!(longest / 2.0 <= pause && pause <= longest, "{pause}");
        }
    }

    #[test]
    fn retry_after_header_delays_all_callers() {
        let outage = outage(1e4);
        let now = Instant::now();
        let hour = 60 * MINUTE;
        let asked = outage.next_try(now, "429", hour).unwrap();
        assert!(asked >= now + hour);
        assert_eq!(outage.next_try(now, "503", Duration::ZERO), Ok(asked));
        assert_eq!(outage.next_try(now, "429", 3 * hour), Err("429 (it asks to wait 10800 s)".into()));
    }
}
