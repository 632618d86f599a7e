//! Cache-blocked GEMM (Goto and van de Geijn, 2008): both operands are packed into panels, from which a microkernel
//! computes tiles. The summation order depends only on the depth, not on threads or on the other rows.
//!
//! Both operands are `[rows, depth]`, where the *depth* is the inner dimension and a *term* is one index of it. A
//! 32-bit *word* holds `TERMS` terms: one f32 or two bf16.
//!
//! The work is divided at three sizes. A *block* of rows and terms is packed at once. A *chunk* of its rows is a
//! thread's work item. A *panel* is `R` rows of `a` or `C` rows of `b`, stored as *steps* of one word per row, and two
//! panels give an `R × C` *tile* of the output.

use std::cell::Cell;
use std::ops::Range;

use super::pack::Operand;
use super::tile::{self, Microkernel};
use crate::linear::tile::WeightElement;
use crate::parallel::{self, SharedSlice};
use crate::slices::Reals;

/// Words of depth per block (KC): a panel stays in the L1 cache.
const DEPTH: usize = 320;
/// Rows of an operand per block: its panels stay in the last-level cache.
const BLOCK_ROWS: usize = 3072;
/// Rows of an operand per work item; a multiple of every tile's sides.
const CHUNK: usize = 96;
/// Multiplications below which other threads take longer to wake than they would help.
const MIN_PARALLEL_WORK: usize = 1 << 21;
/// Elements per cache line.
const CACHE_LINE: usize = 16;

thread_local! {
    /// The packing buffer, reused between GEMMs.
    static BUFFER: Cell<Vec<f32>> = const { Cell::new(Vec::new()) };
}

/// The threads that compute a GEMM.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Threads {
    Caller,
    All,
}

/// `out = onto + a · bᵀ`, row-major `[a.rows, b.rows]`, summed in f32 and rounded once. `onto` may be `out`. No size is 0.
pub(crate) fn multiply<E: WeightElement>(
    a: Operand<E>,
    b: Operand<E>,
    onto: Option<Reals>,
    out: Reals,
    threads: Threads,
) {
    // SAFETY: each microkernel is chosen only if the CPU has its instructions.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        if size_of::<E>() == 2 && crate::avx512::has_bf16() {
            return multiply_by::<E, 2, _, _>(tile::avx512_bf16, (a, b), onto, out, threads);
        } else if crate::avx512::is_available() {
            return multiply_by::<E, 1, _, _>(tile::avx512, (a, b), onto, out, threads);
        } else if crate::simd::avx2() {
            return multiply_by::<E, 1, _, _>(tile::avx2, (a, b), onto, out, threads);
        }
        multiply_by::<E, 1, _, _>(tile::plain::<6, 16>, (a, b), onto, out, threads)
    }
}

/// [`multiply`] with a given microkernel.
///
/// # Safety
/// The CPU has the instructions of `tile`, which multiplies words of `TERMS` terms.
pub(super) unsafe fn multiply_by<E: WeightElement, const TERMS: usize, const R: usize, const C: usize>(
    tile: Microkernel<R, C>,
    (a, b): (Operand<E>, Operand<E>),
    onto: Option<Reals>,
    out: Reals,
    threads: Threads,
) {
    assert_eq!((a.depth, a.rows * b.rows), (b.depth, out.len()));
    assert!(onto.is_none_or(|start| start.len() == out.len()));
    let threads = if out.len() * a.depth < MIN_PARALLEL_WORK { Threads::Caller } else { threads };

    let packed_len =
        |operand: &Operand<E>| operand.rows.min(BLOCK_ROWS).next_multiple_of(CHUNK) * operand.depth.min(DEPTH);
    let mut buffer = BUFFER.take();
    buffer.resize(buffer.len().max(packed_len(&a) + packed_len(&b) + CACHE_LINE), 0.0);
    let aligned_start = buffer.as_ptr().align_offset(CACHE_LINE * size_of::<f32>());
    let (left, right) = buffer[aligned_start..].split_at_mut(packed_len(&a));
    let left = left.as_chunks_mut::<R>().0;
    let right = right.as_chunks_mut::<C>().0;

    let blocks = a.depth.div_ceil(DEPTH * TERMS);
    // A bf16 output keeps its partial sums in f32 between blocks, so that it is rounded once.
    let unrounded = (blocks > 1 && matches!(out, Reals::Bf16(_)))
        .then(|| tch::Tensor::empty([out.len() as i64], tch::kind::FLOAT_CPU));
    let partial = unrounded.as_ref().map_or(out, Reals::of);

    let mut multiply_blocks = || {
        for terms in ranges(0..a.depth, a.depth.div_ceil(blocks).next_multiple_of(TERMS)) {
            let sums = Output {
                tile,
                from: if terms.start == 0 { onto } else { Some(partial) },
                to: if terms.end == a.depth { out } else { partial },
                pitch: b.rows,
            };
            for rows in ranges(0..a.rows, BLOCK_ROWS) {
                let left = a.packed::<TERMS, R>(rows, &terms, left, threads);
                for columns in ranges(0..b.rows, BLOCK_ROWS) {
                    let right = b.packed::<TERMS, C>(columns, &terms, right, threads);
                    let column_chunks = right.chunks();
                    threads.for_each(left.chunks() * column_chunks, |i| {
                        sums.add(&left.chunk(i / column_chunks), &right.chunk(i % column_chunks))
                    });
                }
            }
        }
    };

    match threads {
        Threads::Caller => multiply_blocks(),
        Threads::All => parallel::run(multiply_blocks),
    }
    BUFFER.set(buffer);
}

