//! Lanczos resampling with Pillow's rounding, which SmolVLM's processor has and libtorch lacks.

use std::f64::consts::PI;

use crate::{Pixels, Size};

/// Lobes of the filter on each side.
const SUPPORT: f64 = 3.0;
/// Fractional bits of a coefficient.
const PRECISION: u32 = 22;

/// The coefficients of one output pixel, for consecutive input pixels.
struct Taps {
    first: usize,
    weights: Vec<i32>,
}

impl Pixels {
    /// Resamples one axis and then the other, and rounds after each. Like Pillow 13, it begins with the height if that shrinks by
    /// more than twice as much as the width.
    pub fn lanczos(&self, size: Size) -> Pixels {
        if self.size.height.saturating_sub(size.height) > 2 * self.size.width.saturating_sub(size.width) {
            return self.with_height(size.height).with_width(size.width);
        }
        self.with_width(size.width).with_height(size.height)
    }

    fn with_width(&self, width: usize) -> Pixels {
        let columns = Taps::of_axis(self.size.width, width);
        let rows = self.rgb.chunks(self.size.width);
        let rgb = rows.flat_map(|row| columns.iter().map(|taps| taps.apply(row[taps.first..].iter())));
        Pixels { size: Size { width, ..self.size }, rgb: rgb.collect() }
    }

    fn with_height(&self, height: usize) -> Pixels {
        let width = self.size.width;
        let rows = Taps::of_axis(self.size.height, height);
        let rgb = rows.iter().flat_map(|taps| {
            (0..width).map(move |column| taps.apply(self.rgb[taps.first * width + column..].iter().step_by(width)))
        });
        Pixels { size: Size { height, width }, rgb: rgb.collect() }
    }
}

impl Taps {
    fn of_axis(inputs: usize, outputs: usize) -> Vec<Taps> {
        let step = inputs as f64 / outputs as f64;
        let stretch = step.max(1.0);
        let sinc = |x: f64| if x == 0.0 { 1.0 } else { (PI * x).sin() / (PI * x) };

        let taps = |output: usize| {
            let centre = (output as f64 + 0.5) * step;
            let first = (centre - SUPPORT * stretch + 0.5) as usize;
            let end = inputs.min((centre + SUPPORT * stretch + 0.5) as usize);

            let distances = (first..end).map(|input| (input as f64 - centre + 0.5) / stretch);
            let exact = Vec::from_iter(distances.map(|x| sinc(x) * sinc(x / SUPPORT)));
            let total: f64 = exact.iter().sum();
            let to_fixed_point = |weight: &f64| (weight / total * f64::from(1 << PRECISION)).round() as i32;
            Taps { first, weights: exact.iter().map(to_fixed_point).collect() }
        };
        (0..outputs).map(taps).collect()
    }

    fn apply<'p>(&self, inputs: impl Iterator<Item = &'p [u8; 3]>) -> [u8; 3] {
        // Starting at one half makes the final shift round to the nearest.
        let mut sums = [1i32 << (PRECISION - 1); 3];
        for (weight, pixel) in self.weights.iter().zip(inputs) {
            for (sum, level) in sums.iter_mut().zip(pixel) {
                *sum += weight * i32::from(*level);
            }
        }
        sums.map(|sum| (sum >> PRECISION).clamp(0, 255) as u8)
    }
}
