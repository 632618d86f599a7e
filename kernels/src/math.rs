//! Vectorisable elementary functions: exp, ln, SiLU, GELU, their derivatives, and reductions.

use half::bf16;

use crate::simd::madd;

const LOG2_E: f32 = std::f32::consts::LOG2_E;
/// ln 2 in two parts: the first has few bits, so that `n · LN2_HIGH` is exact.
const LN2_HIGH: f32 = 0.693_359_4;
const LN2_LOW: f32 = -2.121_944_4e-4;
/// Adding this rounds to the nearest integer and leaves it in the low bits.
const ROUND: f32 = 12_582_912.0;
/// Inputs below this give 0, since the result would be subnormal.
const UNDERFLOW: f32 = -87.33;

/// 2 √(2/π).
const GELU_SCALE: f32 = 1.595_769;

/// e^x for x ≤ 88, within 2 ulp; 0 below −87.33.
#[inline(always)]
pub(crate) fn exp<const FMA: bool>(x: f32) -> f32 {
    // Range reduction: x = n · ln 2 + r, so e^x = 2ⁿ · e^r.
    let clamped = if x < UNDERFLOW { UNDERFLOW } else { x };
    let shifted = madd::<FMA>(clamped, LOG2_E, ROUND);
    let n = shifted - ROUND;
    let r = madd::<FMA>(n, -LN2_HIGH, clamped);
    let r = madd::<FMA>(n, -LN2_LOW, r);

    // Minimax polynomial of (e^r − 1 − r) / r² on |r| ≤ ln 2 / 2.
    let p = 1.987_569_1e-4;
    let p = madd::<FMA>(p, r, 1.398_2e-3);
    let p = madd::<FMA>(p, r, 8.333_452e-3);
    let p = madd::<FMA>(p, r, 4.166_579_6e-2);
    let p = madd::<FMA>(p, r, 1.666_666_5e-1);
    let p = madd::<FMA>(p, r, 0.5);
    let y = madd::<FMA>(p, r * r, r) + 1.0;

    // 2ⁿ, built from its exponent bits.
    let power = shifted.to_bits().wrapping_sub(ROUND.to_bits()).wrapping_add(127) << 23;
    let y = y * f32::from_bits(power);
    if x < UNDERFLOW { 0.0 } else { y }
}

/// e^x for any x, within 5 ulp. It overflows and underflows where `f32::exp` does.
#[inline(always)]
pub(crate) fn exp_unbounded<const FMA: bool>(x: f32) -> f32 {
    let root = exp::<FMA>(if x > 176.0 { 88.0 } else { 0.5 * x });
    root * root
}

/// The natural logarithm, within 2 ulp. Zero, negative, subnormal and infinite inputs give what `f32::ln` does.
#[inline(always)]
pub(crate) fn ln<const FMA: bool>(x: f32) -> f32 {
    // Range reduction: x = 2ⁿ · m with √½ ≤ m < √2.
    let is_subnormal = x < f32::MIN_POSITIVE;
    let normal = if is_subnormal { x * 8_388_608.0 } else { x };
    let exponent = normal.to_bits().wrapping_sub(std::f32::consts::FRAC_1_SQRT_2.to_bits()) as i32 >> 23;
    let m = f32::from_bits(normal.to_bits().wrapping_sub((exponent << 23) as u32));
    let n = exponent as f32 - if is_subnormal { 23.0 } else { 0.0 };

    // ln m = 2 atanh s, whose series converges quickly, since |s| < 0.172.
    let s = (m - 1.0) / (m + 1.0);
    let p = madd::<FMA>(2.0 / 9.0, s * s, 2.0 / 7.0);
    let p = madd::<FMA>(p, s * s, 2.0 / 5.0);
    let p = madd::<FMA>(p, s * s, 2.0 / 3.0);
    let y = madd::<FMA>(n, LN2_HIGH, madd::<FMA>(n, LN2_LOW, madd::<FMA>(p * s, s * s, 2.0 * s)));

    let y = if x < f32::INFINITY { y } else { x };
    let y = if x == 0.0 { f32::NEG_INFINITY } else { y };
    if x < 0.0 { f32::NAN } else { y }
}

/// ln(1 + e^x), and its derivative σ(x).
#[inline(always)]
pub(crate) fn softplus<const FMA: bool>(x: f32) -> (f32, f32) {
    let small = exp::<FMA>(-x.abs());
    let rounded = 1.0 + small;
    // The second term restores what the rounding of the sum has lost.
    let rest = ln::<FMA>(rounded) + (small - (rounded - 1.0)) / rounded;
    if x > 0.0 { (x + rest, 1.0 / rounded) } else { (rest, small / rounded) }
}

