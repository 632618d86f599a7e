//! Cache-blocked GEMM (Goto and van de Geijn, 2008): a microkernel computes tiles from panels of both operands.
//! The summation order depends only on the depth, not on threads or on the other rows.
//!
//! Both operands are `[rows, depth]`, where the *depth* is the inner dimension and a *term* is one index of it. A
//! 32-bit *word* holds `TERMS` terms: one f32 or two bf16.
//!
//! The work is divided at three sizes. A *block* of rows and terms is packed at once. A *chunk* of its rows is a
//! thread's work item. A *panel* is `R` rows of `a` or `C` rows of `b`, stored as *steps* of one word per row, and two
//! panels give an `R × C` *tile* of the output. Where the microkernel can read `a` as it is stored, only `b` is packed.

use std::cell::Cell;
use std::ops::Range;

use super::pack::Operand;
#[cfg(target_arch = "x86_64")]
use super::tile;
use super::tile::{Microkernel, STRIDED_ROWS, Tile};
use crate::linear::tile::WeightElement;
use crate::parallel::{self, SharedSlice};
use crate::simd::prefetch;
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
pub(super) enum Threads {
    Caller,
    All,
}

/// `out = onto + a · bᵀ`, row-major `[a.rows, b.rows]`, summed in f32 and rounded once. `onto` may be `out`. No size is 0.
pub(super) fn multiply<A: WeightElement, B: WeightElement>(
    a: Operand<A>,
    b: Operand<B>,
    onto: Option<Reals>,
    out: Reals,
) {
    let threads = if out.len() * a.depth < MIN_PARALLEL_WORK { Threads::Caller } else { Threads::All };

    // SAFETY: each microkernel is chosen only if the CPU has its instructions.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        if size_of::<A>() == 2 && size_of::<B>() == 2 && crate::avx512::has_bf16() {
            return multiply_by::<2, 12, _>(tile::avx512_bf16(), (a, b), onto, out, threads);
        } else if crate::avx512::is_available() {
            return multiply_by::<1, 12, _>(tile::avx512(), (a, b), onto, out, threads);
        } else if crate::simd::avx2() {
            return multiply_by::<1, 6, _>(tile::avx2(), (a, b), onto, out, threads);
        }
        multiply_by::<1, 6, 16>(Microkernel::PORTABLE, (a, b), onto, out, threads)
    }
}

/// [`multiply`] with a given microkernel.
///
/// # Safety
/// The CPU has the instructions of `kernel`, which multiplies words of `TERMS` terms.
pub(super) unsafe fn multiply_by<const TERMS: usize, const R: usize, const C: usize>(
    kernel: Microkernel<R, C>,
    (a, b): (Operand<impl WeightElement>, Operand<impl WeightElement>),
    onto: Option<Reals>,
    out: Reals,
    threads: Threads,
) {
    assert_eq!((a.depth, a.rows * b.rows), (b.depth, out.len()));
    assert!(onto.is_none_or(|start| start.len() == out.len()));

    let packed_len = |rows: usize| rows.min(BLOCK_ROWS).next_multiple_of(CHUNK) * a.depth.min(DEPTH);
    let mut buffer = BUFFER.take();
    buffer.resize(buffer.len().max(packed_len(a.rows) + packed_len(b.rows) + CACHE_LINE), 0.0);
    let aligned_start = buffer.as_ptr().align_offset(CACHE_LINE * size_of::<f32>());
    let (left, right) = buffer[aligned_start..].split_at_mut(packed_len(a.rows));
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
                kernel,
                from: if terms.start == 0 { onto } else { Some(partial) },
                to: if terms.end == a.depth { out } else { partial },
                pitch: b.rows,
            };
            for rows in ranges(0..a.rows, BLOCK_ROWS) {
                let left = match a.in_place::<R>(&rows, &terms) {
                    Some(block) => block,
                    None => a.packed::<TERMS, R>(rows, &terms, left, threads),
                };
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
    /// A block as it is stored, if a microkernel of `N` rows can read that.
    fn in_place<const N: usize>(&self, rows: &Range<usize>, terms: &Range<usize>) -> Option<OperandBlock<'_, N>> {
        let words = E::as_f32(self.elements)?;
        let is_readable = N <= STRIDED_ROWS && self.depth_stride == 1 && rows.end >= N;
        is_readable.then(|| OperandBlock {
            words: &words[terms.start..],
            order: WordOrder::RowMajor { row_stride: self.row_stride },
            rows: rows.clone(),
            depth: terms.len(),
        })
    }

    /// Packs a block of rows and terms into `buffer`, one chunk of rows per work item.
    fn packed<'r, const TERMS: usize, const N: usize>(
        &self,
        rows: Range<usize>,
        terms: &Range<usize>,
        buffer: &'r mut [[f32; N]],
        threads: Threads,
    ) -> OperandBlock<'r, N> {
        let depth = terms.len().div_ceil(TERMS);
        let shared = SharedSlice::new(buffer);
        let chunk_len = CHUNK / N * depth;
        threads.for_each(rows.len().div_ceil(CHUNK), |i| {
            // SAFETY: each work item has its own part of the buffer.
            let buffer = unsafe { shared.slice(i * chunk_len, chunk_len) };
            self.pack::<TERMS, N>(chunk(&rows, i), terms, buffer);
        });
        OperandBlock { words: buffer.as_flattened(), order: WordOrder::Packed { first_row: rows.start }, rows, depth }
    }
}

