//! GEMMs against libtorch's in f64.

use super::blocked::Threads;
use super::tile::Microkernel;
use super::*;
use crate::slices::{AsF32, written};
use crate::variant::trials::{assert_near, numbers};

/// Rows, depth and columns on both sides of a tile, a work item and a block.
const SIZES: [[i64; 3]; 11] = [
    [3074, 7, 16],
    [25, 1283, 65],
    [1, 1, 1],
    [6, 5, 16],
    [13, 321, 33],
    [200, 700, 97],
    [3100, 9, 20],
    [7, 330, 3100],
    [0, 4, 3],
    [3, 0, 4],
    [5, 1, 40],
];

/// Copies of a matrix: column-major, inside wider rows, without a unit stride, and row-major.
fn layouts(matrix: &Tensor, kind: Kind) -> [Tensor; 4] {
    let m = matrix.to_kind(kind);
    [m.tr().contiguous().tr(), m.repeat([1, 2]).narrow(1, 0, m.size()[1]), Tensor::stack(&[&m, &m], 2).select(2, 0), m]
}

#[test]
fn products_match_libtorch_in_every_operand_layout() {
    for [m, k, n] in SIZES {
        let a = numbers(1, &[m, k]);
        let b = numbers(2, &[k, n]);
        let start = numbers(3, &[m, n]);
        let plain = a.mm(&b);
        let added = start.addmm(&a, &b);

        for (kind, tolerance) in [(Kind::Float, 2e-6), (Kind::BFloat16, 1e-2)] {
            for a in layouts(&a, kind) {
                for b in layouts(&b, kind) {
                    assert_near(&product(&a, &b, kind), &plain, tolerance);
                    assert_near(&product_onto(&start.to_kind(kind), &a, &b), &added, tolerance);
                    if uses_cpu_kernels(&a, &b) {
                        // Partial sums are not rounded.
                        assert_eq!(product(&a, &b, kind), product(&a, &b, Kind::Float).to_kind(kind));
                    }

                    let mut sum = start.to_kind(Kind::Float);
                    add_product(&mut sum, &a, &b);
                    assert_near(&sum, &added, if uses_cpu_kernels(&a, &b) { 2e-6 } else { tolerance });
                }
            }
        }
    }
}

#[test]
fn multiply_is_bit_identical_across_tile_sizes_and_threads() {
    for [m, k, n] in SIZES.into_iter().filter(|sizes| !sizes.contains(&0)) {
        let a = numbers(1, &[m, k]) / 3.0;
        let b = numbers(2, &[k, n]);
        let left = AsF32::of(&a);
        let right = AsF32::of(&b);
        let operands = (Operand::row_major(&left, k as usize), Operand::column_major(&right, n as usize));

        // SAFETY: portable tiles run anywhere.
        let (small, large) = unsafe {
            (
                written(&[m, n], Kind::Float, |out| {
                    blocked::multiply_by::<1, 6, 16>(Microkernel::PORTABLE, operands, None, out.into(), Threads::Caller)
                }),
                written(&[m, n], Kind::Float, |out| {
                    blocked::multiply_by::<1, 12, 32>(Microkernel::PORTABLE, operands, None, out.into(), Threads::All)
                }),
            )
        };

        assert_eq!(small, large);
        assert_near(&small, &a.mm(&b), 2e-6);
    }
}

#[test]
fn product_of_f32_and_bf16_equals_that_with_a_widened_copy() {
    for [m, k, n] in SIZES {
        let a = (numbers(1, &[m, k]) / 3.0).to_kind(Kind::Float);
        for b in layouts(&numbers(2, &[k, n]), Kind::BFloat16) {
            assert_eq!(product(&a, &b, Kind::Float), product(&a, &b.to_kind(Kind::Float), Kind::Float));
        }
    }
}
