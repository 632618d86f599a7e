//! Rectangles of matrices, copied between flat buffers: what moves when a model's layout changes.
//!
//! Both sides of a copy are read as one sequence, tile after tile and line after line. The sequence is cut into equal
//! shares for the threads, and each copies the longest runs that are contiguous on both sides.

pub mod gpu;

use std::ops::Range;

use tch::{Device, Kind, Tensor};

use crate::parallel::{Shared, for_each};

/// Bytes a thread copies before it takes more: far beyond what it costs to find the place, and enough shares to
/// balance.
const SHARE: usize = 1 << 20;

/// `rows` lines of `columns` numbers in a flat buffer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tile {
    /// The element that the first line begins with.
    pub at: i64,
    /// Elements from the beginning of one line to that of the next; at least `columns`.
    pub pitch: i64,
    /// Lines.
    pub rows: i64,
    /// Numbers in a line.
    pub columns: i64,
}

/// Copies the tiles of `flat` one after another into `out`, which holds exactly them.
///
/// Both tensors are contiguous and on one device, of one kind: f32, f64, f16 or bf16.
pub fn pack(flat: &Tensor, tiles: &[Tile], out: &mut Tensor) -> Result<(), String> {
    let all = Tile::whole(out.numel());
    move_tiles(flat, tiles, out, &[all])
}

/// Copies `packed`, which holds exactly the tiles, into their places in `flat`: the inverse of [`pack`].
pub fn unpack(packed: &Tensor, tiles: &[Tile], flat: &mut Tensor) -> Result<(), String> {
    move_tiles(packed, &[Tile::whole(packed.numel())], flat, tiles)
}

/// Copies the numbers of `from_tiles`, in their order, to the places of `to_tiles` in theirs.
///
/// The tiles on the two sides hold as many numbers, but may be cut differently. The buffers share no memory, and the
/// tiles that are written do not overlap.
pub fn move_tiles(
    from: &Tensor,
    from_tiles: &[Tile],
    to: &mut Tensor,
    to_tiles: &[Tile],
) -> Result<(), String> {
    if from.kind() != to.kind() {
        return Err(format!(
            "expected buffers of one kind, found {:?} and {:?}",
            from.kind(),
            to.kind()
        ));
    }
    if from.device() != Device::Cpu {
        return gpu::move_tiles(from, from_tiles, to, to_tiles);
    }
    let size = from.kind().elt_size_in_bytes();
    let (from, to) = (Bytes::of(from)?, Bytes::of(to)?);
    if from.start < to.start + to.len && to.start < from.start + from.len {
        return Err("expected two buffers, found two views of the same memory".into());
    }
    let source = Sequence::new(from_tiles, size, from.len)?;
    let target = Sequence::new(to_tiles, size, to.len)?;
    fits(&source, &target, size)?;
    // SAFETY: `of` found a live buffer of this place and length; `from` is borrowed and `to` is another one.
    let bytes = unsafe { std::slice::from_raw_parts(from.start as *const u8, from.len) };
    // SAFETY: as above; `to` is borrowed mutably and shares no memory with `from`.
    let room = unsafe { std::slice::from_raw_parts_mut(to.start as *mut u8, to.len) };
    let room = Shared::new(room);
    for_each(source.len().div_ceil(SHARE), |share| {
        let span = share * SHARE..source.len().min((share + 1) * SHARE);
        source.along(&target, span, |from, to, len| {
            // SAFETY: the target's tiles are disjoint, and each share writes its own part of their sequence.
            unsafe { room.slice(to, len) }.copy_from_slice(&bytes[from..from + len]);
        });
    });
    Ok(())
}

/// An error unless `source` can be written to `target`, both in bytes.
fn fits(source: &Sequence, target: &Sequence, size: usize) -> Result<(), String> {
    if source.len() != target.len() {
        return Err(format!(
            "tiles of {} numbers do not fill tiles of {}",
            source.len() / size,
            target.len() / size
        ));
    }
    target.disjoint()
}

impl Tile {
    /// A buffer of `len` numbers as one line.
    pub fn whole(len: usize) -> Tile {
        Tile {
            at: 0,
            pitch: len as i64,
            rows: 1,
            columns: len as i64,
        }
    }
}

/// Where a tensor's elements are.
struct Bytes {
    start: usize,
    len: usize,
}

