//! An NCCL communicator whose operations the watchdog tracks with CUDA events.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, TryLockError};
use std::thread;
use std::time::{Duration, Instant};

use cudarc::driver::{CudaEvent, CudaStream};

use super::gpu::is_capturing;
use super::native::{Handle, Id, Operation, group_call};
use super::watchdog::Watchdog;
use crate::{CommError, Result, lock};

/// Time for which an abort waits for a call to return. A call takes microseconds, unless it waits for other members.
const CALL_GRACE: Duration = Duration::from_secs(1);

/// An NCCL communicator. All members make the same calls in the same order.
#[derive(Debug)]
pub(super) struct Communicator {
    state: Arc<CommState>,
    watchdog: Arc<Watchdog>,
}

/// A communicator's state, shared with the watchdog.
#[derive(Debug)]
pub(super) struct CommState {
    handle: Handle,
    /// Global ranks of the other members.
    others: Vec<usize>,
    /// Held during each call into NCCL, which allows one call at a time per communicator.
    calls: Mutex<()>,
    in_flight: Mutex<VecDeque<InFlight>>,
}

/// An enqueued operation that is not yet known to be complete.
#[derive(Debug)]
struct InFlight {
    /// Completes when the stream reaches the operation.
    started: CudaEvent,
    /// Completes with the operation; `None` until its call returns.
    finished: Option<CudaEvent>,
    /// Time at which the operation was first seen to have begun.
    running_since: Option<Instant>,
}

impl Communicator {
    /// Creates the communicator; blocks until all members have called this with their group rank and the same `id`.
    pub(super) fn join(
        watchdog: &Arc<Watchdog>,
        id: Id,
        (group_rank, members): (usize, &[usize]),
        max_thread_blocks: Option<usize>,
    ) -> Result<Self> {
        watchdog.check()?;
        let mut others = members.to_vec();
        others.remove(group_rank);

        let gpu = watchdog.gpu().clone();
        let size = members.len();
        // NCCL waits forever for a missing member.
        let handle = watchdog.run_blocking(&others, move || {
            gpu.bind_thread()?;
            Handle::join(id, (group_rank, size), max_thread_blocks)
        })?;

        let state = Arc::new(CommState { handle, others, calls: Mutex::default(), in_flight: Mutex::default() });
        watchdog.add(state.clone());
        Ok(Communicator { state, watchdog: watchdog.clone() })
    }

    /// Enqueues an operation on a stream of this rank's GPU. Tensors are contiguous, on that GPU, and keep their memory until
    /// the stream has passed the operation.
    pub(super) fn queue(&self, operation: Operation, stream: &CudaStream) -> Result<()> {
        let _call = lock(&self.state.calls);
        // An aborted communicator is freed and must not be called. The watchdog records its failure before it aborts, so
        // this check, made under the lock, detects that case.
        self.watchdog.check()?;

        // Events before and after the operation show the watchdog how long it has been running. One that is captured into a CUDA
        // graph runs later, so its events would mean nothing.
        let is_watched = !is_capturing(stream)?;
        if is_watched {
            let started = stream.record_event(None)?;
            lock(&self.state.in_flight).push_back(InFlight { started, finished: None, running_since: None });
        }

        let queued = group_call(|| self.state.handle.queue(&operation, stream));
        // A concurrent abort has a more informative error than NCCL's.
        self.watchdog.check()?;
        queued?;

        if is_watched {
            let finished = stream.record_event(None)?;
            if let Some(last) = lock(&self.state.in_flight).back_mut() {
                last.finished = Some(finished);
            }
        }
        Ok(())
    }
}

impl Drop for Communicator {
    fn drop(&mut self) {
        self.watchdog.close(&self.state);
    }
}

impl CommState {
    /// Fails if an operation has waited longer than `timeout`, or NCCL reports an asynchronous error.
    pub(super) fn poll(&self, timeout: Duration) -> Result<()> {
        let mut in_flight = lock(&self.in_flight);
        while let Some(first) = in_flight.front_mut() {
            if let Some(finished) = &first.finished
                && finished.try_is_complete()?
            {
                in_flight.pop_front();
                continue;
            }
            if first.started.try_is_complete()? {
                let running_since = *first.running_since.get_or_insert_with(Instant::now);
                if running_since.elapsed() > timeout {
                    return Err(timed_out(&self.others, timeout));
                }
            }
            break;
        }

        if in_flight.is_empty() {
            // Peers may have exited normally, which NCCL would report as an error.
            return Ok(());
        }

        drop(in_flight);
        match self.calls.try_lock() {
            Ok(_call) => self.handle.failure(),
            // The running call reports its own failure.
            Err(_) => Ok(()),
        }
    }

    /// Finalises the communicator with all members, and frees it. Its owner is gone, and the watchdog has released it.
    pub(super) fn close(&self) {
        let _call = lock(&self.calls);
        // A member that is missing now reports its own failure.
        let _ = self.handle.close();
    }

    /// Aborts the communicator's operations, and frees it. A failure was recorded, so no call follows.
    pub(super) fn abort(&self) {
        let deadline = Instant::now() + CALL_GRACE;
        let _call = loop {
            match self.calls.try_lock() {
                Ok(call) => break Some(call),
                Err(TryLockError::Poisoned(call)) => break Some(call.into_inner()),
                // The running call waits for other members, and only the abort will end it.
                Err(TryLockError::WouldBlock) if Instant::now() > deadline => break None,
                Err(TryLockError::WouldBlock) => thread::sleep(Duration::from_millis(1)),
            }
        };
        let _ = self.handle.abort();
    }
}

/// The timeout error for a wait on the ranks `others`.
pub(super) fn timed_out(others: &[usize], timeout: Duration) -> CommError {
    let seconds = timeout.as_secs_f64();
    match others {
        [rank] => CommError::timeout(format!("no answer in {seconds} s")).waiting_for(*rank),
        _ => CommError::timeout(format!("not all of the ranks {others:?} joined within {seconds} s")),
    }
}
