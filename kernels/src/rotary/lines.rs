//! The rotation of the lines of a tensor. Its gradient is the rotation by the opposite angles.

use tch::Tensor;

use super::turn;
use crate::Variant;
use crate::cuda::{Floats, Kernel, Out, Real, Span, launch, sources};
use crate::parallel::for_each_line;
use crate::slices::{slice, update};

const LINES: Kernel = sources::ROTARY.kernel("rotary_lines", 128);

#[derive(Clone, Copy)]
#[repr(C)]
struct Arguments {
    x: Floats,
    cos: u64,
    sin: u64,
    pitch: i64,
    heads: i64,
    width: i64,
    half: i64,
}

impl Variant {
    /// Turns the first `heads` heads of each line of `x`, `[lines, ≥ heads · width]`, in place. `cos` and `sin` are f32
    /// `[lines, ≤ width / 2]`.
    pub fn rotate(
        &self,
        x: &mut Tensor,
        [heads, width]: [i64; 2],
        cos: &Tensor,
        sin: &Tensor,
    ) -> Result<(), String> {
        let (lines, pitch, half) = (x.size()[0], x.size()[1], cos.size()[1]);
        assert!(
            heads * width <= pitch
                && 2 * half <= width
                && cos.size()[0] == lines
                && sin.size() == cos.size()
        );
        match self {
            Variant::Reference => {
                let turned = x.narrow(1, 0, heads * width).view([lines, heads, width]);
                let (a, b) = (turned.narrow(2, 0, half), turned.narrow(2, half, half));
                let (cos, sin) = (cos.unsqueeze(1), sin.unsqueeze(1));
                turned.narrow(2, 0, 2 * half).copy_(&Tensor::cat(
                    &[&a * &cos - &b * &sin, &b * cos + &a * sin],
                    2,
                ));
            }
            Variant::Processor => {
                let (cos, sin, half) = (slice(cos), slice(sin), half as usize);
                update(x, |x| {
                    for_each_line(x, pitch as usize, |line, x| {
                        let angles = line * half..(line + 1) * half;
                        turn(
                            &mut x[..(heads * width) as usize],
                            width as usize,
                            &cos[angles.clone()],
                            &sin[angles],
                        );
                    })
                });
            }
            Variant::Gpu(machine) => {
                let arguments = Arguments {
                    x: Out::<Real>::of(x)?.floats(),
                    cos: Span::<f32>::of(cos)?.start(),
                    sin: Span::<f32>::of(sin)?.start(),
                    pitch,
                    heads,
                    width,
                    half,
                };
                // SAFETY: the struct mirrors the kernel's, and the sizes fit.
                unsafe { launch(machine, &LINES, [lines as usize, 1, 1], &arguments)? };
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
    fn every_variant_multiplies_pairs_as_complex_numbers_and_leaves_the_rest() -> Result<(), String>
    {
        let (x, cos, sin) = (
            numbers(1, &[90, 11, 40]),
            numbers(2, &[90, 15]),
            numbers(3, &[90, 15]),
        );
        let expected = x.copy();
        let [mut real, mut imaginary] =
            [0, 15].map(|at| expected.narrow(1, 0, 9).narrow(2, at, 15));
        let turned = Tensor::complex(&real, &imaginary) * Tensor::complex(&cos, &sin).unsqueeze(1);
        real.copy_(&turned.real());
        imaginary.copy_(&turned.imag());
        for (variant, kind, error) in all() {
            let mut ours = x.view([90, -1]).to_kind(kind).copy();
            variant.rotate(
                &mut ours,
                [9, 40],
                &cos.to_kind(Kind::Float),
                &sin.to_kind(Kind::Float),
            )?;
            assert_near(&ours, &expected.view([90, -1]), error);
        }
        Ok(())
    }
}
