//! Strided copies of matrix tiles between flat buffers, for weight resharding.
//!
//! Both sides of a copy are read as one sequence, tile after tile and row after row. Threads take equal chunks of the sequence,
//! and each copies the longest runs that are contiguous on both sides.

pub mod gpu;
mod plain;

use std::ops::Range;

use tch::{Device, Kind, Tensor};

use crate::parallel::{SharedSlice, for_each};
use crate::{FastPath, KernelError};

/// Bytes per chunk: far beyond the cost of seeking, and small enough to balance threads.
const CHUNK: usize = 1 << 20;

/// A strided `[rows, columns]` block of a flat buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tile {
    /// Offset of the first element.
    pub at: i64,
    /// Row stride in elements; at least `columns`.
    pub pitch: i64,
    /// Number of rows.
    pub rows: i64,
    /// Elements per row.
    pub columns: i64,
}

/// Copies the tiles of `flat` one after another into `out`, which holds exactly them.
///
/// Both tensors are contiguous and on one device, of one kind: f32, f64, f16 or bf16.
pub fn pack(flat: &Tensor, tiles: &[Tile], out: &mut Tensor) -> Result<(), KernelError> {
    let whole = Tile::whole(out.numel());
    move_tiles(flat, tiles, out, &[whole])
}

/// Copies `packed`, which holds exactly the tiles, into their places in `flat`: the inverse of [`pack`].
pub fn unpack(packed: &Tensor, tiles: &[Tile], flat: &mut Tensor) -> Result<(), KernelError> {
    move_tiles(packed, &[Tile::whole(packed.numel())], flat, tiles)
}

/// Copies the elements of `from_tiles`, in order, to those of `to_tiles`.
///
/// Both sides hold equally many elements, but may be tiled differently. The buffers share no memory, and the destination tiles
/// do not overlap.
pub fn move_tiles(from: &Tensor, from_tiles: &[Tile], to: &mut Tensor, to_tiles: &[Tile]) -> Result<(), KernelError> {
    if from.kind() != to.kind() {
        return Err(KernelError::invalid(format!(
            "expected buffers of one dtype, found {:?} and {:?}",
            from.kind(),
            to.kind()
        )));
    }

    if !FastPath::Tiles.is_enabled() {
        return plain::move_tiles(from, from_tiles, to, to_tiles);
    }
    if from.device() != Device::Cpu {
        return gpu::move_tiles(from, from_tiles, to, to_tiles);
    }

    let element_size = from.kind().elt_size_in_bytes();
    let from = Bytes::of(from)?;
    let to = Bytes::of(to)?;
    if from.start < to.start + to.len && to.start < from.start + from.len {
        return Err(KernelError::invalid("expected two buffers, found two views of the same memory"));
    }
    let source = Sequence::new(from_tiles, element_size, from.len)?;
    let target = Sequence::new(to_tiles, element_size, to.len)?;
    check_copyable(&source, &target, element_size)?;

    // SAFETY: `of` found a live buffer of this address and length; `from` is borrowed and `to` is another one.
    let bytes = unsafe { std::slice::from_raw_parts(from.start as *const u8, from.len) };
    // SAFETY: as above; `to` is borrowed mutably and shares no memory with `from`.
    let out = unsafe { std::slice::from_raw_parts_mut(to.start as *mut u8, to.len) };
    let out = SharedSlice::new(out);
    for_each(source.len().div_ceil(CHUNK), |chunk| {
        let span = chunk * CHUNK..source.len().min((chunk + 1) * CHUNK);
        source.for_each_run(&target, span, |from, to, len| {
            // SAFETY: the target's tiles are disjoint, and each chunk writes its own part of their sequence.
            unsafe { out.slice(to, len) }.copy_from_slice(&bytes[from..from + len]);
        });
    });
    Ok(())
}

/// Fails unless `source` can be written to `target`, both in bytes.
fn check_copyable(source: &Sequence, target: &Sequence, element_size: usize) -> Result<(), KernelError> {
    if source.len() != target.len() {
        return Err(KernelError::invalid(format!(
            "tiles of {} elements do not fill tiles of {}",
            source.len() / element_size,
            target.len() / element_size
        )));
    }
    target.check_disjoint()
}

impl Tile {
    /// A buffer of `len` elements as one row.
    pub fn whole(len: usize) -> Tile {
        Tile { at: 0, pitch: len as i64, rows: 1, columns: len as i64 }
    }
}

/// Address and length of a tensor's data.
struct Bytes {
    start: usize,
    len: usize,
}

impl Bytes {
    fn of(tensor: &Tensor) -> Result<Self, KernelError> {
        if tensor.device() != Device::Cpu || !tensor.is_contiguous() {
            return Err(KernelError::invalid("expected a contiguous tensor on the CPU"));
        }
        match tensor.kind() {
            Kind::Float | Kind::Double | Kind::Half | Kind::BFloat16 => {}
            other => return Err(KernelError::invalid(format!("expected floating-point numbers, found {other:?}"))),
        }

        let len = tensor.numel() * tensor.kind().elt_size_in_bytes();
        // An empty tensor may have no storage, but a slice needs an address.
        let start = match len {
            0 => std::ptr::dangling::<u8>() as usize,
            _ => tensor.data_ptr() as usize,
        };
        Ok(Bytes { start, len })
    }
}

/// A [`Tile`] in bytes, not empty.
#[derive(Clone, Copy, Debug)]
struct ByteTile {
    at: usize,
    pitch: usize,
    rows: usize,
    columns: usize,
}