/// Rows of an operand, which a microkernel reads `N` at a time for `depth` steps.
struct OperandBlock<'r, const N: usize> {
    words: &'r [f32],
    order: WordOrder,
    rows: Range<usize>,
    depth: usize,
}

#[derive(Clone, Copy)]
enum WordOrder {
    /// Consecutive panels, from this row on.
    Packed { first_row: usize },
    /// The operand's own storage, from its row 0 on.
    RowMajor { row_stride: usize },
}

/// The address and strides of a panel.
struct PanelView {
    rows: Range<usize>,
    depth: usize,
    start: *const f32,
    row_stride: usize,
    step: usize,
    /// Leading rows that belong to the previous panel.
    overlap: usize,
}

impl<const N: usize> OperandBlock<'_, N> {
    fn chunks(&self) -> usize {
        self.rows.len().div_ceil(CHUNK)
    }

    fn chunk(&self, i: usize) -> Self {
        OperandBlock { rows: chunk(&self.rows, i), ..*self }
    }

    fn panels(&self) -> impl Iterator<Item = PanelView> {
        let depth = self.depth;
        ranges(self.rows.clone(), N).map(move |rows| match self.order {
            WordOrder::Packed { first_row } => PanelView {
                start: self.words[(rows.start - first_row) * depth..].as_ptr(),
                row_stride: 1,
                step: N,
                overlap: 0,
                rows,
                depth,
            },
            // Storage has no padding rows, so a partial panel starts earlier.
            WordOrder::RowMajor { row_stride } => PanelView {
                start: self.words[(rows.end - N) * row_stride..].as_ptr(),
                row_stride,
                step: 1,
                overlap: N - rows.len(),
                rows,
                depth,
            },
        })
    }
}

/// A GEMM's output, with the microkernel that computes it.
struct Output<'a, const R: usize, const C: usize> {
    kernel: Microkernel<R, C>,
    /// The addend; none for zeros.
    from: Option<Reals<'a>>,
    to: Reals<'a>,
    pitch: usize,
}

impl<const R: usize, const C: usize> Output<'_, R, C> {
    /// Computes the output block of these rows and columns, which no other thread writes.
    ///
    /// The panel of the outer loop stays in the L1 cache, and each of its tiles prefetches a part of the next one.
    fn add(&self, left: &OperandBlock<R>, right: &OperandBlock<C>) {
        match left.order {
            WordOrder::Packed { .. } => {
                for b in right.panels() {
                    for (part, a) in left.panels().enumerate() {
                        self.add_tile(&a, &b, b.start.wrapping_add((C + part) * b.depth));
                    }
                }
            }
            WordOrder::RowMajor { row_stride } => {
                for a in left.panels() {
                    let next_panel_row = |row: usize| a.start.wrapping_add((R + row) * row_stride);
                    // A narrow output has fewer tiles than a panel has rows.
                    for row in right.rows.len().div_ceil(C)..R {
                        prefetch(next_panel_row(row), a.depth);
                    }
                    for (row, b) in right.panels().enumerate() {
                        self.add_tile(&a, &b, next_panel_row(row));
                    }
                }
            }
        }
    }

    /// Computes the tile of two panels. See [`Tile::upcoming`].
    #[inline(always)]
    fn add_tile(&self, a: &PanelView, b: &PanelView, upcoming: *const f32) {
        let Microkernel(compute) = self.kernel;
        let tile = |from: *const f32, to: *mut f32, pitch: usize| Tile {
            a: a.start,
            a_row_stride: a.row_stride,
            a_step: a.step,
            b: b.start,
            b_step: b.step,
            depth: a.depth,
            from,
            to,
            pitch,
            upcoming,
        };

        let rows = &a.rows;
        let columns = &b.rows;
        let corner = rows.start * self.pitch + columns.start;
        // The addend as the microkernel takes it: null for zeros, and `None` for bf16, which it cannot read.
        let from = match self.from {
            None => Some(std::ptr::null_mut()),
            Some(Reals::F32(from)) => Some(from.pointer(corner)),
            Some(Reals::Bf16(_)) => None,
        };

        // SAFETY: the tile lies in the output. An edge tile, or one in bf16, is computed in a temporary.
        unsafe {
            if let (Some(from), Reals::F32(to)) = (from, self.to)
                && (rows.len(), columns.len()) == (R, C)
            {
                return compute(&tile(from, to.pointer(corner), self.pitch));
            }

            let mut sums = [[0f32; C]; R];
            for r in 0..rows.len() {
                self.to.prefetch(corner + r * self.pitch);
            }
            compute(&tile(std::ptr::null(), sums.as_mut_ptr().cast(), C));

            let rows = sums[a.overlap..][..rows.len()].iter_mut();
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

fn chunk(rows: &Range<usize>, i: usize) -> Range<usize> {
    rows.start + i * CHUNK..rows.end.min(rows.start + (i + 1) * CHUNK)
}

/// Splits a range into parts of length `len`; the last may be shorter.
pub(crate) fn ranges(range: Range<usize>, len: usize) -> impl Iterator<Item = Range<usize>> {
    let end = range.end;
    range.step_by(len).map(move |start| start..end.min(start + len))
}