impl Bytes {
    fn of(tensor: &Tensor) -> Result<Self, String> {
        if tensor.device() != Device::Cpu || !tensor.is_contiguous() {
            return Err("expected a contiguous tensor on the CPU".into());
        }
        match tensor.kind() {
            Kind::Float | Kind::Double | Kind::Half | Kind::BFloat16 => {}
            other => return Err(format!("expected floating-point numbers, found {other:?}")),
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
struct Lines {
    at: usize,
    pitch: usize,
    rows: usize,
    columns: usize,
}

impl Lines {
    /// The tile in bytes, if all of it lies in a buffer of `room` bytes; none if it is empty.
    fn of(tile: &Tile, size: usize, room: usize) -> Result<Option<Self>, String> {
        let bytes = |elements: i64| usize::try_from(elements).ok()?.checked_mul(size);
        let lines = || {
            Some(Lines {
                at: bytes(tile.at)?,
                pitch: bytes(tile.pitch)?,
                rows: usize::try_from(tile.rows).ok()?,
                columns: bytes(tile.columns)?,
            })
        };
        let wrong = || format!("{tile:?} is not in a buffer of {} numbers", room / size);
        let lines = lines().ok_or_else(wrong)?;
        if lines.rows == 0 || lines.columns == 0 {
            return Ok(None);
        }
        let last = (lines.rows - 1)
            .checked_mul(lines.pitch)
            .and_then(|below| below.checked_add(lines.at)?.checked_add(lines.columns));
        match last {
            Some(end) if end <= room && (lines.rows == 1 || lines.pitch >= lines.columns) => {
                Ok(Some(lines.joined()))
            }
            _ => Err(wrong()),
        }
    }

    /// Lines without a gap are one, whose pitch is its length.
    fn joined(self) -> Self {
        let columns = self.rows * self.columns;
        if self.rows == 1 || self.pitch == self.columns {
            Lines {
                at: self.at,
                pitch: columns,
                rows: 1,
                columns,
            }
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

    /// Whether some byte is in both; `other` does not begin before this one.
    fn meets(&self, other: &Lines) -> bool {
        if self.pitch == other.pitch {
            // Tiles of one matrix: the first line of `other` begins in `row` of this one and may end in the next.
            let (row, column) = (
                (other.at - self.at) / self.pitch,
                (other.at - self.at) % self.pitch,
            );
            return row < self.rows && column < self.columns
                || row + 1 < self.rows && column + other.columns > self.pitch;
        }
        let (mut i, mut j) = (0, 0);
        while i < self.rows && j < other.rows {
            let (a, b) = (self.at + i * self.pitch, other.at + j * other.pitch);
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
    tiles: Vec<Lines>,
    /// Where each tile begins in the sequence, and its length.
    starts: Vec<usize>,
}

impl Sequence {
    fn new(tiles: &[Tile], size: usize, room: usize) -> Result<Self, String> {
        let tiles = tiles.iter().map(|tile| Lines::of(tile, size, room));
        let tiles: Vec<Lines> = tiles
            .filter_map(Result::transpose)
            .collect::<Result<_, _>>()?;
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

    /// An error if a byte is in two tiles.
    fn disjoint(&self) -> Result<(), String> {
        let mut tiles = self.tiles.clone();
        tiles.sort_unstable_by_key(|tile| tile.at);
        for (i, tile) in tiles.iter().enumerate() {
            let mut near = tiles[i + 1..].iter().take_while(|t| t.at < tile.end());
            if near.any(|other| tile.meets(other)) {
                return Err("two of the tiles to write overlap".into());
            }
        }
        Ok(())
    }

    /// Walks a span of this sequence and of `other` together; `run` gets the places and the length of each run that
    /// is contiguous in both.
    fn along(
        &self,
        other: &Sequence,
        span: Range<usize>,
        mut run: impl FnMut(usize, usize, usize),
    ) {
        if span.is_empty() {
            return;
        }
        let (mut here, mut there) = (self.seek(span.start), other.seek(span.start));
        let mut left = span.len();
        loop {
            let len = here.run().min(there.run()).min(left);
            run(here.at(), there.at(), len);
            left -= len;
            if left == 0 {
                return;
            }
            here.skip(len);
            there.skip(len);
        }
    }

    /// The place of byte `at` of the sequence, which is not its end.
    fn seek(&self, at: usize) -> Cursor<'_> {
        let tile = self.starts.partition_point(|start| *start <= at) - 1;
        let (within, columns) = (at - self.starts[tile], self.tiles[tile].columns);
        Cursor {
            tiles: &self.tiles[tile..],
            row: within / columns,
            column: within % columns,
        }
    }
}

/// A place in a [`Sequence`]: in the first of the tiles left.
struct Cursor<'a> {
    tiles: &'a [Lines],
    row: usize,
    column: usize,
}

impl Cursor<'_> {
    fn at(&self) -> usize {
        self.tiles[0].at + self.row * self.tiles[0].pitch + self.column
    }

    /// Bytes left in the line.
    fn run(&self) -> usize {
        self.tiles[0].columns - self.column
    }

    /// Goes on by at most the rest of the line.
    fn skip(&mut self, len: usize) {
        self.column += len;
        if self.column == self.tiles[0].columns {
            (self.row, self.column) = (self.row + 1, 0);
        }
        if self.row == self.tiles[0].rows {
            (self.tiles, self.row) = (&self.tiles[1..], 0);
        }
    }
}

#[cfg(test)]
mod gpu_tests;
#[cfg(test)]
mod tests;
