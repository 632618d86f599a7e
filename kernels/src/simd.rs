//! SIMD dispatch: one source, compiled for several instruction sets.
//!
//! A kernel's body is an inlined generic function over `FMA`. [`dispatch!`] compiles it again for AVX2 and for
//! AVX-512, with identical results, and picks at run time, so a binary built for any x86-64 uses the wide units where they exist.

use std::ops::Range;

/// `a·b + c`, fused where the instruction set fuses.
#[inline(always)]
pub(crate) fn madd<const FMA: bool>(a: f32, b: f32, c: f32) -> f32 {
    if FMA { a.mul_add(b, c) } else { a * b + c }
}

/// AArch64 always fuses; other targets only where detected.
pub(crate) const BASELINE_FMA: bool = cfg!(target_arch = "aarch64");

/// Whether the AVX2 variant of a kernel may run here.
#[cfg(target_arch = "x86_64")]
#[inline]
pub(crate) fn avx2() -> bool {
    is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma")
}

/// Prefetches `len` elements, where rows are too short for the hardware prefetcher.
#[inline(always)]
pub(crate) fn prefetch<E>(start: *const E, len: usize) {
    #[cfg(target_arch = "x86_64")]
    for line in (0..len * size_of::<E>()).step_by(64) {
        use std::arch::x86_64::{_MM_HINT_T1, _mm_prefetch};
        // SAFETY: any address may be prefetched.
        unsafe { _mm_prefetch::<_MM_HINT_T1>(start.cast::<i8>().wrapping_add(line)) };
    }
    let _ = (start, len);
}

/// Splits `0..len` into short runs. Before each run, it prefetches later elements of every stream. Hardware prefetchers
/// stop at page boundaries, which halves the bandwidth of one core.
#[inline(always)]
pub(crate) fn streamed<E, const N: usize>(streams: [*const E; N], len: usize) -> impl Iterator<Item = Range<usize>> {
    const RUN: usize = 128;
    const AHEAD_BYTES: usize = 2048;
    (0..len).step_by(RUN).map(move |offset| {
        for stream in streams {
            prefetch(stream.wrapping_add(offset).wrapping_byte_add(AHEAD_BYTES), RUN);
        }
        offset..len.min(offset + RUN)
    })
}

/// Defines `fn name(args)` that runs `body::<FMA>(args)` compiled for the best instruction set at hand.
macro_rules! dispatch {
    ($(#[$doc:meta])* $vis:vis fn $name:ident($($arg:ident: $ty:ty),* $(,)?) $(-> $ret:ty)? = $body:ident) => {
        $(#[$doc])*
        #[inline]
        $vis fn $name($($arg: $ty),*) $(-> $ret)? {
            #[cfg(target_arch = "x86_64")]
            {
                #[target_feature(enable = "avx2,fma")]
                fn with_avx2($($arg: $ty),*) $(-> $ret)? {
                    $body::<true>($($arg),*)
                }
                #[target_feature(enable = "avx512f,avx512bw,fma")]
                fn with_avx512($($arg: $ty),*) $(-> $ret)? {
                    $body::<true>($($arg),*)
                }
                if $crate::avx512::is_available() {
                    // SAFETY: the CPU has the features that `with_avx512` is compiled for.
                    return unsafe { with_avx512($($arg),*) };
                } else if $crate::simd::avx2() {
                    // SAFETY: the CPU has the features that `with_avx2` is compiled for.
                    return unsafe { with_avx2($($arg),*) };
                }
            }
            $body::<{ $crate::simd::BASELINE_FMA }>($($arg),*)
        }
    };
}
pub(crate) use dispatch;
