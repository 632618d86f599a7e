//! The CUDA source against the CPU's copies.

use proptest::prelude::*;

use super::gpu::{Blend, Moves, Side};
use super::tests::{KINDS, buffer, element_indices, tiles, values};
use super::*;
use crate::KernelError;
use crate::cuda::test_device::{device, download, machine, upload};
use crate::cuda::{Out, Span};

/// `move_tiles` between tensors on the CPU, by the kernel.
fn move_by_kernel(from: &Tensor, from_tiles: &[Tile], to: &mut Tensor, to_tiles: &[Tile]) -> Result<(), KernelError> {
    let side = |tensor: &Tensor, tiles| Side { len: tensor.numel(), tiles };
    let from_side = side(from, from_tiles);
    let to_side = side(to, to_tiles);
    let moves = Moves::new(from.kind(), from_side, to_side, device())?;

    let mut target = upload(to);
    moves.run(&machine(), Span::of(&upload(from))?, Out::of(&mut target)?)?;
    to.copy_(&target);
    Ok(())
}

proptest! {
    #[test]
    fn move_tiles_gpu_matches_cpu((tiles, len) in tiles(), kind in 0..4usize, columns in 1..50i64,
        scale in prop::sample::select(vec![1i64, 2, 4, 8])) {
        // Scaling aligns all offsets and widths, so that the kernel moves longer words.
        let tiles: Vec<Tile> = tiles.iter().map(|t| Tile {
            at: t.at * scale, pitch: t.pitch * scale, rows: t.rows, columns: t.columns * scale,
        }).collect();
        let count = element_indices(&tiles).len() as i64;
        let rows = count / columns;
        let rest = count % columns;
        let pitch = columns + 3;
        let target_tiles = [
            Tile { at: 2, pitch, rows, columns },
            Tile { at: 2 + rows * pitch, pitch, rows: 1, columns: rest },
        ];

        let flat = buffer(len * scale, KINDS[kind]);
        for target_tiles in [&target_tiles[..], &[Tile::whole(count as usize)]] {
            let empty = Tensor::zeros([(rows + 1) * pitch + 2], (KINDS[kind], Device::Cpu));
            let mut ours = empty.copy();
            let mut expected = empty;
            move_tiles(&flat, &tiles, &mut expected, target_tiles)?;
            move_by_kernel(&flat, &tiles, &mut ours, target_tiles)?;
            prop_assert_eq!(values(&ours), values(&expected));

            // The opposite direction.
            let mut ours = flat.zeros_like();
            let mut back = flat.zeros_like();
            move_tiles(&expected, target_tiles, &mut back, &tiles)?;
            move_by_kernel(&expected, target_tiles, &mut ours, &tiles)?;
            prop_assert_eq!(values(&ours), values(&back));
        }
    }

    #[test]
    fn blend_gpu_matches_lerp((tiles, len) in tiles(), kind in 0..3usize, rate in 0f32..=1.0) {
        let kind = [Kind::Float, Kind::Half, Kind::BFloat16][kind];
        let count = element_indices(&tiles).len();
        let packed = Tensor::randn([count as i64], (Kind::Float, Device::Cpu)).to_kind(kind);
        let start = Tensor::randn([len], (Kind::Float, Device::Cpu));
        let mut exact = upload(&start);
        let mut rounded = upload(&start.to_kind(kind));

        let whole = [Tile::whole(count)];
        let sides = (Side { len: count, tiles: &whole }, Side { len: len as usize, tiles: &tiles });
        let blend = Blend::new(sides.0, sides.1, device())?;
        let mut run = || {
            let exact = Out::of(&mut exact)?;
            let rounded = Out::of(&mut rounded)?;
            blend.run(&machine(), Span::of(&upload(&packed))?, rate, exact, Some(rounded))
        };
        run()?;

        let mut toward = start.copy();
        unpack(&packed.to_kind(Kind::Float), &tiles, &mut toward)?;
        let expected = start.lerp(&toward, f64::from(rate));
        prop_assert!(download(&exact).allclose(&expected, 1e-6, 1e-6, false));
        prop_assert_eq!(values(&rounded), values(&exact.to_kind(kind)));
    }
}

#[test]
fn move_tiles_gpu_handles_rows_longer_than_a_block() -> Result<(), KernelError> {
    let rows = 7;
    let columns = 30_011;
    let flat = buffer(rows * columns, Kind::BFloat16);
    let part = |at, width| Tile { at, pitch: columns, rows, columns: width };
    let tiles = [part(7000, columns - 7000), part(0, 7000)];

    let empty = flat.zeros_like();
    let mut ours = empty.copy();
    let mut expected = empty;
    move_tiles(&flat, &tiles, &mut expected, &[Tile::whole(flat.numel())])?;
    move_by_kernel(&flat, &tiles, &mut ours, &[Tile::whole(flat.numel())])?;
    assert_eq!(ours, expected);
    Ok(())
}

#[test]
fn moves_refuses_mismatched_buffers() -> Result<(), KernelError> {
    let row = [Tile::whole(6)];
    let side = |len| Side { len, tiles: &row };
    assert!(Moves::new(Kind::Float, side(5), side(6), device()).is_err());

    let moves = Moves::new(Kind::Float, side(6), side(8), device())?;
    let run = |from: &Tensor, mut to: Tensor| moves.run(&machine(), Span::of(from)?, Out::of(&mut to)?);
    let six = upload(&buffer(6, Kind::Float));
    let eight = upload(&buffer(8, Kind::Float));
    assert_eq!(run(&six, eight.copy()), Ok(()));
    assert!(run(&eight, eight.copy()).is_err());
    assert!(run(&six, six.copy()).is_err());
    assert!(run(&six.to_kind(Kind::Half), eight.copy()).is_err());
    Ok(())
}