/// tanh x, with an absolute error of about 1e-7.
#[inline(always)]
pub(crate) fn tanh<const FMA: bool>(x: f32) -> f32 {
    let small = exp::<FMA>(-2.0 * x.abs());
    ((1.0 - small) / (1.0 + small)).copysign(x)
}

/// The nearest bf16, ties to even. Unlike `bf16::from_f32` it has no branches, so loops over it vectorise.
#[inline(always)]
pub(crate) fn round_to_bf16(x: f32) -> bf16 {
    let bits = x.to_bits();
    let rounded = bits.wrapping_add(0x7fff + (bits >> 16 & 1));
    let quiet_nan = bits | 0x40_0000;
    bf16::from_bits((if x.is_nan() { quiet_nan } else { rounded } >> 16) as u16)
}

/// Σ term(a, b) over two slices of one length, in an order that vectorises.
#[inline(always)]
pub(crate) fn sum_of(a: &[f32], b: &[f32], term: impl Fn(f32, f32) -> f32) -> f32 {
    let (a, a_rest) = a.as_chunks::<16>();
    let (b, b_rest) = b.as_chunks::<16>();
    let mut sums = [0f32; 16];
    for (a, b) in a.iter().zip(b) {
        for lane in 0..16 {
            sums[lane] += term(a[lane], b[lane]);
        }
    }

    let rest: f32 = a_rest.iter().zip(b_rest).map(|(a, b)| term(*a, *b)).sum();
    sums.iter().sum::<f32>() + rest
}

/// The maximum, ignoring NaN.
#[inline(always)]
pub(crate) fn largest(x: &[f32]) -> f32 {
    let larger = |top: f32, x: &f32| if *x > top { *x } else { top };
    let (whole, rest) = x.as_chunks::<16>();
    let mut tops = [f32::NEG_INFINITY; 16];
    for x in whole {
        for lane in 0..16 {
            tops[lane] = larger(tops[lane], &x[lane]);
        }
    }
    tops.iter().chain(rest).fold(f32::NEG_INFINITY, larger)
}

/// SiLU: x · σ(x).
#[inline(always)]
pub(crate) fn silu<const FMA: bool>(x: f32) -> f32 {
    // Past ±80 the sigmoid is 0 or 1 in f32.
    let bounded = x.clamp(-80.0, 80.0);
    x / (1.0 + exp::<FMA>(-bounded))
}

/// GELU in its tanh approximation, using ½ (1 + tanh u) = σ(2u).
#[inline(always)]
pub(crate) fn gelu_tanh<const FMA: bool>(x: f32) -> f32 {
    let u = GELU_SCALE * (x + 0.044_715 * x * x * x);
    let bounded = u.clamp(-80.0, 80.0);
    x / (1.0 + exp::<FMA>(-bounded))
}

/// The derivative of [`silu`].
#[inline(always)]
pub(crate) fn silu_grad<const FMA: bool>(x: f32) -> f32 {
    sigmoid_times_grad::<FMA>(x, x, 1.0)
}

/// The derivative of [`gelu_tanh`].
#[inline(always)]
pub(crate) fn gelu_tanh_grad<const FMA: bool>(x: f32) -> f32 {
    let u = GELU_SCALE * (x + 0.044_715 * x * x * x);
    sigmoid_times_grad::<FMA>(x, u, GELU_SCALE * (1.0 + 3.0 * 0.044_715 * x * x))
}

/// The derivative of x · σ(u), given that of u.
#[inline(always)]
fn sigmoid_times_grad<const FMA: bool>(x: f32, u: f32, d_u: f32) -> f32 {
    let sigmoid = 1.0 / (1.0 + exp::<FMA>(-u.clamp(-80.0, 80.0)));
    sigmoid * (1.0 + x * (1.0 - sigmoid) * d_u)
}

/// The derivative of [`gelu`]: Φ(x) + x · φ(x).
#[inline(always)]
pub(crate) fn gelu_grad<const FMA: bool>(x: f32) -> f32 {
    normal_cdf::<FMA>(x) + x * GELU_SCALE / 4.0 * exp::<FMA>(-0.5 * x * x)
}

/// Exact GELU: x · Φ(x).
#[inline(always)]
pub(crate) fn gelu<const FMA: bool>(x: f32) -> f32 {
    x * normal_cdf::<FMA>(x)
}

