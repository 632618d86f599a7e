//! GEMM microkernels: an output tile stays in registers while two packed panels stream by.

use tch::Kind;

use crate::simd::{BASELINE_FMA, madd};

/// `to[r][c] = from[r][c] + Σ_k a[k][r] · b[k][c]`, summed in the order of `k`; a null `from` stands for zeros. The factors are
/// [packed words](super::pack).
///
/// # Safety
/// `from` and `to` point at `R` rows of `C` elements, `pitch` apart, and the CPU has the microkernel's instructions.
pub(super) type Microkernel<const R: usize, const C: usize> =
    unsafe fn(a: &[[f32; R]], b: &[[f32; C]], from: *const f32, to: *mut f32, pitch: usize);

/// A portable [`Microkernel`].
pub(super) unsafe fn plain<const R: usize, const C: usize>(
    a: &[[f32; R]],
    b: &[[f32; C]],
    from: *const f32,
    to: *mut f32,
    pitch: usize,
) {
    let mut sums = [[0f32; C]; R];
    for (a, b) in a.iter().zip(b) {
        for (sums, a) in sums.iter_mut().zip(a) {
            for (sum, b) in sums.iter_mut().zip(b) {
                *sum = madd::<BASELINE_FMA>(*a, *b, *sum);
            }
        }
    }

    for (r, sums) in sums.iter().enumerate() {
        // SAFETY: the caller's promise.
        unsafe { store(sums, from, to, r * pitch) };
    }
}

/// Writes one row of a tile.
///
/// # Safety
/// `from`, unless null, and `to` have `sums.len()` elements from `first` on.
#[inline(always)]
unsafe fn store(sums: &[f32], from: *const f32, to: *mut f32, first: usize) {
    for (at, sum) in (first..first + sums.len()).zip(sums) {
        // SAFETY: the caller's promise.
        unsafe { *to.add(at) = if from.is_null() { *sum } else { *from.add(at) + sum } };
    }
}

/// A [`Microkernel`] that is two vectors wide.
macro_rules! vector_tile {
    ($name:ident, $features:literal, $rows:literal, $lanes:literal, $broadcast:ident, $load:ident, $store:ident, $add:ident, $madd:path) => {
        #[cfg(target_arch = "x86_64")]
        #[target_feature(enable = $features)]
        pub(super) unsafe fn $name(
            a: &[[f32; $rows]],
            b: &[[f32; 2 * $lanes]],
            from: *const f32,
            to: *mut f32,
            pitch: usize,
        ) {
            use std::arch::x86_64::*;
            let mut sums = [[$broadcast(0.0); 2]; $rows];
            // SAFETY: a step of `b` is two vectors; the rest is the caller's promise.
            unsafe {
                for r in 0..$rows {
                    _mm_prefetch::<_MM_HINT_T0>(to.add(pitch.wrapping_mul(r)).cast());
                }

                for (a, b) in a.iter().zip(b) {
                    let b = [$load(b.as_ptr()), $load(b.as_ptr().add($lanes))];
                    for r in 0..$rows {
                        let a = $broadcast(a[r]);
                        sums[r] = [$madd(a, b[0], sums[r][0]), $madd(a, b[1], sums[r][1])];
                    }
                }
                for r in 0..$rows {
                    for half in 0..2 {
                        let at = pitch.wrapping_mul(r).wrapping_add(half * $lanes);
                        let mut sum = sums[r][half];
                        if !from.is_null() {
                            sum = $add($load(from.add(at)), sum);
                        }
                        $store(to.add(at), sum);
                    }
                }
            }
        }
    };
}

vector_tile! { avx2, "avx2,fma", 6, 8, _mm256_set1_ps, _mm256_loadu_ps, _mm256_storeu_ps, _mm256_add_ps, _mm256_fmadd_ps }
vector_tile! { avx512, "avx512f", 12, 16, _mm512_set1_ps, _mm512_loadu_ps, _mm512_storeu_ps, _mm512_add_ps, _mm512_fmadd_ps }
vector_tile! { avx512_bf16, "avx512f,avx512bf16", 12, 16, _mm512_set1_ps, _mm512_loadu_ps, _mm512_storeu_ps, _mm512_add_ps, crate::avx512::madd::<2> }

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
