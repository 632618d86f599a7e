//! GEMM microkernels: an output tile stays in registers while its two factors stream by.

use tch::Kind;

use crate::simd::{BASELINE_FMA, madd};

/// Rows of the tallest tile that can read `a` with a row stride. More rows would need more address registers than there are.
pub(super) const STRIDED_ROWS: usize = 6;

/// The work of a microkernel: `to[r][c] = from[r][c] + Σ_k a[r][k] · b[k][c]`, summed in the order of `k`.
///
/// The factors are [words](super::pack), and all strides count words.
pub(super) struct Tile {
    pub a: *const f32,
    /// The stride of `r`, which is 1 in a tile of more than [`STRIDED_ROWS`] rows.
    pub a_row_stride: usize,
    /// The stride of `k`.
    pub a_step: usize,
    pub b: *const f32,
    pub b_step: usize,
    pub depth: usize,
    /// Null stands for zeros.
    pub from: *const f32,
    pub to: *mut f32,
    /// The stride of `r` in `from` and `to`.
    pub pitch: usize,
    /// The start of `depth` words that are prefetched meanwhile. It may be any address.
    pub upcoming: *const f32,
}

/// A function that computes a tile of `R` rows and `C` columns.
///
/// # Safety
/// All elements of the [`Tile`] are valid, and the CPU has the microkernel's instructions.
#[derive(Clone, Copy)]
pub(super) struct Microkernel<const R: usize, const C: usize>(pub unsafe fn(&Tile));

impl<const R: usize, const C: usize> Microkernel<R, C> {
    pub const PORTABLE: Self = Microkernel(portable::<R, C>);
}

unsafe fn portable<const R: usize, const C: usize>(tile: &Tile) {
    let mut sums = [[0f32; C]; R];
    let mut a = tile.a;
    let mut b = tile.b;
    crate::simd::prefetch(tile.upcoming, tile.depth);

    // SAFETY: the promise of a `Microkernel`'s caller.
    unsafe {
        for _ in 0..tile.depth {
            for (r, sums) in sums.iter_mut().enumerate() {
                let a = *a.add(tile.a_row_stride.wrapping_mul(r));
                for (sum, b) in sums.iter_mut().zip(&*b.cast::<[f32; C]>()) {
                    *sum = madd::<BASELINE_FMA>(a, *b, *sum);
                }
            }
            a = a.wrapping_add(tile.a_step);
            b = b.wrapping_add(tile.b_step);
        }

        for (r, sums) in sums.into_iter().enumerate() {
            for (at, sum) in (r * tile.pitch..).zip(sums) {
                *tile.to.add(at) = if tile.from.is_null() { sum } else { *tile.from.add(at) + sum };
            }
        }
    }
}

/// The address of each row of `a`.
#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn row_addresses<const R: usize>(a: *const f32, row_stride: usize) -> [*const f32; R] {
    if R > STRIDED_ROWS {
        return std::array::from_fn(|r| a.wrapping_add(r));
    }
    // A compiler that sees the stride derives each address from the previous one, in every step.
    std::hint::black_box(std::array::from_fn(|r| a.wrapping_add(row_stride.wrapping_mul(r))))
}

/// Defines a function that returns a [`Microkernel`] that is so many vectors wide.
macro_rules! vector_tile {
    ($name:ident, $features:literal, $vectors:literal x $lanes:literal, $broadcast:ident, $load:ident, $store:ident, $add:ident, $madd:path) => {
        #[cfg(target_arch = "x86_64")]
        pub(super) fn $name<const R: usize>() -> Microkernel<R, { $vectors * $lanes }> {
            #[target_feature(enable = $features)]
            unsafe fn compute<const R: usize>(tile: &Tile) {
                use std::arch::x86_64::*;
                let &Tile { a, a_row_stride, a_step, mut b, b_step, depth, from, to, pitch, upcoming } = tile;
                let rows = row_addresses::<R>(a, a_row_stride);
                let mut sums = [[$broadcast(0.0); $vectors]; R];

                // SAFETY: the promise of a `Microkernel`'s caller.
                unsafe {
                    for r in 0..R {
                        _mm_prefetch::<_MM_HINT_T0>(to.add(pitch.wrapping_mul(r)).cast());
                    }

                    let mut offset = 0;
                    for k in 0..depth {
                        _mm_prefetch::<_MM_HINT_T1>(upcoming.wrapping_add(k).cast());
                        let mut columns = [$broadcast(0.0); $vectors];
                        for v in 0..$vectors {
                            columns[v] = $load(b.add(v * $lanes));
                        }
                        for r in 0..R {
                            let a = $broadcast(*rows[r].add(offset));
                            for v in 0..$vectors {
                                sums[r][v] = $madd(a, columns[v], sums[r][v]);
                            }
                        }
                        offset = a_step.wrapping_add(offset);
                        b = b.wrapping_add(b_step);
                    }

                    for r in 0..R {
                        for v in 0..$vectors {
                            let at = pitch.wrapping_mul(r).wrapping_add(v * $lanes);
                            let mut sum = sums[r][v];
                            if !from.is_null() {
                                sum = $add($load(from.add(at)), sum);
                            }
                            $store(to.add(at), sum);
                        }
                    }
                }
            }
            Microkernel(compute::<R>)
        }
    };
}

vector_tile! { avx2, "avx2,fma", 2 x 8, _mm256_set1_ps, _mm256_loadu_ps, _mm256_storeu_ps, _mm256_add_ps, _mm256_fmadd_ps }
vector_tile! { avx512, "avx512f", 2 x 16, _mm512_set1_ps, _mm512_loadu_ps, _mm512_storeu_ps, _mm512_add_ps, _mm512_fmadd_ps }
vector_tile! { avx512_wide, "avx512f", 4 x 16, _mm512_set1_ps, _mm512_loadu_ps, _mm512_storeu_ps, _mm512_add_ps, _mm512_fmadd_ps }
vector_tile! { avx512_bf16, "avx512f,avx512bf16", 2 x 16, _mm512_set1_ps, _mm512_loadu_ps, _mm512_storeu_ps, _mm512_add_ps, crate::avx512::madd::<2> }

/// Whether our GEMM beats libtorch's for this dtype. Only libtorch uses Intel's AMX tiles.
#[cfg(target_arch = "x86_64")]
pub(super) fn beats_library(kind: Kind) -> bool {
    static HAS_AMX_BF16: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {
        // `is_x86_feature_detected!` does not know AMX in stable Rust.
        // SAFETY: every CPU with AVX2 has this leaf.
        #[allow(unused_unsafe)] // The function is safe in newer versions of Rust.
        let features = unsafe { std::arch::x86_64::__cpuid_count(7, 0) };
        features.edx >> 22 & 1 == 1
    });
    crate::simd::avx2() && (kind == Kind::Float || kind == Kind::BFloat16 && !*HAS_AMX_BF16)
}

#[cfg(not(target_arch = "x86_64"))]
pub(super) fn beats_library(_: Kind) -> bool {
    false
}
