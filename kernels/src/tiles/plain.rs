//! Tile copies in libtorch's operators, one tile at a time: the fallback of the kernels.

use tch::Tensor;

use super::{ByteTile, Sequence, Tile, check_copyable};
use crate::KernelError;

/// See [`move_tiles`](super::move_tiles).
pub(super) fn move_tiles(
    from: &Tensor,
    from_tiles: &[Tile],
    to: &Tensor,
    to_tiles: &[Tile],
) -> Result<(), KernelError> {
    let source = Sequence::new(from_tiles, 1, from.numel())?;
    let target = Sequence::new(to_tiles, 1, to.numel())?;
    check_copyable(&source, &target, 1)?;

    let mut sources = source.tiles.iter().map(|tile| view(from, tile).reshape(-1));
    // The elements of the current source tile that are not copied yet.
    let mut rest = from.view(-1).narrow(0, 0, 0);
    for tile in &target.tiles {
        let mut strided = view(to, tile);
        let dense = strided.contiguous().view(-1);
        let mut copied = 0;
        while copied < dense.size()[0] {
            if rest.numel() == 0 {
                rest = sources.next().expect("the source tiles end before the target tiles");
            }
            let len = rest.size()[0].min(dense.size()[0] - copied);
            dense.narrow(0, copied, len).copy_(&rest.narrow(0, 0, len));
            rest = rest.slice(0, len, None, 1);
            copied += len;
        }

        if !strided.is_contiguous() {
            strided.copy_(&dense.view_as(&strided));
        }
    }
    Ok(())
}

/// A tile, measured in elements, as `[rows, columns]`.
fn view(flat: &Tensor, tile: &ByteTile) -> Tensor {
    let [at, pitch, rows, columns] = [tile.at, tile.pitch, tile.rows, tile.columns].map(|n| n as i64);
    let from_first = flat.view(-1).slice(0, at, None, 1);
    from_first.as_strided([rows, columns], [pitch, 1], None)
}
