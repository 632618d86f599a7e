//! Calls of a reward that begin while other responses are still being sampled.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use rlhf_base::progress::is_cancelled;
use rlhf_base::{Result, failure};
use serde_json::Value as Json;

use super::results::CallResults;
use super::{RewardWorkers, RunContext};

/// Makes the arguments and the context of one call, on the stream's thread.
type Prepare = Box<dyn FnOnce() -> (Vec<Json>, RunContext) + Send>;

/// A thread that makes the first attempt at each call as it is submitted. [`RewardWorkers::call`] takes its results.
pub struct CallStream {
    queue: Option<Sender<(usize, Prepare)>>,
    thread: Option<JoinHandle<Result<Vec<CallResults>>>>,
    is_abandoned: Arc<AtomicBool>,
}

impl CallStream {
    /// A stream of a reward that [scores responses singly](RewardWorkers::calls_singly).
    pub fn start(workers: Arc<RewardWorkers>) -> CallStream {
        let (queue, calls) = channel();
        let is_abandoned = Arc::<AtomicBool>::default();
        let flag = is_abandoned.clone();
        CallStream {
            queue: Some(queue),
            thread: Some(std::thread::spawn(move || serve(&workers, &calls, &flag))),
            is_abandoned,
        }
    }

    /// Queues the call that has this index in the batch.
    pub fn submit(&self, index: usize, prepare: impl FnOnce() -> (Vec<Json>, RunContext) + Send + 'static) {
        if let Some(queue) = &self.queue {
            // A thread that has ended leaves the call to `RewardWorkers::call`.
            let _ = queue.send((index, Box::new(prepare)));
        }
    }

    /// Waits for the results, each of one call and at its index in the batch.
    pub(super) fn finish(mut self) -> Result<Vec<CallResults>> {
        // Closing the queue ends the thread's loop.
        self.queue = None;
        let Some(thread) = self.thread.take() else { return Ok(vec![]) };
        thread.join().unwrap_or_else(|_| {
            Err(failure("bug in rlhf: a thread that calls a reward panicked; please report it with the log"))
        })
    }
}

impl Drop for CallStream {
    /// Waits for the calls in progress, so that the workers can end.
    fn drop(&mut self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
        self.queue = None;
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Scores the queued calls in batches, until a failure ends the run.
fn serve(
    workers: &RewardWorkers,
    queue: &Receiver<(usize, Prepare)>,
    is_abandoned: &AtomicBool,
) -> Result<Vec<CallResults>> {
    let mut answers: Vec<CallResults> = vec![];
    while let Ok(first) = queue.recv() {
        if is_abandoned.load(Ordering::Relaxed) || is_cancelled() {
            break;
        }

        let mut indices = vec![];
        let mut calls = vec![];
        let mut context = RunContext::default();
        for (index, prepare) in std::iter::once(first).chain(queue.try_iter()) {
            let (arguments, call_context) = prepare();
            indices.push(index);
            calls.push(arguments);
            context.append(call_context);
        }

        let mut results = workers.ask(&workers.cache, &calls, &context)?;
        results.iter_mut().for_each(|answer| answer.at = indices[answer.at]);
        let is_fatal = results.iter().any(|answer| workers.ends_run(answer));
        answers.extend(results);
        if is_fatal {
            break;
        }
    }
    Ok(answers)
}
