//! Tile copies against an element-wise copy, over random tiles.

use proptest::prelude::*;

use super::*;
use crate::KernelError;

pub(super) const KINDS: [Kind; 4] = [Kind::Float, Kind::Double, Kind::Half, Kind::BFloat16];

fn tile(at: i64, pitch: i64, rows: i64, columns: i64) -> Tile {
    Tile { at, pitch, rows, columns }
}

/// The elements of tiles, in order.
pub(super) fn element_indices(tiles: &[Tile]) -> Vec<i64> {
    let rows = tiles.iter().flat_map(|t| (0..t.rows).map(|row| (t.at + row * t.pitch, t.columns)));
    rows.flat_map(|(at, len)| at..at + len).collect()
}

/// A buffer of varied values that every dtype represents exactly.
pub(super) fn buffer(len: i64, kind: Kind) -> Tensor {
    let numbers: Vec<i64> = (0..len).map(|i| i * 7 % 251 + 1).collect();
    Tensor::from_slice(&numbers).to_kind(kind)
}

pub(super) fn values(tensor: &Tensor) -> Vec<f64> {
    Vec::try_from(tensor.to_kind(Kind::Double)).expect("a flat tensor")
}

/// Consecutive matrices with gaps, each split into a grid of tiles, some of which are taken in random order.
pub(super) fn tiles() -> impl Strategy<Value = (Vec<Tile>, i64)> {
    let matrix = (1..40i64, 1..30i64, 0..30i64, 0..40i64, 0..5i64);
    let keep = prop::collection::vec(any::<bool>(), 24);
    let matrices = prop::collection::vec(matrix, 1..6).prop_map(|matrices| {
        let mut tiles = vec![];
        let mut start = 0;
        for (rows, columns, row, column, gap) in matrices {
            let row = row % (rows + 1);
            let column = column % (columns + 1);
            for (top, height) in [(0, row), (row, rows - row)] {
                for (left, width) in [(0, column), (column, columns - column)] {
                    tiles.push(tile(start + top * columns + left, columns, height, width));
                }
            }
            start += rows * columns + gap;
        }
        (tiles, start)
    });

    (matrices, keep).prop_flat_map(|((tiles, len), keep)| {
        let kept = tiles.into_iter().zip(keep).filter(|(_, keep)| *keep);
        let kept: Vec<Tile> = kept.map(|(tile, _)| tile).collect();
        (Just(kept).prop_shuffle(), Just(len))
    })
}

proptest! {
    #[test]
    fn pack_and_unpack_match_elementwise_copy((tiles, len) in tiles(), kind in 0..4usize) {
        let kind = KINDS[kind];
        let flat = buffer(len, kind);
        let element_indices = element_indices(&tiles);
        let mut packed = Tensor::zeros([element_indices.len() as i64], (kind, Device::Cpu));
        pack(&flat, &tiles, &mut packed)?;
        let numbers = values(&flat);
        let expected: Vec<f64> = element_indices.iter().map(|at| numbers[*at as usize]).collect();
        prop_assert_eq!(values(&packed), expected);

        let mut back = Tensor::zeros([len], (kind, Device::Cpu));
        unpack(&packed, &tiles, &mut back)?;
        let mut expected = vec![0.0; len as usize];
        element_indices.iter().for_each(|at| expected[*at as usize] = numbers[*at as usize]);
        prop_assert_eq!(values(&back), expected);
    }

    #[test]
    fn move_tiles_matches_pack_then_unpack((tiles, len) in tiles(), columns in 1..50i64) {
        // Views the elements as rows of another width, the last one shorter.
        let count = element_indices(&tiles).len() as i64;
        let rows = count / columns;
        let rest = count % columns;
        let pitch = columns + 3;
        let target_tiles = [tile(2, pitch, rows, columns), tile(2 + rows * pitch, pitch, 1, rest)];
        let flat = buffer(len, Kind::Float);
        let empty = Tensor::zeros([(rows + 1) * pitch + 2], (Kind::Float, Device::Cpu));
        let mut direct = empty.copy();
        let mut expected = empty;
        move_tiles(&flat, &tiles, &mut direct, &target_tiles)?;

        let mut packed = Tensor::zeros([count], (Kind::Float, Device::Cpu));
        pack(&flat, &tiles, &mut packed)?;
        unpack(&packed, &target_tiles, &mut expected)?;
        prop_assert_eq!(values(&direct), values(&expected));
    }
}

