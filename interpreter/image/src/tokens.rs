//! Images within token sequences.
//!
//! An image's tokens have ids above every vocabulary, so no sampled token is one. The first four of a span spell the image's digest
//! and its [`View`], so sequences with equal ids have equal images. A part of a span does not identify it.
//!
//! A span is the run of tokens for one image or one tile. In each of its ids, bit 30 is set, bit 29 marks the span's
//! first token, and the lower 29 bits are payload. The first four payloads together form a header of 116 bits: 96 for
//! the digest, and 20 for the view.

use std::ops::Range;

use crate::ImageId;

/// The bit of every image token. The bit above it stays free, so that ids are positive as i32.
const IMAGE: u32 = 1 << 30;
/// The bit of a span's first token.
const FIRST: u32 = 1 << PAYLOAD_BITS;
const PAYLOAD_BITS: usize = 29;
/// The bit of a view that marks a tile.
const TILE: usize = 1 << 19;
/// The bits of a view that hold a tile's index.
const INDEX_BITS: usize = 12;

/// Tokens of the shortest span.
pub(crate) const MIN_TOKENS: usize = 4;
/// Maximum number of tiles along a side of an image: the limit of `max_tiles` in a [`View::Tile`].
pub const MAX_TILES: usize = (1 << (INDEX_BITS / 2)) - 1;

/// The part of an image that a span shows, and its resolution.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum View {
    /// The whole image, as rows of `columns` tokens, with M-RoPE positions.
    Grid { columns: usize },
    /// One of the tiles of an image whose longer side has at most `max_tiles`.
    Tile { max_tiles: usize, index: usize },
}

/// Consecutive tokens whose embeddings come from a vision tower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ImageSpan {
    pub image: ImageId,
    pub view: View,
    pub tokens: usize,
}

/// One token of a span.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ImageToken {
    pub span: ImageSpan,
    pub index: usize,
}

/// The spans of a sequence, each with the index of its first token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SequenceImages(Vec<(usize, ImageSpan)>);

pub fn is_image(id: u32) -> bool {
    id & IMAGE != 0
}

/// The ids that a vocabulary must have.
pub fn text_ids<'i>(ids: impl IntoIterator<Item = &'i u32>) -> impl Iterator<Item = u32> {
    ids.into_iter().copied().filter(|id| !is_image(*id))
}

/// The length of `ids` without the image tokens at their end, which may be a part of a span.
pub fn without_last_image(ids: &[u32]) -> usize {
    ids.iter().rposition(|id| !is_image(*id)).map_or(0, |last| last + 1)
}

impl ImageSpan {
    /// The span's token ids. The first four carry the header, lowest bits first, and the others a payload of 0.
    pub fn ids(self) -> impl Iterator<Item = u32> {
        let view = match self.view {
            View::Grid { columns } => columns,
            View::Tile { max_tiles, index } => TILE | max_tiles << INDEX_BITS | index,
        };
        let header = (view as u128) << ImageId::BITS | self.image.0;

        let payload = move |at: usize| (header >> (at.min(MIN_TOKENS) * PAYLOAD_BITS)) as u32 % FIRST;
        (0..self.tokens).map(move |at| IMAGE | if at == 0 { FIRST } else { 0 } | payload(at))
    }

    /// The inverse of [`ImageSpan::ids`].
    fn of(ids: &[u32]) -> ImageSpan {
        let header = ids.iter().take(MIN_TOKENS).rfold(0u128, |bits, id| bits << PAYLOAD_BITS | u128::from(id % FIRST));
        let view = match (header >> ImageId::BITS) as usize {
            columns @ ..TILE => View::Grid { columns: columns.max(1) },
            tile => View::Tile { max_tiles: (tile - TILE) >> INDEX_BITS, index: tile % (1 << INDEX_BITS) },
        };
        ImageSpan { image: ImageId(header % (1 << ImageId::BITS)), view, tokens: ids.len() }
    }

    /// The number of RoPE positions that the first `count` tokens take. All tokens of a grid share one position, and the whole grid
    /// advances it by its longer side.
    fn positions(self, count: usize) -> usize {
        match self.view {
            View::Grid { .. } if count < self.tokens => 0,
            View::Grid { columns } => columns.max(count / columns).min(count),
            View::Tile { .. } => count,
        }
    }
}

impl ImageToken {
    /// The increase of the RoPE position from this token to the next.
    pub fn step(self) -> usize {
        self.span.positions(self.index + 1) - self.span.positions(self.index)
    }

    /// The row and the column that M-RoPE adds to its position.
    pub fn offsets(self) -> [usize; 2] {
        match self.span.view {
            View::Grid { columns } => [self.index / columns, self.index % columns],
            View::Tile { .. } => [0; 2],
        }
    }
}

impl SequenceImages {
    pub fn of(ids: &[u32]) -> SequenceImages {
        let mut images = SequenceImages::default();
        images.extend(0, ids);
        images
    }

    /// Adds the spans of `ids`, which begin at index `start` of the sequence.
    pub fn extend(&mut self, start: usize, ids: &[u32]) {
        let mut end = 0;
        while let Some(text_tokens) = ids[end..].iter().position(|id| is_image(*id)) {
            let first = end + text_tokens;
            // The span ends before the next text token, or before the first token of another span.
            end = first + 1 + ids[first + 1..].iter().take_while(|id| *id & (IMAGE | FIRST) == IMAGE).count();
            self.0.push((start + first, ImageSpan::of(&ids[first..end])));
        }
    }

    pub fn spans(&self) -> impl Iterator<Item = ImageSpan> {
        self.0.iter().map(|(_, span)| *span)
    }

    /// The image tokens in a range of the sequence, each with its index in that range.
    pub fn tokens(&self, range: Range<usize>) -> impl Iterator<Item = (usize, ImageToken)> {
        self.0.iter().flat_map(move |&(first, span)| {
            let overlap = first.max(range.start)..range.end.min(first + span.tokens);
            overlap.map(move |at| (at - range.start, ImageToken { span, index: at - first }))
        })
    }

    /// The RoPE position of the token at an index.
    pub fn position(&self, index: usize) -> usize {
        self.0.iter().fold(index, |position, (first, span)| {
            let count = index.saturating_sub(*first).min(span.tokens);
            position + span.positions(count) - count
        })
    }
}

/// The distinct images of some sequences.
pub fn images<'i>(sequences: impl IntoIterator<Item = &'i [u32]>) -> std::collections::BTreeSet<ImageId> {
    sequences.into_iter().flat_map(|ids| SequenceImages::of(ids).0).map(|(_, span)| span.image).collect()
}
