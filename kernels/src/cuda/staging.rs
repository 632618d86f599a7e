//! Updates of host tensors by a GPU, bucket by bucket: one bucket is copied to the GPU and another back while a third is updated.
//!
//! A *bucket* is a range of elements, the same in every tensor. A *slot* is a buffer on the GPU for one bucket. Bucket
//! `i` uses slot `i % SLOTS`, and takes three *rounds*: upload, update and download, each on its own stream.

use std::ops::Range;

use cudarc::driver::{DriverError, result, sys};
use tch::{Device, Tensor};

use super::Gpu;
use crate::KernelError;

/// Buckets on the GPU: one for each direction of the link, and one for the update.
const SLOTS: usize = 3;

impl Gpu {
    /// Calls `update` with the index of each bucket and with its elements of every `host` tensor on this GPU, and copies those
    /// back. It returns when the host has all results.
    ///
    /// The tensors are vectors, and the buckets disjoint. The copies overlap with other work only if the tensors are pinned.
    pub fn update_in_buckets(
        &self,
        host: &[&Tensor],
        buckets: &[Range<i64>],
        mut update: impl FnMut(usize, &[Tensor]),
    ) -> Result<(), KernelError> {
        let is_vector = |t: &&Tensor| t.device() == Device::Cpu && t.dim() == 1 && t.is_contiguous();
        if !host.iter().all(is_vector) {
            return Err(KernelError::invalid("expected contiguous vectors on the host"));
        }

        let failed =
            |error| KernelError::backend(error).context(format!("a copy between the host and {self:?} failed"));
        let longest = buckets.iter().map(|b| b.end - b.start).max().unwrap_or(0);
        let shape = [SLOTS.min(buckets.len()) as i64, longest];
        let slots = host.iter().map(|tensor| Tensor::f_empty(shape, (tensor.kind(), Device::Cuda(self.ordinal()))));
        let slots: Vec<Tensor> = slots.collect::<Result<_, _>>().map_err(KernelError::backend)?;

        // For each tensor, the pair of a bucket's view on the host and its slot on the GPU. There are no pairs for an
        // empty bucket or for an index past the last.
        let views = |index: usize| {
            let bucket = buckets.get(index).filter(|bucket| !bucket.is_empty());
            let pairs = bucket.into_iter().flat_map(|bucket| {
                host.iter().zip(&slots).map(|(tensor, slots)| {
                    let slot = slots.get((index % SLOTS) as i64);
                    let len = bucket.end - bucket.start;
                    (tensor.narrow(0, bucket.start, len), slot.narrow(0, 0, len))
                })
            });
            Vec::from_iter(pairs)
        };
        let bytes = |view: &Tensor| view.numel() * view.kind().elt_size_in_bytes();

        self.bind().map_err(failed)?;
        let compute = self.stream()?;
        // The streams are dropped before `slots`, even after a failure, and dropping them waits for their copies.
        let upload = CopyStream::new().map_err(failed)?;
        let download = CopyStream::new().map_err(failed)?;

        // Round r uploads bucket r, updates bucket r − 1 and downloads bucket r − 2.
        for round in 0..buckets.len() + SLOTS - 1 {
            // Each slot passes to the next stream. The first upload also waits for earlier users of the slots' memory.
            for (waiting, previous) in [(download.0, compute), (compute, upload.0), (upload.0, download.0)] {
                wait_for(waiting, previous).map_err(failed)?;
            }

            for (from, to) in views(round) {
                let to = to.data_ptr() as u64;
                let start = from.data_ptr();
                // SAFETY: both views have this many bytes and outlive the stream, and no other stream uses the slot in this round.
                let queued = unsafe { sys::cuMemcpyHtoDAsync_v2(to, start, bytes(&from), upload.0) };
                queued.result().map_err(failed)?;
            }

            for (to, from) in round.checked_sub(2).map(views).unwrap_or_default() {
                let start = to.data_ptr();
                let from = from.data_ptr() as u64;
                // SAFETY: as above.
                let queued = unsafe { sys::cuMemcpyDtoHAsync_v2(start, from, bytes(&to), download.0) };
                queued.result().map_err(failed)?;
            }

            let arrived = round.checked_sub(1).map(views).unwrap_or_default();
            if !arrived.is_empty() {
                update(round - 1, &Vec::from_iter(arrived.into_iter().map(|(_, on_gpu)| on_gpu)));
            }
        }
        download.synchronize().map_err(failed)
    }
}

/// A CUDA stream separate from libtorch's. Dropping it waits for its work.
struct CopyStream(sys::CUstream);

impl CopyStream {
    fn new() -> Result<CopyStream, DriverError> {
        result::stream::create(result::stream::StreamKind::NonBlocking).map(CopyStream)
    }

    fn synchronize(&self) -> Result<(), DriverError> {
        // SAFETY: the stream is live.
        unsafe { result::stream::synchronize(self.0) }
    }
}

impl Drop for CopyStream {
    fn drop(&mut self) {
        let _ = self.synchronize();
        // SAFETY: the stream has no other owner.
        let _ = unsafe { result::stream::destroy(self.0) };
    }
}

/// Makes later work on `waiting` wait for the work that `other` has now.
fn wait_for(waiting: sys::CUstream, other: sys::CUstream) -> Result<(), DriverError> {
    let event = result::event::create(sys::CUevent_flags::CU_EVENT_DISABLE_TIMING)?;
    let flags = sys::CUevent_wait_flags::CU_EVENT_WAIT_DEFAULT;
    // SAFETY: both streams are live, and CUDA frees a destroyed event once it has occurred.
    unsafe {
        let queued =
            result::event::record(event, other).and_then(|()| result::stream::wait_event(waiting, event, flags));
        result::event::destroy(event).and(queued)
    }
}
