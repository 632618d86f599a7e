//! Intra-op parallelism on the CPU.
//!
//! The thread pool is rayon's; its size is the number of compute threads. Kernels write results through [`SharedSlice`] because
//! the layouts interleave the outputs of different threads.

use rayon::prelude::*;
use std::marker::PhantomData;

use crate::KernelError;

/// Sets the number of compute threads; only before the first kernel runs, and only once.
pub fn set_threads(threads: usize) -> Result<(), KernelError> {
    let builder = rayon::ThreadPoolBuilder::new().num_threads(threads);
    builder.build_global().map_err(KernelError::backend)
}

/// The number of threads that share the items of [`for_each`].
pub(crate) fn threads() -> usize {
    rayon::current_num_threads()
}

/// Runs `work(0)` to `work(items - 1)`, in any order, on the compute threads.
pub fn for_each(items: usize, work: impl Fn(usize) + Sync) {
    // With a trait object, rayon's generic code is compiled once for all kernels.
    for_each_dyn(items, &work);
}

fn for_each_dyn(items: usize, work: &(dyn Fn(usize) + Sync)) {
    match items {
        0 => {}
        1 => work(0),
        _ => (0..items).into_par_iter().with_max_len(1).for_each(work),
    }
}

/// Elements per chunk of element-wise work (the grain size): some ten microseconds.
pub(crate) const CHUNK: usize = 1 << 15;

/// Rows of this width per chunk.
pub(crate) fn rows_per_chunk(width: usize) -> usize {
    CHUNK.div_ceil(width)
}

/// Runs `work` on the index and the elements of each row of `out`, on the compute threads.
pub fn for_each_row<T: Send>(out: &mut [T], width: usize, work: impl Fn(usize, &mut [T]) + Sync) {
    let rows = out.len() / width;
    let chunk_rows = rows_per_chunk(width);
    let out = SharedSlice::new(out);
    for_each(rows.div_ceil(chunk_rows), |chunk| {
        for row in chunk * chunk_rows..rows.min((chunk + 1) * chunk_rows) {
            // SAFETY: each row is in one chunk.
            work(row, unsafe { out.slice(row * width, width) });
        }
    });
}

/// Runs `work` on a compute thread, so that the kernels it calls start without waking one first.
pub fn run<R: Send>(work: impl FnOnce() -> R + Send) -> R {
    rayon::scope(|_| work())
}

/// A mutable slice of which several threads write disjoint ranges.
#[derive(Clone, Copy)]
pub(crate) struct SharedSlice<'a, T> {
    start: *mut T,
    len: usize,
    slice: PhantomData<&'a mut [T]>,
}

// SAFETY: a `SharedSlice` only gives access through unsafe methods, whose callers promise that a range which is
// written is accessed by one thread alone.
unsafe impl<T: Send> Send for SharedSlice<'_, T> {}
// SAFETY: as above.
unsafe impl<T: Send> Sync for SharedSlice<'_, T> {}

impl<'a, T> SharedSlice<'a, T> {
    /// Borrows `slice` for writing by several threads.
    pub(crate) fn new(slice: &'a mut [T]) -> Self {
        SharedSlice { start: slice.as_mut_ptr(), len: slice.len(), slice: PhantomData }
    }

    /// Shares `len` elements from `start` on.
    ///
    /// # Safety
    /// The elements are aligned, and live for `'a`.
    pub(crate) unsafe fn from_raw(start: *mut T, len: usize) -> Self {
        SharedSlice { start, len, slice: PhantomData }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The elements `at..at + len`, for reading.
    ///
    /// # Safety
    /// Nothing writes the range while the slice lives.
    #[inline(always)]
    pub(crate) unsafe fn read(&self, at: usize, len: usize) -> &'a [T] {
        assert!(at + len <= self.len, "range outside the shared slice");
        // SAFETY: in bounds by the assertion, unchanged by the caller's promise.
        unsafe { std::slice::from_raw_parts(self.start.add(at), len) }
    }

    /// The elements `at..at + len`.
    ///
    /// # Safety
    /// No other live reference overlaps the range.
    #[inline(always)]
    #[allow(clippy::mut_from_ref)] // Disjointness is the caller's promise.
    pub(crate) unsafe fn slice(&self, at: usize, len: usize) -> &'a mut [T] {
        assert!(at + len <= self.len, "range outside the shared slice");
        // SAFETY: in bounds by the assertion, exclusive by the caller's promise.
        unsafe { std::slice::from_raw_parts_mut(self.start.add(at), len) }
    }

    /// Pointer to element `at`, for writing a strided tile.
    #[inline(always)]
    pub(crate) fn pointer(&self, at: usize) -> *mut T {
        self.start.wrapping_add(at)
    }

    /// Writes element `at`.
    ///
    /// # Safety
    /// No live reference covers the element and no other thread accesses it meanwhile.
    #[inline(always)]
    pub(crate) unsafe fn write(&self, at: usize, value: T) {
        assert!(at < self.len, "index outside the shared slice");
        // SAFETY: in bounds by the assertion, exclusive by the caller's promise.
        unsafe { *self.start.add(at) = value }
    }
}
