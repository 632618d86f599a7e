//! A product in blocks (Goto and van de Geijn, 2008): both factors are packed into panels in f32, then tiles are computed
//! from the panels. The order of a sum depends on its length alone, not on threads nor on the lines beside it.

use std::cell::Cell;
use std::ops::Range;

use super::tile::{self, Tile};
use crate::linear::tile::Element;
use crate::parallel::{self, Shared};

/// Terms of a sum per block: a panel stays in the first-level cache.
const DEPTH: usize = 320;
/// Lines of a factor per block: its panels stay in the last-level cache.
const LINES: usize = 3072;
/// Lines of a factor per piece of work; a multiple of every tile's sides.
const PIECE: usize = 96;
/// Multiplications below which other threads take longer to wake than they would help.
const SMALL: usize = 1 << 21;
/// Numbers in a line of the cache.
const ALIGNED: usize = 16;

thread_local! {
    /// The room for panels, kept between products.
    static ROOM: Cell<Vec<f32>> = const { Cell::new(Vec::new()) };
}

/// A matrix `[lines, depth]`. One of its strides is 1.
#[derive(Clone, Copy)]
pub(crate) struct Factor<'a, E> {
    pub(super) elements: &'a [E],
    pub(super) lines: usize,
    pub(super) depth: usize,
    /// From line to line.
    pub(super) across: usize,
    /// Within a line.
    pub(super) along: usize,
}

/// What a product is added to.
#[derive(Clone, Copy)]
pub(crate) enum Onto<'a> {
    Zeros,
    Itself,
    These(&'a [f32]),
}

/// Who computes a product.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Threads {
    Caller,
    All,
}

