//! GEMMs against libtorch's in f64.

use super::*;
use crate::slices::{AsF32, written};
use crate::variant::trials::{assert_near, numbers};

/// Rows, depth and columns on both sides of a tile, a work item and a block.
const SIZES: [[i64; 3]; 10] = [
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
fn orders(matrix: &Tensor, kind: Kind) -> [Tensor; 4] {
    let m = matrix.to_kind(kind);
    [m.tr().contiguous().tr(), m.repeat([1, 2]).narrow(1, 0, m.size()[1]), Tensor::stack(&[&m, &m], 2).select(2, 0), m]
}

#[test]
fn products_are_the_plain_ones_in_every_order_of_the_factors() {
    for [m, k, n] in SIZES {
        let (a, b, start) = (numbers(1, &[m, k]), numbers(2, &[k, n]), numbers(3, &[m, n]));
        let (plain, added) = (a.mm(&b), start.addmm(&a, &b));
        for (kind, error) in [(Kind::Float, 2e-6), (Kind::BFloat16, 1e-2)] {
            for a in orders(&a, kind) {
                for b in orders(&b, kind) {
                    assert_near(&product(&a, &b, kind), &plain, error);
                    assert_near(&product_onto(&start.to_kind(kind), &a, &b), &added, error);
                    if is_ours(&a, &b) {
                        // Partial sums are not rounded.
                        assert_eq!(product(&a, &b, kind), product(&a, &b, Kind::Float).to_kind(kind));
                    }
                    let mut sum = start.to_kind(Kind::Float);
                    add_product(&mut sum, &a, &b);
                    assert_near(&sum, &added, if is_ours(&a, &b) { 2e-6 } else { error });
                }
            }
        }
    }
}

#[test]
fn tiles_of_both_sizes_and_any_threads_give_the_same_bits() {
    for [m, k, n] in SIZES.into_iter().filter(|sizes| !sizes.contains(&0)) {
        let (a, b) = (numbers(1, &[m, k]) / 3.0, numbers(2, &[k, n]));
        let (left, right) = (AsF32::of(&a), AsF32::of(&b));
        let both = (Operand::row_major(&left, k as usize), Operand::column_major(&right, n as usize));
        // SAFETY: plain tiles run anywhere.
        let (small, large) = unsafe {
            (
                written(&[m, n], Kind::Float, |out| {
                    blocked::multiply_by::<_, 1, _, _>(tile::plain::<6, 16>, both, None, out.into(), Threads::Caller)
                }),
                written(&[m, n], Kind::Float, |out| {
                    blocked::multiply_by::<_, 1, _, _>(tile::plain::<12, 32>, both, None, out.into(), Threads::All)
                }),
            )
        };
        assert_eq!(small, large);
        assert_near(&small, &a.mm(&b), 2e-6);
    }
}