impl ByteTile {
    /// The tile in bytes, which must lie in a buffer of `capacity` bytes; `None` if it is empty.
    fn of(tile: &Tile, element_size: usize, capacity: usize) -> Result<Option<Self>, KernelError> {
        let bytes = |elements: i64| usize::try_from(elements).ok()?.checked_mul(element_size);
        let strided = || {
            Some(ByteTile {
                at: bytes(tile.at)?,
                pitch: bytes(tile.pitch)?,
                rows: usize::try_from(tile.rows).ok()?,
                columns: bytes(tile.columns)?,
            })
        };
        let out_of_bounds =
            || KernelError::invalid(format!("{tile:?} is not in a buffer of {} elements", capacity / element_size));
        let strided = strided().ok_or_else(out_of_bounds)?;
        if strided.rows == 0 || strided.columns == 0 {
            return Ok(None);
        }

        let last = (strided.rows - 1)
            .checked_mul(strided.pitch)
            .and_then(|below| below.checked_add(strided.at)?.checked_add(strided.columns));
        match last {
            Some(end) if end <= capacity && (strided.rows == 1 || strided.pitch >= strided.columns) => {
                Ok(Some(strided.joined()))
            }
            _ => Err(out_of_bounds()),
        }
    }

    /// Merges contiguous rows into one, whose pitch is its length.
    fn joined(self) -> Self {
        let columns = self.rows * self.columns;
        if self.rows == 1 || self.pitch == self.columns {
            ByteTile { at: self.at, pitch: columns, rows: 1, columns }
        } else {
            self
        }
    }

    fn len(&self) -> usize {
        self.rows * self.columns
    }

    fn end(&self) -> usize {
        self.at + (self.rows - 1) * self.pitch + self.columns
    }

    /// Whether the tiles overlap; `other` does not begin before this one.
    fn overlaps(&self, other: &ByteTile) -> bool {
        if self.pitch == other.pitch {
            // Tiles of one matrix: the first row of `other` begins in `row` of this one and may end in the next.
            let row = (other.at - self.at) / self.pitch;
            let column = (other.at - self.at) % self.pitch;
            let starts_inside = row < self.rows && column < self.columns;
            return starts_inside || (row + 1 < self.rows && column + other.columns > self.pitch);
        }

        // Different pitches: walk the rows of both tiles in address order.
        let mut i = 0;
        let mut j = 0;
        while i < self.rows && j < other.rows {
            let a = self.at + i * self.pitch;
            let b = other.at + j * other.pitch;
            if a < b + other.columns && b < a + self.columns {
                return true;
            }
            if a < b { i += 1 } else { j += 1 }
        }
        false
    }
}

/// The bytes of tiles, one after another.
struct Sequence {
    tiles: Vec<ByteTile>,
    /// Each tile's offset in the sequence, then the total length.
    starts: Vec<usize>,
}

impl Sequence {
    fn new(tiles: &[Tile], element_size: usize, capacity: usize) -> Result<Self, KernelError> {
        let tiles = tiles.iter().map(|tile| ByteTile::of(tile, element_size, capacity));
        let tiles: Vec<ByteTile> = tiles.filter_map(Result::transpose).collect::<Result<_, _>>()?;
        let mut starts = vec![0];
        for tile in &tiles {
            let before = starts[starts.len() - 1];
            starts.push(before + tile.len());
        }
        Ok(Sequence { tiles, starts })
    }

    fn len(&self) -> usize {
        self.starts[self.tiles.len()]
    }

    /// Fails if two tiles overlap.
    fn check_disjoint(&self) -> Result<(), KernelError> {
        let mut tiles = self.tiles.clone();
        tiles.sort_unstable_by_key(|tile| tile.at);
        for (i, tile) in tiles.iter().enumerate() {
            let mut candidates = tiles[i + 1..].iter().take_while(|t| t.at < tile.end());
            if candidates.any(|other| tile.overlaps(other)) {
                return Err(KernelError::invalid("two of the tiles to write overlap"));
            }
        }
        Ok(())
    }

    /// Walks a span of this sequence and of `other` together; `run` gets both offsets and the length of each run that is
    /// contiguous in both.
    fn for_each_run(&self, other: &Sequence, span: Range<usize>, mut run: impl FnMut(usize, usize, usize)) {
        if span.is_empty() {
            return;
        }

        let mut source = self.seek(span.start);
        let mut target = other.seek(span.start);
        let mut remaining = span.len();
        loop {
            let len = source.run().min(target.run()).min(remaining);
            run(source.at(), target.at(), len);
            remaining -= len;
            if remaining == 0 {
                return;
            }
            source.skip(len);
            target.skip(len);
        }
    }

    /// A cursor at byte `at` of the sequence, which is not its end.
    fn seek(&self, at: usize) -> Cursor<'_> {
        let tile = self.starts.partition_point(|start| *start <= at) - 1;
        let within = at - self.starts[tile];
        let columns = self.tiles[tile].columns;
        Cursor { tiles: &self.tiles[tile..], row: within / columns, column: within % columns }
    }
}

/// A position in a [`Sequence`], inside the first of the remaining tiles.
struct Cursor<'a> {
    tiles: &'a [ByteTile],
    row: usize,
    column: usize,
}

impl Cursor<'_> {
    fn at(&self) -> usize {
        self.tiles[0].at + self.row * self.tiles[0].pitch + self.column
    }

    /// Bytes left in the row.
    fn run(&self) -> usize {
        self.tiles[0].columns - self.column
    }

    /// Advances by at most the rest of the row.
    fn skip(&mut self, len: usize) {
        self.column += len;
        if self.column == self.tiles[0].columns {
            self.row += 1;
            self.column = 0;
        }
        if self.row == self.tiles[0].rows {
            self.tiles = &self.tiles[1..];
            self.row = 0;
        }
    }
}

#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod tests;
