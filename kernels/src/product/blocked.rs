//! Cache-blocked GEMM (Goto and van de Geijn, 2008): both operands are packed into f32 panels, from which a microkernel
//! computes tiles. The summation order depends only on the depth, not on threads or on the other rows.

use std::cell::Cell;
use std::ops::Range;

use super::tile::{self, Microkernel};
use crate::linear::tile::WeightElement;
use crate::parallel::{self, SharedSlice};

/// Depth per block (KC): a panel stays in the L1 cache.
const DEPTH: usize = 320;
/// Rows of an operand per block: its panels stay in the last-level cache.
const BLOCK_ROWS: usize = 3072;
/// Rows of an operand per work item; a multiple of every tile's sides.
const CHUNK: usize = 96;
/// Multiplications below which other threads take longer to wake than they would help.
const SMALL: usize = 1 << 21;
/// Elements per cache line.
const ALIGNED: usize = 16;

thread_local! {
    /// The packing buffer, reused between GEMMs.
    static BUFFER: Cell<Vec<f32>> = const { Cell::new(Vec::new()) };
}

/// A GEMM operand, `[rows, depth]`. One of its strides is 1.
#[derive(Clone, Copy)]
pub(crate) struct Operand<'a, E> {
    pub(super) elements: &'a [E],
    pub(super) rows: usize,
    pub(super) depth: usize,
    /// Stride between rows.
    pub(super) across: usize,
    /// Stride within a row.
    pub(super) along: usize,
}

/// The addend of a GEMM.
#[derive(Clone, Copy)]
pub(crate) enum Onto<'a> {
    Zeros,
    Itself,
    These(&'a [f32]),
}

/// The threads that compute a GEMM.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Threads {
    Caller,
    All,
}

/// `out = onto + a · bᵀ`, row-major `[a.rows, b.rows]`. No size is 0.
pub(crate) fn multiply<E: WeightElement>(
    a: Operand<E>,
    b: Operand<E>,
    onto: Onto,
    out: &mut [f32],
    threads: Threads,
) {
    // SAFETY: each microkernel is chosen only if the CPU has its instructions.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx512f") {
            return multiply_by(tile::avx512, (a, b), onto, out, threads);
        } else if crate::simd::avx2() {
            return multiply_by(tile::avx2, (a, b), onto, out, threads);
        }
        multiply_by(tile::plain::<6, 16>, (a, b), onto, out, threads)
    }
}

/// # Safety
/// The CPU has the instructions of `tile`.
pub(super) unsafe fn multiply_by<E: WeightElement, const R: usize, const C: usize>(
    tile: Microkernel<R, C>,
    (a, b): (Operand<E>, Operand<E>),
    onto: Onto,
    out: &mut [f32],
    threads: Threads,
) {
    assert_eq!((a.depth, a.rows * b.rows), (b.depth, out.len()));
    assert!(!matches!(onto, Onto::These(start) if start.len() != out.len()));
    let threads = if out.len() * a.depth < SMALL {
        Threads::Caller
    } else {
        threads
    };
    let size = |f: &Operand<E>| f.rows.min(BLOCK_ROWS).next_multiple_of(CHUNK) * f.depth.min(DEPTH);
    let mut buffer = BUFFER.take();
    buffer.resize(buffer.len().max(size(&a) + size(&b) + ALIGNED), 0.0);
    let first = buffer.as_ptr().align_offset(ALIGNED * size_of::<f32>());
    let (left, right) = buffer[first..].split_at_mut(size(&a));
    let (left, right) = (left.as_chunks_mut::<R>().0, right.as_chunks_mut::<C>().0);
    let mut sums = Output {
        tile,
        onto,
        out: SharedSlice::new(out),
        pitch: b.rows,
    };
    let mut all = || {
        for terms in ranges(0..a.depth, a.depth.div_ceil(a.depth.div_ceil(DEPTH))) {
            for rows in ranges(0..a.rows, BLOCK_ROWS) {
                let left = a.packed(rows, &terms, left, threads);
                for columns in ranges(0..b.rows, BLOCK_ROWS) {
                    let right = b.packed(columns, &terms, right, threads);
                    let across = right.chunks();
                    threads.each(left.chunks() * across, |i| {
                        sums.add(&left.chunk(i / across), &right.chunk(i % across))
                    });
                }
            }
            sums.onto = Onto::Itself;
        }
    };
    match threads {
        Threads::Caller => all(),
        Threads::All => parallel::run(all),
    }
    BUFFER.set(buffer);
}

impl Threads {
    fn each(self, chunks: usize, work: impl Fn(usize) + Sync) {
        match self {
            Threads::Caller => (0..chunks).for_each(work),
            Threads::All => parallel::for_each(chunks, work),
        }
    }
}

impl<'a, E: WeightElement> Operand<'a, E> {
    /// Contiguous rows of `depth` elements.
    pub(crate) fn row_major(elements: &'a [E], depth: usize) -> Self {
        Operand {
            elements,
            rows: elements.len() / depth,
            depth,
            across: depth,
            along: 1,
        }
    }

    /// The transpose of [`Operand::row_major`].
    pub(crate) fn column_major(elements: &'a [E], rows: usize) -> Self {
        Operand {
            elements,
            rows,
            depth: elements.len() / rows,
            across: 1,
            along: rows,
        }
    }

    /// `self · otherᵀ`, by the calling thread.
    pub(crate) fn times(self, other: Operand<E>) -> Vec<f32> {
        let mut out = vec![0.0; self.rows * other.rows];
        multiply(self, other, Onto::Zeros, &mut out, Threads::Caller);
        out
    }

