//! Rewards in Python: worker processes that share the calls.

use std::borrow::Cow;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rlhf_base::progress::is_cancelled;
use rlhf_base::{Result, failure};
use rlhf_graph::Reward;
use serde_json::Value as Json;

use super::call_limit::{CallLimit, RunningCalls};
use super::columns::ColumnArguments;
use super::results::{CallResult, CallResults};
use super::run_context::{ContextField, ResponseTexts, RunContext};
use super::worker::{CallStyle, DEFAULT_CONCURRENCY, Target, Worker};
use super::{is_fatal, limit};
use crate::lock;
use crate::process::gpu;

/// Polling interval of a worker slot that is not worth starting yet.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Worker processes for one reward.
pub(super) struct Workers {
    target: Target,
    /// One entry per possible worker; `None` while it is not running.
    slots: Vec<Mutex<Option<Worker>>>,
    style: CallStyle,
    asks: Vec<String>,
    pub(super) columns: Option<ColumnArguments>,
    /// The first worker's import time.
    import: Duration,
    /// Microseconds spent waiting for calls so far.
    waited: AtomicU64,
    /// Whether a worker has taken GPU memory.
    uses_gpu: AtomicBool,
    /// Whether a call has ended. Until then the function may be loading a model.
    has_answered: AtomicBool,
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
    pub(super) fn start(target: Target) -> Result<Workers> {
        let start = Instant::now();
        let first = Worker::start(&target)?;
        let import = start.elapsed();

        let style = first.style;
        let asks = first.asks.clone();
        let columns = first.columns.clone();
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let uses_gpu = first.uses_gpu;
        let count = match style {
            CallStyle::Each => target.reward.workers.unwrap_or(if uses_gpu { 1 } else { cores.min(4) }).max(1),
            CallStyle::Batch | CallStyle::Concurrent => 1,
        };

        let mut slots = vec![Mutex::new(Some(first))];
        slots.resize_with(count, Mutex::default);
        Ok(Workers {
            target,
            slots,
            style,
            asks,
            columns,
            import,
            waited: AtomicU64::new(0),
            uses_gpu: uses_gpu.into(),
            has_answered: false.into(),
        })
    }

    pub(super) fn uses_gpu(&self) -> bool {
        self.uses_gpu.load(Ordering::Relaxed)
    }

    /// Whether the function takes this argument of the run context.
    pub(super) fn asks(&self, name: &str) -> bool {
        self.asks.iter().any(|asked| asked == name)
    }

    /// Whether the function is called once per response.
    pub(super) fn calls_singly(&self) -> bool {
        self.style != CallStyle::Batch
    }

    /// Whether the function is a coroutine, whose calls run concurrently in one process.
    pub(super) fn is_async(&self) -> bool {
        self.style == CallStyle::Concurrent
    }

    /// The calls that may run at a time in the whole run, if that is limited.
    pub(super) fn concurrency(&self) -> Option<usize> {
        match self.style {
            CallStyle::Each => self.target.reward.workers,
            CallStyle::Concurrent => self.target.reward.workers.or(Some(DEFAULT_CONCURRENCY)),
            CallStyle::Batch => Some(1),
        }
    }

    /// Limits the number of processes.
    pub(super) fn truncate(&mut self, count: usize) {
        self.slots.truncate(count);
    }

    /// Starts all workers that are not running yet.
    pub(super) fn start_all(&self) -> Result<()> {
        let start = |slot: &Mutex<Option<Worker>>| -> Result<()> {
            let mut slot = lock(slot);
            if slot.is_none() {
                *slot = Some(Worker::start(&self.target)?);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let starts = self.slots.iter().map(|slot| scope.spawn(move || start(slot)));
            let starts: Vec<_> = starts.collect();
            starts.into_iter().try_for_each(|start| {
                let panicked = |_| {
                    Err(failure(
                        "bug in rlhf: a thread that starts a reward worker panicked; please report it with the log",
                    ))
                };
                start.join().unwrap_or_else(panicked)
            })
        })
    }

    /// Scores the calls across the workers. A worker whose call times out is killed and replaced.
    ///
    /// Only an async function needs the `shared` limit. For others, the number of processes is the limit.
    pub(super) fn score(
        &self,
        reward: &Reward,
        shared: &CallLimit,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        if calls.is_empty() {
            return Ok(vec![]);
        }
        let context = &*self.with_texts(calls, context);
        if self.style != CallStyle::Each {
            let most = reward.workers.unwrap_or(DEFAULT_CONCURRENCY);
            let running = self.is_async().then(|| shared.admit(calls.len(), most));
            return self.score_together(reward, running, calls, context);
        }

        let queue = WorkQueue {
            calls,
            context,
            next: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
            start: Instant::now(),
        };
        let worker_results = std::thread::scope(|scope| {
            let queue = &queue;
            let threads: Vec<_> = (0..self.slots.len())
                .map(|index| scope.spawn(move || self.drain_queue(reward, index, queue)))
                .collect();
            let join = |thread: std::thread::ScopedJoinHandle<'_, Result<_>>| match thread.join() {
                Ok(results) => results,
                Err(_) => {
                    Err(failure("bug in rlhf: a thread that calls a reward panicked; please report it with the log"))
                }
            };
            threads.into_iter().map(join).collect::<Result<Vec<_>>>()
        })?;

