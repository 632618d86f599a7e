//! Calls of a reward that begin while other responses are still being sampled.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use rlhf_base::progress::is_cancelled;
use rlhf_base::{Result, failure};
use serde_json::Value as Json;

use super::results::CallResults;
use super::{RewardWorkers, RunContext, Source, cache, http, without_thoughts};
use crate::cause::Cause;
use crate::lock;

/// Makes the arguments and the context of one call, on a thread of the stream.
type Prepare = Box<dyn FnOnce() -> (Vec<Json>, RunContext) + Send>;

/// Threads that make the first attempt at each call as it is submitted. [`RewardWorkers::call`] takes their results.
pub struct CallStream {
    queue: Option<Sender<(usize, Prepare)>>,
    threads: Vec<JoinHandle<Result<Vec<CallResults>>>>,
    backlog: Arc<Backlog>,
}

/// The calls that wait for a thread.
struct Backlog {
    workers: Arc<RewardWorkers>,
    calls: Mutex<Receiver<(usize, Prepare)>>,
    /// The keys of the calls that a judge has been given.
    judged: Mutex<HashSet<String>>,
    is_abandoned: AtomicBool,
}

impl CallStream {
    /// A stream of a reward that [can be called early](RewardWorkers::calls_early).
    pub fn start(workers: Arc<RewardWorkers>) -> CallStream {
        // Python's workers divide a batch among them. A request must not wait for the reply to another.
        let (threads, batch) = match workers.source {
            Source::Http(_) | Source::Grade(_) => (http::concurrent_requests(&workers.reward), 1),
            Source::Python(_) | Source::Command(_) => (1, usize::MAX),
        };
        let (queue, calls) = channel();
        let backlog =
            Arc::new(Backlog { workers, calls: calls.into(), judged: Mutex::default(), is_abandoned: false.into() });
        let spawn = |backlog: Arc<Backlog>| std::thread::Builder::new().spawn(move || backlog.serve(batch)).ok();
        CallStream {
            queue: Some(queue),
            threads: (0..threads).map_while(|_| spawn(backlog.clone())).collect(),
            backlog,
        }
    }

    /// Queues the call that has this index in the batch.
    pub fn submit(&self, index: usize, prepare: impl FnOnce() -> (Vec<Json>, RunContext) + Send + 'static) {
        if let Some(queue) = &self.queue {
            // A call that no thread takes is left to `RewardWorkers::call`.
            let _ = queue.send((index, Box::new(prepare)));
        }
    }

    /// Waits for the results, each of one call and at its index in the batch.
    pub(super) fn finish(mut self) -> Result<Vec<CallResults>> {
        // Closing the queue ends the threads' loops.
        self.queue = None;
        let mut answers = vec![];
        while let Some(thread) = self.threads.pop() {
            let panicked =
                |_| failure("bug in rlhf: a thread that calls a reward panicked; please report it with the log");
            answers.extend(thread.join().map_err(panicked)??);
        }
        Ok(answers)
    }
}

impl Drop for CallStream {
    /// Waits for the calls in progress, so that the workers can end.
    fn drop(&mut self) {
        self.backlog.is_abandoned.store(true, Ordering::Relaxed);
        self.queue = None;
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl Backlog {
    /// Scores the queued calls, at most `batch` at a time, until a failure ends the run or a service is in trouble.
    fn serve(&self, batch: usize) -> Result<Vec<CallResults>> {
        let workers = &self.workers;
        let mut answers: Vec<CallResults> = vec![];
        while let Some(queued) = self.take(batch) {
            let mut indices = vec![];
            let mut calls = vec![];
            let mut context = RunContext::default();
            for (index, prepare) in queued {
                let (arguments, call_context) = prepare();
                indices.push(index);
                calls.push(arguments);
                context.append(call_context);
            }
            if self.repeats_a_judged_call(&calls) {
                continue;
            }

            let is_service = !matches!(workers.source, Source::Python(_));
            for mut answer in workers.ask(&workers.cache, &calls, &context)? {
                let needs_backoff = is_service && answer.failures().any(|failure| failure.cause >= Cause::Transient);
                self.is_abandoned.fetch_or(needs_backoff || workers.ends_run(&answer), Ordering::Relaxed);
                answer.at = indices[answer.at];
                answers.push(answer);
            }
        }
        Ok(answers)
    }

    /// Waits for one to `most` calls; `None` once the stream has ended.
    fn take(&self, most: usize) -> Option<Vec<(usize, Prepare)>> {
        let calls = lock(&self.calls);
        let queued = std::iter::once(calls.recv().ok()?).chain(calls.try_iter()).take(most).collect();
        (!self.is_abandoned.load(Ordering::Relaxed) && !is_cancelled()).then_some(queued)
    }

    /// Equal responses get one verdict, also while the first is still being judged.
    fn repeats_a_judged_call(&self, calls: &[Vec<Json>]) -> bool {
        let key = || cache::key(&without_thoughts(&self.workers.reward, calls).concat().into());
        matches!(self.workers.source, Source::Grade(_)) && !lock(&self.judged).insert(key())
    }
}
