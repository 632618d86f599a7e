//! The time that a thread has lost to communication: to transfers, and to ranks that were not ready for them.
//!
//! A GPU runs behind its host, so there a wait counts only while the current stream is blocked by it. Neither a collective
//! that overlaps with computation nor one within a CUDA graph is counted.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use crate::Result;
use crate::nccl::StreamTimer;

thread_local! {
    static WAITS: RefCell<ThreadWaits> = RefCell::default();
}

#[derive(Default)]
struct ThreadWaits {
    /// The number of open scopes. Only the outermost is timed.
    depth: usize,
    on_host: Duration,
    on_gpu: Option<StreamTimer>,
}

/// Measures this thread's waits on the GPU with this CUDA ordinal from now on.
pub fn time_on_gpu(ordinal: usize) -> Result<()> {
    let timer = StreamTimer::new(ordinal)?;
    WAITS.with_borrow_mut(|waits| waits.on_gpu = Some(timer));
    Ok(())
}

/// Returns this thread's waiting time since the last call. It does not synchronize, so it omits waits that the GPU has not reached.
pub fn take() -> Duration {
    WAITS.with_borrow_mut(|waits| match &mut waits.on_gpu {
        Some(timer) => timer.take(),
        None => std::mem::take(&mut waits.on_host),
    })
}

/// The scope of a wait, with its start.
#[must_use = "the wait ends when this is dropped"]
pub(crate) struct Wait(Instant);

impl Wait {
    pub(crate) fn begin() -> Wait {
        WAITS.with_borrow_mut(|waits| {
            waits.depth += 1;
            let is_outermost = waits.depth == 1;
            if is_outermost && let Some(timer) = &mut waits.on_gpu {
                timer.begin();
            }
        });
        Wait(Instant::now())
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        WAITS.with_borrow_mut(|waits| {
            waits.depth -= 1;
            let is_outermost = waits.depth == 0;
            if is_outermost {
                match &mut waits.on_gpu {
                    Some(timer) => timer.end(self.0.elapsed()),
                    None => waits.on_host += self.0.elapsed(),
                }
            }
        });
    }
}