        let waited = queue.start.elapsed().as_micros() as u64;
        self.waited.fetch_add(waited, Ordering::Relaxed);
        Ok(worker_results.into_iter().flatten().collect())
    }

    /// Fills in the missing `texts` of a context from each call's first argument, if the function takes them.
    fn with_texts<'c>(&self, calls: &[Vec<Json>], context: &'c RunContext) -> Cow<'c, RunContext> {
        let is_complete = context.texts.iter().flatten().count() == calls.len();
        if is_complete || !ContextField::Texts.names().iter().any(|name| self.asks(name)) {
            return Cow::Borrowed(context);
        }

        let texts = calls.iter().enumerate().map(|(at, call)| {
            if let Some(Some(texts)) = context.texts.get(at) {
                return texts.clone();
            }
            let text =
                call.first().and_then(|first| first.as_str().or(first[0]["content"].as_str())).unwrap_or_default();
            ResponseTexts { final_response: rlhf_text::answer_of(text).into(), full_response: text.into() }
        });
        Cow::Owned(RunContext { texts: texts.map(Some).collect(), ..context.clone() })
    }

    /// Sends all calls in one request.
    fn score_together(
        &self,
        reward: &Reward,
        running: Option<RunningCalls>,
        calls: &[Vec<Json>],
        context: &RunContext,
    ) -> Result<Vec<CallResults>> {
        let mut slot = lock(&self.slots[0]);
        let mut worker = match slot.take() {
            Some(worker) => worker,
            None => Worker::start(&self.target)?,
        };

        let context = &context.select(&Vec::from_iter(0..calls.len()));
        let answers = worker.ask(calls, context, limit(reward), running)?;
        if worker.alive() {
            *slot = Some(worker);
        }
        Ok(answers)
    }

    /// One worker's loop over the queue.
    fn drain_queue(&self, reward: &Reward, index: usize, queue: &WorkQueue) -> Result<Vec<CallResults>> {
        let mut slot = lock(&self.slots[index]);
        let mut results = Vec::new();
        let has_work = || {
            let next = queue.next.load(Ordering::Relaxed);
            next < queue.calls.len() && !queue.stop.load(Ordering::Relaxed) && !is_cancelled()
        };

        while has_work() {
            if self.is_optional(index) && self.uses_gpu() {
                *slot = None;
                break;
            }

            let mut worker = match slot.take() {
                Some(worker) => worker,
                None if !self.is_worth_starting(index, queue) => {
                    std::thread::sleep(POLL_INTERVAL);
                    continue;
                }
                None => Worker::start(&self.target).inspect_err(|_| queue.stop.store(true, Ordering::Relaxed))?,
            };

            let i = queue.next.fetch_add(1, Ordering::Relaxed);
            let Some(call) = queue.calls.get(i..=i) else {
                *slot = Some(worker);
                break;
            };
            let answers = worker.ask(call, &queue.context.select(&[i]), limit(reward), None);
            let mut answers = answers.inspect_err(|_| queue.stop.store(true, Ordering::Relaxed))?;
            self.uses_gpu.fetch_or(worker.uses_gpu, Ordering::Relaxed);
            self.has_answered.store(true, Ordering::Release);

            let failure = answers.iter().flat_map(|a| &a.results).find_map(CallResult::failure);
            if failure.is_none() || worker.alive() {
                *slot = Some(worker);
            }
            if failure.is_some_and(|failure| is_fatal(reward, failure)) {
                queue.stop.store(true, Ordering::Relaxed);
            }
            answers.iter_mut().for_each(|answer| answer.at += i);
            results.extend(answers);
        }
        Ok(results)
    }

    /// Whether worker `index` is an extra one that no `workers:` asks for. Such workers are dropped if the function
    /// uses a GPU, where each would take memory.
    fn is_optional(&self, index: usize) -> bool {
        index > 0 && self.target.reward.workers.is_none()
    }

    /// Whether to start worker `index` now. A start costs one import, so worker n starts only after calls have taken as
    /// long as n imports in total. A fast reward thus does not pay for workers that it has no use for.
    fn is_worth_starting(&self, index: usize, queue: &WorkQueue) -> bool {
        let may_use_gpu = gpu::is_shared() && !self.has_answered.load(Ordering::Acquire) || self.uses_gpu();
        if self.is_optional(index) && may_use_gpu {
            return false;
        }

        let before = Duration::from_micros(self.waited.load(Ordering::Relaxed));
        before + queue.start.elapsed() >= self.import * index as u32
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
