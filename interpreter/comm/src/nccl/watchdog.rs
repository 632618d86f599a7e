//! The NCCL watchdog: turns a hang into a timeout error.
//!
//! A GPU blocks inside an operation until all members have reached theirs, and nothing else notices if one never does. So a
//! thread polls: it records the failure, which every later call returns, and aborts the communicators.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use cudarc::driver::{CudaEvent, CudaStream};
use tch::Tensor;

use super::LINGER;
use super::communicator::{CommState, timed_out};
use super::gpu::Gpu;
use crate::{CommError, Result, lock};

/// The polling interval.
pub(super) const POLL: Duration = Duration::from_millis(100);

/// The watchdog that all groups of a rank share: they fail together.
#[derive(Debug)]
pub(super) struct Watchdog {
    state: Arc<WatchdogState>,
    /// Closed when the last group is gone, which ends the thread.
    _keep_alive: Sender<()>,
}

#[derive(Debug)]
struct WatchdogState {
    gpu: Gpu,
    timeout: Duration,
    failure: OnceLock<CommError>,
    open: Mutex<Vec<Arc<CommState>>>,
    /// One channel per closing communicator, which is closed once that is done.
    closing: Mutex<Vec<Receiver<()>>>,
    /// The tensors of sends, each with the event that completes when it is sent.
    in_transit: Mutex<Vec<(Arc<CudaEvent>, Tensor)>>,
}

impl Watchdog {
    pub(super) fn new(gpu: Gpu, timeout: Duration) -> Arc<Watchdog> {
        let state = Arc::new(WatchdogState {
            gpu,
            timeout,
            failure: OnceLock::new(),
            open: Mutex::default(),
            closing: Mutex::default(),
            in_transit: Mutex::default(),
        });

        let (keep_alive, shutdown) = channel();
        let watched = state.clone();
        thread::spawn(move || {
            if let Err(error) = watched.gpu.bind_thread() {
                watched.fail(error);
            }
            while shutdown.recv_timeout(POLL) == Err(RecvTimeoutError::Timeout) {
                watched.poll();
            }
        });

        Arc::new(Watchdog { state, _keep_alive: keep_alive })
    }

    pub(super) fn gpu(&self) -> &Gpu {
        &self.state.gpu
    }

    pub(super) fn timeout(&self) -> Duration {
        self.state.timeout
    }

    /// The failure of any group, if there was one.
    pub(super) fn check(&self) -> Result<()> {
        match self.state.failure.get() {
            Some(failure) => Err(failure.clone()),
            None => Ok(()),
        }
    }

    /// A function that tells another thread whether a group has failed, without keeping the watchdog alive.
    pub(super) fn failure_probe(&self) -> impl Fn() -> bool + Send + use<> {
        let state = self.state.clone();
        move || state.failure.get().is_some()
    }

    /// Aborts all groups of this rank. The first failure is the one that is reported.
    pub(super) fn fail(&self, failure: CommError) {
        self.state.fail(failure);
    }

    /// Synchronises a stream. It may be replaying a CUDA graph, whose operations are not watched, so this wait has its own
    /// timeout, which blames the ranks `others`.
    pub(super) fn synchronize(&self, stream: &CudaStream, others: &[usize]) -> Result<()> {
        self.await_event(&stream.record_event(None)?, others)?;
        self.release_sent();
        Ok(())
    }

    /// Waits for an event, with a timeout that blames the ranks `others`.
    pub(super) fn await_event(&self, finished: &CudaEvent, others: &[usize]) -> Result<()> {
        let start = Instant::now();
        while !finished.try_is_complete()? {
            self.check()?;
            if start.elapsed() > self.timeout() {
                self.fail(timed_out(others, self.timeout()));
            }
            thread::yield_now();
        }
        self.check()
    }

    /// Runs a call that waits for the ranks `others` and cannot be interrupted. At a failure or the timeout its thread is
    /// abandoned: the run is over.
    pub(super) fn run_blocking<T: Send + 'static>(
        &self,
        others: &[usize],
        call: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = channel();
        thread::spawn(move || drop(sender.send(call())));

        let start = Instant::now();
        loop {
            match receiver.recv_timeout(POLL) {
                Ok(result) => return result,
                Err(RecvTimeoutError::Timeout) if start.elapsed() < self.timeout() => self.check()?,
                Err(_) => return Err(timed_out(others, self.timeout())),
            }
        }
    }

    /// Keeps the tensor of a send until it is `finished`: libtorch's allocator does not know that a side stream reads it.
    pub(super) fn keep_until(&self, finished: Arc<CudaEvent>, tensor: Tensor) {
        lock(&self.state.in_transit).push((finished, tensor));
    }

    /// Releases the tensors of finished sends. The polling thread does not, so that memory is freed at the same places in every run.
    pub(super) fn release_sent(&self) {
        lock(&self.state.in_transit).retain(|(finished, _)| !finished.try_is_complete().unwrap_or(false));
    }

    /// Starts watching a communicator.
    pub(super) fn add(&self, communicator: Arc<CommState>) {
        lock(&self.state.open).push(communicator);
    }

    /// Stops watching a communicator and closes it, without waiting for the other members.
    pub(super) fn close(&self, closing: &Arc<CommState>) {
        let mut open = lock(&self.state.open);
        open.retain(|communicator| !Arc::ptr_eq(communicator, closing));
        // After a failure the communicator has been aborted already.
        if self.state.failure.get().is_none() {
            self.state.spawn_teardown(closing, CommState::close);
        }
    }
}

impl Drop for Watchdog {
    /// Lingers, since exiting while peers still read from this GPU would break their operation.
    fn drop(&mut self) {
        let deadline = Instant::now() + LINGER;
        for closed in lock(&self.state.closing).drain(..) {
            let _ = closed.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        self.release_sent();
    }
}

impl WatchdogState {
    fn poll(&self) {
        // After a failure no communicator is open.
        if self.failure.get().is_some() {
            return;
        }

        let polled = lock(&self.open).iter().try_for_each(|communicator| communicator.poll(self.timeout));
        if let Err(failure) = polled {
            self.fail(failure);
        }
    }

    fn fail(&self, failure: CommError) {
        // The lock keeps owners from closing a communicator that is being aborted.
        let open = lock(&self.open);
        if self.failure.set(failure).is_ok() {
            // In parallel: each abort frees memory, which may synchronise the device, including the other communicators.
            for communicator in open.iter() {
                self.spawn_teardown(communicator, CommState::abort);
            }
        }
    }

    /// Closes or aborts a communicator on its own thread, since that may wait for peers.
    fn spawn_teardown(&self, communicator: &Arc<CommState>, teardown: fn(&CommState)) {
        let (done, closed) = channel();
        let gpu = self.gpu.clone();
        let communicator = communicator.clone();
        thread::spawn(move || {
            if gpu.bind_thread().is_ok() {
                teardown(&communicator);
            }
            drop(done);
        });
        lock(&self.closing).push(closed);
    }
}
