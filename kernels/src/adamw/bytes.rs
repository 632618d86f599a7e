//! 8-bit AdamW: both moments quantised to one byte each.
//!
//! Values are rounded to fixed, roughly logarithmic *levels*. There is no scale per block, since an element's
//! neighbours depend on the sharding.
//!
//! The second moment v takes nine of the sixteen bits: six levels per factor of two, from 2⁻⁷⁰ to 2¹⁵. Rounding noise
//! stays in v for about a thousand steps, and with only eight bits, updates would be 5 % too large.
//!
//! The first moment m is stored as the *ratio* m / √v, with a sign and six bits: four levels per factor of two, from
//! 2⁻¹¹ to 2⁵.
//!
//! A step changes a moment by less than a level, and rounding to the nearest would lose that change. So rounding is
//! dithered, with an offset that depends only on the step count.

use tch::{Device, Tensor};

use crate::slices::{AsF32, slice, slice_mut};

// Read as an integer, a positive f32 grows by 2²³ each time that it doubles. So level n is the f32 with the bits
// `LEAST + n · STEP`. 127 is the exponent's bias.
const RATIO_LEAST: u32 = (127 - 11) << 23;
const RATIO_STEP: u32 = 1 << 21;
const SECOND_LEAST: u32 = (127 - 70) << 23;
const SECOND_STEP: u32 = (1 << 23) / 6;

/// Dequantises both moments to f32 on the host.
pub fn decoded(codes: [&Tensor; 2]) -> [Tensor; 2] {
    let codes = codes.map(|codes| codes.to_device(Device::Cpu));
    map_pairs([slice(&codes[0]), slice(&codes[1])], decode)
}

/// Quantises both moments to the nearest codes, on the host; the inverse of [`decoded`].
pub fn encoded(moments: [&Tensor; 2]) -> [Tensor; 2] {
    let [first, second] = moments.map(|moment| AsF32::of(&moment.to_device(Device::Cpu)));
    map_pairs([&first, &second], |moments| encode(moments, Dither([RATIO_STEP / 2, SECOND_STEP / 2])))
}

fn map_pairs<A: Copy, B: tch::kind::Element + Copy>([a, b]: [&[A]; 2], map: impl Fn([A; 2]) -> [B; 2]) -> [Tensor; 2] {
    let [mut first, mut second] = [(); 2].map(|()| Tensor::empty([a.len() as i64], (B::KIND, Device::Cpu)));
    for ((x, y), (a, b)) in slice_mut(&mut first).iter_mut().zip(slice_mut(&mut second)).zip(a.iter().zip(b)) {
        [*x, *y] = map([*a, *b]);
    }
    [first, second]
}

/// Offsets added to each moment's bits before they are rounded down.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Dither([u32; 2]);

impl Dither {
    /// The offsets for step `count`. They are the fractional parts of multiples of √2 and of the golden ratio, which
    /// spread evenly between two levels over any number of steps.
    pub(super) fn of_step(count: i32) -> Dither {
        let part = |ratio: f64, step: u32| ((f64::from(count) * ratio).fract() * f64::from(step)) as u32;
        Dither([part(2f64.sqrt(), RATIO_STEP), part((5f64.sqrt() + 1.0) / 2.0, SECOND_STEP)])
    }
}

/// Decodes both moments of one weight.
///
/// In the first byte, bit 7 is the ratio's sign, bit 6 is the lowest bit of the second moment's level, and bits 0 to 5
/// are the ratio's level. The second byte has the upper eight bits of the second moment's level.
#[inline(always)]
pub(super) fn decode(codes: [u8; 2]) -> [f32; 2] {
    let [first, second] = codes.map(u32::from);
    let sign = (first & 128) << 24;
    let ratio_level = first & 63;
    let second = second_of(second << 1 | first >> 6 & 1);
    let ratio = if ratio_level == 0 { 0.0 } else { f32::from_bits(sign | (RATIO_LEAST + ratio_level * RATIO_STEP)) };
    [ratio * second.sqrt(), second]
}

#[inline(always)]
pub(super) fn encode([first, second]: [f32; 2], Dither(dither): Dither) -> [u8; 2] {
    let level = |x: f32, min_bits: u32, step: u32, dither: u32| {
        x.abs().to_bits().saturating_sub(min_bits).wrapping_add(dither) / step
    };

    let second = level(second, SECOND_LEAST, SECOND_STEP, dither[1]).min(511);
    let ratio = first / second_of(second).sqrt();
    let ratio_level = level(ratio, RATIO_LEAST, RATIO_STEP, dither[0]).min(63);

    let first = ratio.to_bits() >> 24 & 128 | (second & 1) << 6 | ratio_level;
    [first as u8, (second >> 1) as u8]
}

#[inline(always)]
fn second_of(level: u32) -> f32 {
    f32::from_bits(SECOND_LEAST + level * SECOND_STEP)
}