proptest! {
    #[test]
    fn unpack_detects_overlapping_tiles(offsets in [0..60i64, 0..60i64], pitches in [5..9i64, 5..9i64], rows in [1..6i64, 1..6i64],
        columns in [1..6i64, 1..6i64]) {
        let tiles = [0, 1].map(|i| tile(offsets[i], pitches[i], rows[i], columns[i]));
        let indices = element_indices(&tiles);
        let distinct: std::collections::BTreeSet<&i64> = indices.iter().collect();
        let mut flat = Tensor::zeros([200], (Kind::Float, Device::Cpu));
        let written = unpack(&buffer(indices.len() as i64, Kind::Float), &tiles, &mut flat);
        prop_assert_eq!(written.is_ok(), distinct.len() == indices.len());
    }
}

#[test]
fn pack_and_unpack_span_several_thread_chunks() -> Result<(), KernelError> {
    let rows = 1500;
    let columns = 2000;
    let flat = buffer(rows * columns, Kind::Float);
    let tiles = [tile(700, columns, rows, 1300), tile(0, columns, rows, 700)];
    let mut packed = Tensor::zeros([rows * columns], (Kind::Float, Device::Cpu));
    pack(&flat, &tiles, &mut packed)?;

    let matrix = flat.view([rows, columns]);
    let parts = [(700, 1300), (0, 700)].map(|(at, len)| matrix.narrow(1, at, len).reshape([-1]));
    assert_eq!(packed, Tensor::cat(&parts, 0));

    let mut back = flat.zeros_like();
    unpack(&packed, &tiles, &mut back)?;
    assert_eq!(back, flat);
    Ok(())
}

#[test]
fn unpack_ignores_pitch_of_single_row() -> Result<(), KernelError> {
    let mut flat = Tensor::zeros([4], (Kind::Float, Device::Cpu));
    let rows = [tile(2, 0, 1, 2), tile(0, 0, 1, 2)];
    unpack(&buffer(4, Kind::Float), &rows, &mut flat)?;
    assert_eq!(values(&flat), [15.0, 22.0, 1.0, 8.0]);
    Ok(())
}

#[test]
fn pack_refuses_tiles_outside_buffer() {
    let flat = buffer(20, Kind::Float);
    for wrong in [
        tile(-1, 5, 1, 2),
        tile(19, 5, 1, 2),
        tile(0, 5, 5, 1),
        tile(0, 1, 2, 2),
        tile(0, i64::MAX, 3, 2),
        tile(i64::MAX, 1, 1, 2),
        tile(0, 5, -1, 2),
    ] {
        let mut out = Tensor::zeros([wrong.rows.max(0) * 2], (Kind::Float, Device::Cpu));
        let error = pack(&flat, &[wrong], &mut out).expect_err("it is outside").message;
        assert!(error.ends_with("is not in a buffer of 20 elements"), "{error}");
    }
}

#[test]
fn pack_and_unpack_refuse_mismatched_buffers() {
    let mut flat = buffer(20, Kind::Float);
    let row = tile(0, 5, 1, 5);
    let wrong = |out: &mut Tensor| pack(&flat, &[row], out).expect_err("it does not fit").message;
    assert!(wrong(&mut buffer(4, Kind::Float)).contains("5 elements"));
    assert!(wrong(&mut buffer(5, Kind::Double)).contains("one dtype"));
    assert!(wrong(&mut flat.narrow(0, 0, 5)).contains("same memory"));
    assert!(wrong(&mut buffer(10, Kind::Float).view([5, 2]).select(1, 0)).contains("contiguous"));

    let overlapping = [tile(0, 5, 3, 2), tile(6, 4, 2, 1)];
    let error = unpack(&buffer(8, Kind::Float), &overlapping, &mut flat);
    assert_eq!(error.unwrap_err().message, "two of the tiles to write overlap");
}