impl Threads {
    fn for_each(self, chunks: usize, work: impl Fn(usize) + Sync) {
        match self {
            Threads::Caller => (0..chunks).for_each(work),
            Threads::All => parallel::for_each(chunks, work),
        }
    }
}

impl<E: WeightElement> Operand<'_, E> {
    /// `self · otherᵀ`, by the calling thread.
    pub(crate) fn times(self, other: Operand<E>) -> Vec<f32> {
        let mut out = vec![0.0; self.rows * other.rows];
        multiply(self, other, None, Reals::from(&mut out[..]), Threads::Caller);
        out
    }

    /// Packs a block of rows and terms into `buffer`, one chunk of rows per work item.
    fn packed<'r, const TERMS: usize, const N: usize>(
        &self,
        rows: Range<usize>,
        terms: &Range<usize>,
        buffer: &'r mut [[f32; N]],
        threads: Threads,
    ) -> Packed<'r, N> {
        let depth = terms.len().div_ceil(TERMS);
        let shared = SharedSlice::new(buffer);
        let chunk_len = CHUNK / N * depth;
        threads.for_each(rows.len().div_ceil(CHUNK), |i| {
            // SAFETY: each work item has its own part of the buffer.
            let buffer = unsafe { shared.slice(i * chunk_len, chunk_len) };
            self.pack::<TERMS, N>(chunk(&rows, i), terms, buffer);
        });
        Packed { steps: buffer, rows, depth }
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
        Packed { steps: &self.steps[i * CHUNK / N * self.depth..], rows: chunk(&self.rows, i), depth: self.depth }
    }

    fn panels(&self) -> impl Iterator<Item = (Range<usize>, &[[f32; N]])> {
        ranges(self.rows.clone(), N).zip(self.steps.chunks_exact(self.depth))
    }
}

/// A GEMM's output, with the microkernel that computes it.
struct Output<'a, const R: usize, const C: usize> {
    tile: Microkernel<R, C>,
    /// The addend; none for zeros.
    from: Option<Reals<'a>>,
    to: Reals<'a>,
    pitch: usize,
}

impl<const R: usize, const C: usize> Output<'_, R, C> {
    /// Computes the output block of these rows and columns, which no other thread writes.
    fn add(&self, left: &Packed<R>, right: &Packed<C>) {
        for (columns, b) in right.panels() {
            for (rows, a) in left.panels() {
                let corner = rows.start * self.pitch + columns.start;
                // The addend as the microkernel takes it: null for zeros, and `None` for bf16, which it cannot read.
                let from = match self.from {
                    None => Some(std::ptr::null_mut()),
                    Some(Reals::F32(from)) => Some(from.pointer(corner)),
                    Some(Reals::Bf16(_)) => None,
                };

                // SAFETY: the block lies in the output. An edge tile, or one in bf16, is computed in a temporary.
                unsafe {
                    if let (Some(from), Reals::F32(to)) = (from, self.to)
                        && (rows.len(), columns.len()) == (R, C)
                    {
                        (self.tile)(a, b, from, to.pointer(corner), self.pitch);
                        continue;
                    }

                    let mut sums = [[0f32; C]; R];
                    for r in 0..rows.len() {
                        self.to.prefetch(corner + r * self.pitch);
                    }
                    (self.tile)(a, b, std::ptr::null(), sums.as_mut_ptr().cast(), C);

                    let rows = sums[..rows.len()].iter_mut();
                    for (sums, at) in rows.zip((corner..).step_by(self.pitch)) {
                        let sums = &mut sums[..columns.len()];
                        if let Some(from) = self.from {
                            let start = &mut [0f32; C][..sums.len()];
                            from.read(at, start);
                            sums.iter_mut().zip(start).for_each(|(sum, x)| *sum += *x);
                        }
                        self.to.write(at, sums);
                    }
                }
            }
        }
    }
}

fn chunk(rows: &Range<usize>, i: usize) -> Range<usize> {
    rows.start + i * CHUNK..rows.end.min(rows.start + (i + 1) * CHUNK)
}

/// Splits a range into parts of length `len`; the last may be shorter.
pub(crate) fn ranges(range: Range<usize>, len: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(len).map(move |start| start..end.min(start + len))
}
