//! RoPE on tensors, for scoring and training. Its backward pass is the rotation by the opposite angles.

use tch::Tensor;

use super::rotate_heads;
use crate::cuda::{Floats, Kernel, Out, Real, Span, launch, sources};
use crate::slices::{Output, map_rows, slice};
use crate::{FastPath, KernelError, Variant};

const ROTATE: Kernel = sources::ROTARY.kernel("rotary_lines", 128);

#[derive(Clone, Copy)]
#[repr(C)]
struct RotateArguments {
    x: Floats,
    cos: u64,
    sin: u64,
    pitch: i64,
    heads: i64,
    width: i64,
    half: i64,
}

impl Variant {
    /// Applies RoPE in place to the first `heads` heads of each row of `x`, `[rows, ≥ heads · width]`. `cos` and `sin` are f32
    /// `[rows, ≤ width / 2]`.
    pub fn rotate(
        &self,
        x: &mut Tensor,
        [heads, width]: [i64; 2],
        cos: &Tensor,
        sin: &Tensor,
    ) -> Result<(), KernelError> {
        let rows = x.size()[0];
        let pitch = x.size()[1];
        let half = cos.size()[1];
        assert!(heads * width <= pitch && 2 * half <= width && cos.size()[0] == rows && sin.size() == cos.size());

        match self.or_fallback(FastPath::Rotary) {
            Variant::Reference => {
                let rotated = x.narrow(1, 0, heads * width).view([rows, heads, width]);
                let a = rotated.narrow(2, 0, half);
                let b = rotated.narrow(2, half, half);
                let cos = cos.unsqueeze(1);
                let sin = sin.unsqueeze(1);
                rotated.narrow(2, 0, 2 * half).copy_(&Tensor::cat(&[&a * &cos - &b * &sin, &b * cos + &a * sin], 2));
            }
            Variant::Cpu => {
                let cos = slice(cos);
                let sin = slice(sin);
                let half = half as usize;
                map_rows([], [Output::InPlace(x)], |row, [], [x]| {
                    let angles = row * half..(row + 1) * half;
                    rotate_heads(
                        &mut x[..(heads * width) as usize],
                        width as usize,
                        &cos[angles.clone()],
                        &sin[angles],
                    );
                });
            }
            Variant::Gpu(machine) => {
                let arguments = RotateArguments {
                    x: Out::<Real>::of(x)?.floats(),
                    cos: Span::<f32>::of(cos)?.start(),
                    sin: Span::<f32>::of(sin)?.start(),
                    pitch,
                    heads,
                    width,
                    half,
                };
                // SAFETY: the struct mirrors the kernel's, and the sizes fit.
                unsafe { launch(machine, &ROTATE, [rows as usize, 1, 1], &arguments)? };
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tch::Kind;

    use super::*;
    use crate::variant::trials::{all, assert_near, numbers};

    #[test]
    fn rotate_variants_match_complex_multiplication() -> Result<(), KernelError> {
        let x = numbers(1, &[90, 11, 40]);
        let cos = numbers(2, &[90, 15]);
        let sin = numbers(3, &[90, 15]);
        let expected = x.copy();
        let [mut real, mut imaginary] = [0, 15].map(|at| expected.narrow(1, 0, 9).narrow(2, at, 15));
        let rotated = Tensor::complex(&real, &imaginary) * Tensor::complex(&cos, &sin).unsqueeze(1);
        real.copy_(&rotated.real());
        imaginary.copy_(&rotated.imag());

        for trial in all() {
            let mut ours = trial.input(&x.view([90, -1]));
            let [cos, sin] = [&cos, &sin].map(|table| table.to_kind(Kind::Float).to_device(trial.device));
            trial.variant.rotate(&mut ours, [9, 40], &cos, &sin)?;
            assert_near(&ours, &expected.view([90, -1]), trial.tolerance);
        }
        Ok(())
    }
}
