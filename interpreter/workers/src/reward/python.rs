//! Rewards in Python: a pool of worker processes that share the calls.

use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rlhf_base::progress::is_given_up;
use rlhf_base::{Result, failure};
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Reward, RewardSource};
use rlhf_lang::source::Span;
use serde_json::Value as Json;

use super::results::{CallResult, CallResults};
use super::run_context::RunContext;
use super::worker::{CallStyle, StartError, Target, Worker};
use super::{Python, limit, no_function};
use crate::process::Code;
use crate::process::log::Log;
use crate::service::outage::Cause;

/// Polling interval of a worker slot that is not worth starting yet.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Worker processes for one reward.
pub(super) struct Workers {
    target: Target,
    /// The file, the function's name and its span in the program.
    function: (String, String, Span),
    slots: Vec<Mutex<Option<Worker>>>,
    style: CallStyle,
    asks: Vec<String>,
    /// The first worker's import time.
    import: Duration,
    /// Microseconds spent waiting for calls so far.
    waited: AtomicU64,
}

/// The work queue of one batch.
struct WorkQueue<'c> {
    calls: &'c [Vec<Json>],
    context: &'c RunContext,
    next: AtomicUsize,
    stop: AtomicBool,
    start: Instant,
}

impl Workers {
    /// Starts one worker, which imports the user's file. The others (`workers:`, by default at most 4 and one per core) start on
    /// demand, once calls have taken as long as an import.
    pub(super) fn start(reward: &Reward, base: &Path, python: &Python) -> Result<Workers> {
        let RewardSource::Python {
            file,
            function,
            span,
        } = &reward.source
        else {
            return Err(failure("this reward is not in Python"));
        };
        let code = Code::require(base, file, *span)?;
        let target = Target {
            python: python.executable.clone(),
            code: code.target(base, (file, function), &reward.options),
            params: reward.params.iter().map(|(name, _)| name.clone()).collect(),
            result: reward.result.name(),
            secrets: reward.secrets.clone(),
            log: Log::open(python.log.as_deref()),
            start: python.start,
        };
        let mut workers = Workers {
            target,
            function: (file.clone(), function.clone(), *span),
            slots: vec![],
            style: CallStyle::Each,
            asks: vec![],
            import: Duration::ZERO,
            waited: AtomicU64::new(0),
        };
        let start = Instant::now();
        let first = workers.worker()?;
        workers.import = start.elapsed();
        (workers.style, workers.asks) = (first.style, first.asks.clone());
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let count = match workers.style {
            CallStyle::Each => reward.workers.unwrap_or(cores.min(4)).max(1),
            CallStyle::Batch | CallStyle::Concurrent => 1,
        };
        workers.slots.push(Mutex::new(Some(first)));
        workers.slots.resize_with(count, || Mutex::new(None));
        Ok(workers)
    }

    /// Whether the function takes this argument of the run context.
    pub(super) fn asks(&self, name: &str) -> bool {
        self.asks.iter().any(|asked| asked == name)
    }

    /// Whether the function is called once per response.
    pub(super) fn calls_singly(&self) -> bool {
        self.style != CallStyle::Batch
    }

    /// Starts all workers that are not running yet.
    pub(super) fn start_all(&self) -> Result<()> {
        let start = |slot: &Mutex<Option<Worker>>| -> Result<()> {
            let mut slot = slot.lock().unwrap_or_else(|e| e.into_inner());
            if slot.is_none() {
                *slot = Some(self.worker()?);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let starts = self
                .slots
                .iter()
                .map(|slot| scope.spawn(move || start(slot)));
            let starts: Vec<_> = starts.collect();
            starts.into_iter().try_for_each(|start| {
                let panicked = |_| Err(failure("a thread that starts a reward worker panicked"));
                start.join().unwrap_or_else(panicked)
            })
        })
    }