    fn packed<'r, const N: usize>(
        &self,
        rows: Range<usize>,
        terms: &Range<usize>,
        buffer: &'r mut [[f32; N]],
        threads: Threads,
    ) -> Packed<'r, N> {
        let (shared, each) = (SharedSlice::new(buffer), CHUNK / N * terms.len());
        threads.each(rows.len().div_ceil(CHUNK), |i| {
            // SAFETY: each work item has its own part of the buffer.
            let buffer = unsafe { shared.slice(i * each, each) };
            if self.along == 1 {
                self.pack_rows(chunk(&rows, i), terms, buffer);
            } else {
                self.pack_columns(chunk(&rows, i), terms, buffer);
            }
        });
        Packed {
            steps: buffer,
            rows,
            depth: terms.len(),
        }
    }

    fn pack_rows<const N: usize>(
        &self,
        rows: Range<usize>,
        terms: &Range<usize>,
        buffer: &mut [[f32; N]],
    ) {
        for (rows, panel) in ranges(rows, N).zip(buffer.chunks_exact_mut(terms.len())) {
            // The last row is repeated as padding; its results are dropped.
            let row = |n: usize| {
                &self.elements[(rows.start + n).min(rows.end - 1) * self.across..][terms.clone()]
            };
            let sources: [&[E]; N] = std::array::from_fn(row);
            sources
                .iter()
                .for_each(|row| prefetch(row.as_ptr().wrapping_add(N * self.across), row.len()));
            for (k, step) in panel.iter_mut().enumerate() {
                for (to, row) in step.iter_mut().zip(sources) {
                    // SAFETY: a row has as many terms as the panel has steps.
                    *to = unsafe { row.get_unchecked(k) }.value();
                }
            }
        }
    }

    fn pack_columns<const N: usize>(
        &self,
        rows: Range<usize>,
        terms: &Range<usize>,
        buffer: &mut [[f32; N]],
    ) {
        let depth = terms.len();
        for (k, term) in terms.clone().enumerate() {
            let row = &self.elements[term * self.along..][rows.clone()];
            prefetch(row.as_ptr().wrapping_add(AHEAD * self.along), row.len());
            let (whole, rest) = row.as_chunks::<N>();
            for (panel, step) in whole.iter().enumerate() {
                buffer[panel * depth + k] = step.map(E::value);
            }
            if !rest.is_empty() {
                buffer[whole.len() * depth + k] =
                    std::array::from_fn(|n| rest.get(n).map_or(0.0, |x| x.value()));
            }
        }
    }
}

/// Packed rows of an operand, `N` side by side in each panel of `depth` steps.
struct Packed<'r, const N: usize> {
    steps: &'r [[f32; N]],
    rows: Range<usize>,
    depth: usize,
}

impl<const N: usize> Packed<'_, N> {
    fn chunks(&self) -> usize {
        self.rows.len().div_ceil(CHUNK)
    }

    fn chunk(&self, i: usize) -> Self {
        Packed {
            steps: &self.steps[i * CHUNK / N * self.depth..],
            rows: chunk(&self.rows, i),
            depth: self.depth,
        }
    }

    fn each(&self) -> impl Iterator<Item = (Range<usize>, &[[f32; N]])> {
        ranges(self.rows.clone(), N).zip(self.steps.chunks_exact(self.depth))
    }
}

/// A GEMM's output, with the microkernel that computes it.
struct Output<'a, const R: usize, const C: usize> {
    tile: Microkernel<R, C>,
    onto: Onto<'a>,
    out: SharedSlice<'a, f32>,
    pitch: usize,
}

impl<const R: usize, const C: usize> Output<'_, R, C> {
    /// Computes the output block of these rows and columns, which no other thread writes.
    fn add(&self, left: &Packed<R>, right: &Packed<C>) {
        for (columns, b) in right.each() {
            for (rows, a) in left.each() {
                let corner = rows.start * self.pitch + columns.start;
                let to = self.out.pointer(corner);
                let from = match self.onto {
                    Onto::Zeros => std::ptr::null(),
                    Onto::Itself => to,
                    Onto::These(start) => start[corner..].as_ptr(),
                };
                // SAFETY: the block lies in the output, and an edge tile is computed in a temporary.
                unsafe {
                    if (rows.len(), columns.len()) == (R, C) {
                        (self.tile)(a, b, from, to, self.pitch);
                        continue;
                    }
                    let mut edge = [[0f32; C]; R];
                    (self.tile)(a, b, std::ptr::null(), edge.as_mut_ptr().cast(), C);
                    for (r, sums) in edge[..rows.len()].iter().enumerate() {
                        tile::store(&sums[..columns.len()], from, to, r * self.pitch);
                    }
                }
            }
        }
    }
}

/// Prefetch distance while packing, in rows.
const AHEAD: usize = 4;

/// Prefetches elements that are packed soon: rows are too short for the hardware prefetcher.
#[inline(always)]
fn prefetch<E>(start: *const E, len: usize) {
    #[cfg(target_arch = "x86_64")]
    for line in (0..len * size_of::<E>()).step_by(64) {
        use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
        // SAFETY: any address may be prefetched.
        unsafe { _mm_prefetch::<_MM_HINT_T1>(start.cast::<i8>().wrapping_add(line)) };
    }
    let _ = (start, len);
}

fn chunk(rows: &Range<usize>, i: usize) -> Range<usize> {
    rows.start + i * CHUNK..rows.end.min(rows.start + (i + 1) * CHUNK)
}

/// Splits a range into parts of length `len`; the last may be shorter.
pub(crate) fn ranges(all: Range<usize>, len: usize) -> impl Iterator<Item = Range<usize>> {
    let end = all.end;
    all.step_by(len)
        .map(move |start| start..end.min(start + len))
}
