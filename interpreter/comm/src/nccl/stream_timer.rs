//! Times intervals of the current stream with CUDA events, without waiting for the GPU.

use std::collections::VecDeque;
use std::time::Duration;

use cudarc::driver::CudaEvent;
use cudarc::driver::sys::{self, CUevent, CUevent_flags, CUresult};

use super::gpu::{Gpu, is_capturing};
use crate::{CommError, Result};

/// Number of unread intervals above which the complete ones are read, so that a long call does not pile up events.
const MAX_UNREAD: usize = 256;

type ElapsedTime = unsafe extern "C" fn(*mut f32, CUevent, CUevent) -> CUresult;

/// A sum of intervals on a GPU. An interval whose events fail is omitted: the operation within it reports the GPU's error.
pub(crate) struct StreamTimer {
    gpu: Gpu,
    elapsed_time: ElapsedTime,
    start: Option<CudaEvent>,
    unread: VecDeque<Interval>,
    /// Events that have been read, for reuse.
    spare: Vec<CudaEvent>,
    total: Duration,
}

struct Interval {
    start: CudaEvent,
    end: CudaEvent,
    on_host: Duration,
}

impl StreamTimer {
    pub(crate) fn new(ordinal: usize) -> Result<StreamTimer> {
        let gpu = Gpu::open(ordinal)?;

        // cudarc calls a later version of this function, which drivers before CUDA 12.8 lack.
        // SAFETY: the driver is loaded and stays so, and this is the function's signature in `cuda.h`.
        let symbol = unsafe { sys::culib().get::<ElapsedTime>(b"cuEventElapsedTime\0") };
        let elapsed_time = *symbol.map_err(|error| CommError::new(format!("CUDA: {error}")))?;
        Ok(StreamTimer {
            gpu,
            elapsed_time,
            start: None,
            unread: VecDeque::new(),
            spare: vec![],
            total: Duration::ZERO,
        })
    }

    /// Begins an interval after the work that is enqueued so far.
    pub(crate) fn begin(&mut self) {
        self.start = self.record();
    }

    /// Ends the interval; `on_host` is its duration on the host.
    pub(crate) fn end(&mut self, on_host: Duration) {
        let Some(start) = self.start.take() else { return };
        let Some(end) = self.record() else { return };

        self.unread.push_back(Interval { start, end, on_host });
        if self.unread.len() > MAX_UNREAD {
            self.read_complete();
        }
    }

    /// Returns the sum since the last call.
    pub(crate) fn take(&mut self) -> Duration {
        self.read_complete();

        // Even an idle GPU takes some microseconds to reach an event, so an interval that has just ended on the host
        // may still be open there. Count its host duration instead, and drop intervals that the GPU has not begun.
        let reached = self.unread.drain(..).take_while(|interval| interval.start.is_complete());
        std::mem::take(&mut self.total) + reached.map(|interval| interval.on_host).sum::<Duration>()
    }

    /// Records an event on the current stream, unless that is being captured into a CUDA graph.
    fn record(&mut self) -> Option<CudaEvent> {
        let stream = self.gpu.stream().ok().filter(|stream| is_capturing(stream) == Ok(false))?;
        match self.spare.pop() {
            Some(event) => event.record(&stream).ok().map(|()| event),
            None => stream.record_event(Some(CUevent_flags::CU_EVENT_DEFAULT)).ok(),
        }
    }

    /// Adds the intervals that the GPU has finished to the total, and keeps their events for reuse.
    fn read_complete(&mut self) {
        let complete = self.unread.iter().take_while(|interval| interval.end.is_complete()).count();
        for Interval { start, end, .. } in self.unread.drain(..complete) {
            let mut milliseconds = 0.0;
            // SAFETY: both events are alive, and the call writes only the number.
            if unsafe { (self.elapsed_time)(&mut milliseconds, start.cu_event(), end.cu_event()) }.result().is_ok() {
                self.total += Duration::try_from_secs_f32(milliseconds / 1e3).unwrap_or_default();
            }
            self.spare.extend([start, end]);
        }
    }
}