/// `out = onto + a · bᵀ`, row-major `[a.lines, b.lines]`. No size is 0.
pub(crate) fn multiply<E: Element>(
    a: Factor<E>,
    b: Factor<E>,
    onto: Onto,
    out: &mut [f32],
    threads: Threads,
) {
    // SAFETY: each tile is taken only where the processor has its instructions.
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
/// The processor has the instructions of `tile`.
pub(super) unsafe fn multiply_by<E: Element, const R: usize, const C: usize>(
    tile: Tile<R, C>,
    (a, b): (Factor<E>, Factor<E>),
    onto: Onto,
    out: &mut [f32],
    threads: Threads,
) {
    assert_eq!((a.depth, a.lines * b.lines), (b.depth, out.len()));
    assert!(!matches!(onto, Onto::These(start) if start.len() != out.len()));
    let threads = if out.len() * a.depth < SMALL {
        Threads::Caller
    } else {
        threads
    };
    let size = |f: &Factor<E>| f.lines.min(LINES).next_multiple_of(PIECE) * f.depth.min(DEPTH);
    let mut room = ROOM.take();
    room.resize(room.len().max(size(&a) + size(&b) + ALIGNED), 0.0);
    let first = room.as_ptr().align_offset(ALIGNED * size_of::<f32>());
    let (left, right) = room[first..].split_at_mut(size(&a));
    let (left, right) = (left.as_chunks_mut::<R>().0, right.as_chunks_mut::<C>().0);
    let mut sums = Sums {
        tile,
        onto,
        out: Shared::new(out),
        pitch: b.lines,
    };
    let mut all = || {
        for terms in cut(0..a.depth, a.depth.div_ceil(a.depth.div_ceil(DEPTH))) {
            for rows in cut(0..a.lines, LINES) {
                let left = a.packed(rows, &terms, left, threads);
                for columns in cut(0..b.lines, LINES) {
                    let right = b.packed(columns, &terms, right, threads);
                    let across = right.pieces();
                    threads.each(left.pieces() * across, |i| {
                        sums.add(&left.piece(i / across), &right.piece(i % across))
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
    ROOM.set(room);
}

impl Threads {
    fn each(self, pieces: usize, work: impl Fn(usize) + Sync) {
        match self {
            Threads::Caller => (0..pieces).for_each(work),
            Threads::All => parallel::for_each(pieces, work),
        }
    }
}

impl<'a, E: Element> Factor<'a, E> {
    /// Lines of `depth` elements, one after another.
    pub(crate) fn rows(elements: &'a [E], depth: usize) -> Self {
        Factor {
            elements,
            lines: elements.len() / depth,
            depth,
            across: depth,
            along: 1,
        }
    }

    /// The transpose of [`Factor::rows`].
    pub(crate) fn columns(elements: &'a [E], lines: usize) -> Self {
        Factor {
            elements,
            lines,
            depth: elements.len() / lines,
            across: 1,
            along: lines,
        }
    }

    /// `self · otherᵀ`, by the calling thread.
    pub(crate) fn times(self, other: Factor<E>) -> Vec<f32> {
        let mut out = vec![0.0; self.lines * other.lines];
        multiply(self, other, Onto::Zeros, &mut out, Threads::Caller);
        out
    }

    fn packed<'r, const N: usize>(
        &self,
        lines: Range<usize>,
        terms: &Range<usize>,
        room: &'r mut [[f32; N]],
        threads: Threads,
    ) -> Panels<'r, N> {
        let (shared, each) = (Shared::new(room), PIECE / N * terms.len());
        threads.each(lines.len().div_ceil(PIECE), |i| {
            // SAFETY: each piece has its own part of the room.
            let room = unsafe { shared.slice(i * each, each) };
            if self.along == 1 {
                self.pack_rows(piece(&lines, i), terms, room);
            } else {
                self.pack_columns(piece(&lines, i), terms, room);
            }
        });
        Panels {
            steps: room,
            lines,
            depth: terms.len(),
        }
    }

    fn pack_rows<const N: usize>(
        &self,
        lines: Range<usize>,
        terms: &Range<usize>,
        room: &mut [[f32; N]],
    ) {
        for (lines, panel) in cut(lines, N).zip(room.chunks_exact_mut(terms.len())) {
            // Past the end the last line stands again; what is computed of it is dropped.
            let row = |n: usize| {
                &self.elements[(lines.start + n).min(lines.end - 1) * self.across..][terms.clone()]
            };
            let rows: [&[E]; N] = std::array::from_fn(row);
            rows.iter()
                .for_each(|row| prefetch(row.as_ptr().wrapping_add(N * self.across), row.len()));
            for (k, step) in panel.iter_mut().enumerate() {
                for (to, row) in step.iter_mut().zip(rows) {
                    // SAFETY: a row has as many terms as the panel has steps.
                    *to = unsafe { row.get_unchecked(k) }.value();
                }
            }
        }
    }

    fn pack_columns<const N: usize>(
        &self,
        lines: Range<usize>,
        terms: &Range<usize>,
        room: &mut [[f32; N]],
    ) {
        let depth = terms.len();
        for (k, term) in terms.clone().enumerate() {
            let row = &self.elements[term * self.along..][lines.clone()];
            prefetch(row.as_ptr().wrapping_add(AHEAD * self.along), row.len());
            let (whole, rest) = row.as_chunks::<N>();
            for (panel, step) in whole.iter().enumerate() {
                room[panel * depth + k] = step.map(E::value);
            }
            if !rest.is_empty() {
                room[whole.len() * depth + k] =
                    std::array::from_fn(|n| rest.get(n).map_or(0.0, |x| x.value()));
            }
        }
    }
}

/// Lines of a factor, `N` side by side in each panel of `depth` steps.
struct Panels<'r, const N: usize> {
    steps: &'r [[f32; N]],
    lines: Range<usize>,
    depth: usize,
}

impl<const N: usize> Panels<'_, N> {
    fn pieces(&self) -> usize {
        self.lines.len().div_ceil(PIECE)
    }

    fn piece(&self, i: usize) -> Self {
        Panels {
            steps: &self.steps[i * PIECE / N * self.depth..],
            lines: piece(&self.lines, i),
            depth: self.depth,
        }
    }

    fn each(&self) -> impl Iterator<Item = (Range<usize>, &[[f32; N]])> {
        cut(self.lines.clone(), N).zip(self.steps.chunks_exact(self.depth))
    }
}

/// The result of a product, with the tile that computes it.
struct Sums<'a, const R: usize, const C: usize> {
    tile: Tile<R, C>,
    onto: Onto<'a>,
    out: Shared<'a, f32>,
    pitch: usize,
}

impl<const R: usize, const C: usize> Sums<'_, R, C> {
    /// Computes the rectangle of these lines, which no other thread has.
    fn add(&self, left: &Panels<R>, right: &Panels<C>) {
        for (columns, b) in right.each() {
            for (rows, a) in left.each() {
                let corner = rows.start * self.pitch + columns.start;
                let to = self.out.pointer(corner);
                let from = match self.onto {
                    Onto::Zeros => std::ptr::null(),
                    Onto::Itself => to,
                    Onto::These(start) => start[corner..].as_ptr(),
                };
                // SAFETY: the rectangle lies in the result, and a tile that would reach beyond it is computed aside.
                unsafe {
                    if (rows.len(), columns.len()) == (R, C) {
                        (self.tile)(a, b, from, to, self.pitch);
                        continue;
                    }
                    let mut aside = [[0f32; C]; R];
                    (self.tile)(a, b, std::ptr::null(), aside.as_mut_ptr().cast(), C);
                    for (r, sums) in aside[..rows.len()].iter().enumerate() {
                        tile::store(&sums[..columns.len()], from, to, r * self.pitch);
                    }
                }
            }
        }
    }
}

/// Rows by which memory is asked before it is packed.
const AHEAD: usize = 4;

/// Asks for elements that are packed soon: rows are too short for the processor to guess them.
#[inline(always)]
fn prefetch<E>(start: *const E, len: usize) {
    #[cfg(target_arch = "x86_64")]
    for line in (0..len * size_of::<E>()).step_by(64) {
        use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
        // SAFETY: any address may be asked for.
        unsafe { _mm_prefetch::<_MM_HINT_T1>(start.cast::<i8>().wrapping_add(line)) };
    }
    let _ = (start, len);
}

fn piece(lines: &Range<usize>, i: usize) -> Range<usize> {
    lines.start + i * PIECE..lines.end.min(lines.start + (i + 1) * PIECE)
}

/// A range in parts of one length; the last may be shorter.
pub(crate) fn cut(all: Range<usize>, len: usize) -> impl Iterator<Item = Range<usize>> {
    let end = all.end;
    all.step_by(len)
        .map(move |start| start..end.min(start + len))
}