    /// Scores the calls across the workers. A worker whose call times out is killed and replaced.
    pub(super) fn score(
        &self,
        reward: &Reward,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        if calls.is_empty() {
            return Ok(vec![]);
        }
        if self.style != CallStyle::Each {
            return self.whole(reward, calls, context);
        }
        let shared = WorkQueue {
            calls,
            context,
            next: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
            start: Instant::now(),
        };
        let shares = std::thread::scope(|scope| {
            let shared = &shared;
            let threads: Vec<_> = (0..self.slots.len())
                .map(|index| scope.spawn(move || self.share(reward, index, shared)))
                .collect();
            let join = |t: std::thread::ScopedJoinHandle<'_, Result<_>>| match t.join() {
                Ok(share) => share,
                Err(_) => Err(failure("a thread that calls a reward panicked")),
            };
            threads.into_iter().map(join).collect::<Result<Vec<_>>>()
        })?;
        let waited = shared.start.elapsed().as_micros() as u64;
        self.waited.fetch_add(waited, Ordering::Relaxed);
        Ok(shares.into_iter().flatten().collect())
    }

    /// Sends all calls in one request.
    fn whole(
        &self,
        reward: &Reward,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        let mut slot = self.slots[0].lock().unwrap_or_else(|e| e.into_inner());
        let mut worker = match slot.take() {
            Some(worker) => worker,
            None => self.worker()?,
        };
        let given = context.of(0..calls.len());
        let answers = worker.ask(calls, given, limit(reward), reward.workers);
        if worker.alive() {
            *slot = Some(worker);
        }
        Ok(answers)
    }

    /// One worker's loop over the queue.
    fn share(&self, reward: &Reward, index: usize, shared: &WorkQueue) -> Result<Vec<CallResults>> {
        let mut slot = self.slots[index].lock().unwrap_or_else(|e| e.into_inner());
        let mut share = Vec::new();
        let left = || {
            let next = shared.next.load(Ordering::Relaxed);
            next < shared.calls.len() && !shared.stop.load(Ordering::Relaxed) && !is_given_up()
        };
        while left() {
            let mut worker = match slot.take() {
                Some(worker) => worker,
                None if !self.is_worth_starting(index, shared) => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
                None => self
                    .worker()
                    .inspect_err(|_| shared.stop.store(true, Ordering::Relaxed))?,
            };
            let i = shared.next.fetch_add(1, Ordering::Relaxed);
            let Some(call) = shared.calls.get(i..=i) else {
                *slot = Some(worker);
                break;
            };
            let mut answers = worker.ask(call, shared.context.of(i..i + 1), limit(reward), None);
            let failure = answers
                .iter()
                .flat_map(|a| &a.results)
                .find_map(CallResult::failure);
            if failure.is_none() || worker.alive() {
                *slot = Some(worker);
            }
            if failure.is_some_and(|f| f.cause < Cause::Transient) && reward.otherwise.is_none() {
                shared.stop.store(true, Ordering::Relaxed);
            }
            answers.iter_mut().for_each(|answer| answer.at += i);
            share.extend(answers);
        }
        Ok(share)
    }

    /// Whether to start worker `index`: waiting until its import cost has accrued is within twice the optimum (ski rental).
    fn is_worth_starting(&self, index: usize, shared: &WorkQueue) -> bool {
        let before = Duration::from_micros(self.waited.load(Ordering::Relaxed));
        before + shared.start.elapsed() >= self.import * index as u32
    }

    fn worker(&self) -> Result<Worker> {
        Worker::start(&self.target).map_err(|start_error| self.start_error(start_error))
    }

    fn start_error(&self, start_error: StartError) -> Box<Diagnostic> {
        let (file, function, span) = &self.function;
        Box::new(match start_error {
            StartError::NoPython(e) => {
                let python = self.target.python.display();
                let message = format!("`{python}` cannot be started: {e}");
                Diagnostic::error("", *span, message)
                    .help("rewards written in Python need a Python 3")
            }
            StartError::Import(failure) => {
                let message = format!("`{file}` cannot be imported: {}", failure.summary());
                Diagnostic::error("D312", *span, message).help(failure.trace())
            }
            StartError::Missing(names) => {
                let names = names.iter().map(String::as_str);
                no_function(file, function, names, *span)
            }
            StartError::Arguments(what) => {
                let message = format!("`{function}` of `{file}` takes {what}");
                let declared = self.target.params.join(", ");
                Diagnostic::error("D312", *span, message).help(format!(
                    "the reward declares ({declared}); an argument reaches such a function by its name"
                ))
            }
        })
    }
}

impl Drop for Workers {
    /// Signals all workers first, so that they exit in parallel.
    fn drop(&mut self) {
        for slot in &mut self.slots {
            let slot = slot.get_mut().unwrap_or_else(|e| e.into_inner());
            slot.iter().for_each(Worker::shutdown);
        }
    }
}
