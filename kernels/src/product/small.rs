//! GEMMs of small, padded f32 matrices that are already in the cache, such as the blocks of attention. Nothing is packed.

use std::ops::Range;

use super::pack::Operand;
#[cfg(target_arch = "x86_64")]
use super::tile;
use super::tile::{Microkernel, STRIDED_ROWS, Tile};

/// The output's rows must be a multiple of this.
pub(crate) const ROW_MULTIPLE: usize = STRIDED_ROWS;
/// The output's columns must be a multiple of this.
pub(crate) const COLUMN_MULTIPLE: usize = 32;

/// The use of a product's result.
#[derive(Clone, Copy)]
pub(crate) enum Store {
    Overwrite,
    Add,
}

/// Stores `a · b` in `out`, on the calling thread. `b` and `out` are row-major, and `out` decides how many rows of `a` are used.
pub(crate) fn multiply(a: Operand<f32>, b: &[f32], store: Store, out: &mut [f32]) {
    let columns = b.len() / a.depth;
    // SAFETY: each microkernel is chosen only if the CPU has its instructions.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        if crate::avx512::is_available() {
            // Six rows of two vectors would leave most of the 32 registers idle, and load nearly as often as they multiply.
            let wide = columns - columns % (2 * COLUMN_MULTIPLE);
            multiply_by(tile::avx512_wide(), a, b, 0..wide, store, out);
            return multiply_by(tile::avx512(), a, b, wide..columns, store, out);
        } else if crate::simd::avx2() {
            return multiply_by(tile::avx2(), a, b, 0..columns, store, out);
        }
        multiply_by::<16>(Microkernel::PORTABLE, a, b, 0..columns, store, out)
    }
}

/// Some of the `columns` of [`multiply`], with a given microkernel.
///
/// # Safety
/// The CPU has the microkernel's instructions.
unsafe fn multiply_by<const C: usize>(
    Microkernel(compute): Microkernel<ROW_MULTIPLE, C>,
    a: Operand<f32>,
    b: &[f32],
    columns: Range<usize>,
    store: Store,
    out: &mut [f32],
) {
    let pitch = b.len() / a.depth;
    let rows = out.len() / pitch;
    assert!(rows <= a.rows && rows.is_multiple_of(ROW_MULTIPLE));
    assert!(columns.end <= pitch && columns.len().is_multiple_of(C));

    for row in (0..rows).step_by(ROW_MULTIPLE) {
        for column in columns.clone().step_by(C) {
            let to = out[row * pitch + column..].as_mut_ptr();
            let tile = Tile {
                a: a.elements[row * a.row_stride..].as_ptr(),
                a_row_stride: a.row_stride,
                a_step: a.depth_stride,
                b: b[column..].as_ptr(),
                b_step: pitch,
                depth: a.depth,
                from: match store {
                    Store::Overwrite => std::ptr::null(),
                    Store::Add => to,
                },
                to,
                pitch,
                upcoming: to,
            };
            // SAFETY: by the assertions, every tile lies within the three matrices.
            unsafe { compute(&tile) };
        }
    }
}