/// Φ(x), the distribution function of the standard normal, with an absolute error below 3e-7.
#[inline(always)]
fn normal_cdf<const FMA: bool>(x: f32) -> f32 {
    // Φ(−|x|) = t · exp(p(t) − x² / 2), where p is a least-squares fit on Chebyshev nodes of 1/6 ≤ t ≤ 1.
    let t = 1.0 / madd::<FMA>(x.abs(), 0.5 * std::f32::consts::FRAC_1_SQRT_2, 1.0);
    let p = 0.144_928_63;
    let p = madd::<FMA>(p, t, -0.680_821_84);
    let p = madd::<FMA>(p, t, 1.156_728_7);
    let p = madd::<FMA>(p, t, -0.696_255_15);
    let p = madd::<FMA>(p, t, -0.080_269_784);
    let p = madd::<FMA>(p, t, 0.001_257_860_9);
    let p = madd::<FMA>(p, t, 0.034_607_43);
    let p = madd::<FMA>(p, t, 0.386_639_18);
    let p = madd::<FMA>(p, t, 0.998_632_97);
    let p = madd::<FMA>(p, t, -1.958_595_2);

    let tail = t * exp::<FMA>(madd::<FMA>(x, -0.5 * x, p));
    if x > 0.0 { 1.0 - tail } else { tail }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exp_is_within_two_units_in_the_last_place() {
        let mut x = -87.0f32;
        while x < 88.0 {
            let exact = f64::from(x).exp();
            for y in [exp::<false>(x), exp::<true>(x)] {
                let error = (f64::from(y) - exact).abs() / exact;
                assert!(error < 2.4e-7, "exp({x}) = {y}, off by {error:e}");
            }
            x += 0.0137;
        }

        assert_eq!(exp::<false>(0.0), 1.0);
        assert_eq!(exp::<false>(f32::NEG_INFINITY), 0.0);
        assert_eq!(exp::<false>(-1e30), 0.0);
    }

    #[test]
    fn ln_and_exp_unbounded_match_f64_on_all_exponents() {
        let assert_near = |ours: f32, exact: f64, ulps: f64| {
            let bound = ulps * (f64::from(f32::EPSILON) * exact.abs()).max(1.5e-45);
            let is_same = ours == exact as f32 || ours.is_nan() && exact.is_nan();
            assert!(is_same || (f64::from(ours) - exact).abs() <= bound, "{ours:e} is not {exact:e}");
        };

        let special = [0.0, 1.0, f32::INFINITY, f32::NEG_INFINITY];
        for x in (0..=u32::MAX).step_by(10_007).map(f32::from_bits).chain(special) {
            let exact = f64::from(x);
            assert_near(ln::<false>(x), exact.ln(), 2.0);
            assert_near(ln::<true>(x), exact.ln(), 2.0);
            assert_near(exp_unbounded::<true>(x), exact.exp(), 5.0);
            if x.abs() < 80.0 {
                assert_near(softplus::<true>(x).0, exact.exp().ln_1p(), 4.0);
                assert!((f64::from(tanh::<true>(x)) - exact.tanh()).abs() < 1.5e-7, "tanh({x})");
            }
        }
    }

    #[test]
    fn normal_cdf_matches_libtorch_in_f64() -> Result<(), tch::TchError> {
        let inputs = Vec::from_iter((-20_000..=20_000).map(|step| step as f32 / 1000.0).chain([-1e30, 1e30]));
        let exact = tch::Tensor::from_slice(&inputs).to_kind(tch::Kind::Double).special_ndtr();
        for (x, exact) in inputs.into_iter().zip(Vec::<f64>::try_from(exact)?) {
            for y in [normal_cdf::<false>(x), normal_cdf::<true>(x)] {
                assert!((f64::from(y) - exact).abs() < 3e-7, "Φ({x}) = {y}, not {exact}");
            }
        }
        Ok(())
    }

    #[test]
    fn round_to_bf16_matches_half_crate() {
        for upper in 0..=u32::from(u16::MAX) {
            for lower in [0, 1, 0x7fff, 0x8000, 0x8001, 0xffff] {
                let x = f32::from_bits(upper << 16 | lower);
                assert_eq!(round_to_bf16(x).to_bits(), bf16::from_f32(x).to_bits());
            }
        }
    }

    #[test]
    fn silu_matches_formula_at_extreme_inputs() {
        for x in [-200.0f32, -90.0, -5.0, -0.1, 0.0, 0.3, 8.0, 120.0] {
            let exact = f64::from(x) / (1.0 + (-f64::from(x)).exp());
            let y = f64::from(silu::<false>(x));
            assert!((y - exact).abs() <= 4e-7 * exact.abs() + 1e-30, "silu({x})");
        }
    }
}
