//! Images within token sequences.

use rlhf_image::ImageId;
use rlhf_image::tokens::{ImageSpan, MAX_TILES, SequenceImages, View};

#[test]
fn sequence_images_reads_adjacent_spans_and_their_positions() {
    let grid = ImageSpan { image: ImageId::of(b"a"), view: View::Grid { columns: 2 }, tokens: 6 };
    let tile = ImageSpan {
        image: ImageId::of(b"b"),
        view: View::Tile { max_tiles: MAX_TILES, index: MAX_TILES.pow(2) },
        tokens: 4,
    };
    let ids = Vec::from_iter([7].into_iter().chain(grid.ids()).chain(tile.ids()).chain([8]));

    let images = SequenceImages::of(&ids);
    assert_eq!(Vec::from_iter(images.spans()), [grid, tile]);
    let first_tokens = images.tokens(0..ids.len()).filter(|(_, token)| token.index == 0);
    assert_eq!(Vec::from_iter(first_tokens.map(|(at, token)| (at, token.span))), [(1, grid), (7, tile)]);
    assert!((0..12).map(|at| images.position(at)).eq([0, 1, 1, 1, 1, 1, 1, 4, 5, 6, 7, 8]));
    assert!(images.tokens(5..8).map(|(at, token)| (at, token.offsets(), token.step())).eq([
        (0, [2, 0], 0),
        (1, [2, 1], 3),
        (2, [0, 0], 1)
    ]));
}
