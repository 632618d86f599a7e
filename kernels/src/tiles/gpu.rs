//! Launchers of the CUDA kernels for strided tile copies and EMA updates.
//!
//! A *tile* is a strided block of a flat buffer. The source and the destination are the two *sides* of a copy, and each
//! is read as one *sequence*, tile after tile and row after row. A *word* is the unit that a thread handles at once: up
//! to 16 bytes in a copy, and one element in an EMA update.

use tch::{Device, Kind, Tensor};

use super::{Sequence, Tile};
use crate::KernelError;
use crate::cuda::{self, Floats, IndexTable, Kernel, Machine, Moved, Out, Real, Span, launch, sources};

const THREADS: u32 = 256;
/// Words per thread block.
const CHUNK: usize = 16 * THREADS as usize;

const MOVE: Kernel = sources::TILES.kernel("tiles_move", THREADS);
const BLEND: Kernel = sources::TILES.kernel("tiles_blend", THREADS);

/// One side of a copy: the tiles that are read or written, in a buffer of `len` elements.
#[derive(Clone, Copy, Debug)]
pub struct Side<'a> {
    /// Elements in the buffer.
    pub len: usize,
    /// Tiles in copy order.
    pub tiles: &'a [Tile],
}

/// Copies once between two tensors on a GPU.
pub(super) fn move_tiles(
    from: &Tensor,
    from_tiles: &[Tile],
    to: &mut Tensor,
    to_tiles: &[Tile],
) -> Result<(), KernelError> {
    let Device::Cuda(ordinal) = from.device() else {
        return Err(KernelError::invalid(format!("expected tiles on a GPU, found them on {:?}", from.device())));
    };

    let side = |tensor: &Tensor, tiles| Side { len: tensor.numel(), tiles };
    let source = side(from, from_tiles);
    let target = side(to, to_tiles);
    let moves = Moves::new(from.kind(), source, target, from.device())?;
    moves.run(&cuda::gpu(ordinal)?, Span::of(from)?, Out::of(to)?)
}

/// A planned [`move_tiles`](super::move_tiles); for `pack` and `unpack`, one side is [`Tile::whole`]. It is planned once and
/// run at every resharding.
#[derive(Debug)]
pub struct Moves {
    table: Table,
    kind: Kind,
    /// Bytes moved at once.
    word: usize,
}

/// A planned EMA update: each element w becomes w + rate · (v − w), with v from the tiles of another buffer.
#[derive(Debug)]
pub struct Blend {
    table: Table,
}

/// Both sides in words, as the kernels read them.
#[derive(Debug)]
struct Table {
    /// Per tile: first word, pitch, columns, offset in the sequence.
    entries: IndexTable,
    /// Tiles on the two sides.
    tiles: [usize; 2],
    words: usize,
    /// Elements in the two buffers.
    lens: [usize; 2],
}

#[derive(Clone, Copy)]
#[repr(C)]
struct TableArguments {
    from: u64,
    from_tiles: i64,
    to: u64,
    to_tiles: i64,
    words: i64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct MoveArguments {
    table: TableArguments,
    from: u64,
    to: u64,
    word: i64,
}

#[derive(Clone, Copy)]
#[repr(C)]
struct BlendArguments {
    table: TableArguments,
    from: Floats,
    exact: u64,
    rounded: Floats,
    rate: f32,
}

impl Moves {
    /// Plans copies on `device` between buffers of `kind`: f32, f64, f16 or bf16. Both sides have equally many elements, and
    /// the destination tiles do not overlap.
    pub fn new(kind: Kind, from: Side, to: Side, device: Device) -> Result<Self, KernelError> {
        let size = kind.elt_size_in_bytes();
        let sides = sequences(size, from, to)?;

        // The word is the largest power of two, up to 16 bytes, that divides every offset, width and pitch.
        let mut size_bits: usize = 16;
        for tile in sides.iter().flat_map(|side| &side.tiles) {
            size_bits |= tile.at | tile.columns;
            if tile.rows > 1 {
                size_bits |= tile.pitch;
            }
        }
        let word = 1 << size_bits.trailing_zeros();

        Ok(Moves { table: Table::new(&sides, word, [from.len, to.len], device)?, kind, word })
    }

    /// Runs the copy. Both buffers are 16-byte aligned.
    pub fn run(&self, machine: &impl Machine, from: Span<Moved>, to: Out<Moved>) -> Result<(), KernelError> {
        let arguments = MoveArguments {
            table: self.table.arguments([from.len(), to.len()])?,
            from: from.start(),
            to: to.start(),
            word: self.word as i64,
        };

        if [from.kind(), to.kind()] != [self.kind; 2] {
            return Err(KernelError::invalid(format!(
                "expected buffers of {:?}, found {:?} and {:?}",
                self.kind,
                from.kind(),
                to.kind()
            )));
        }
        if !(from.start() | to.start()).is_multiple_of(self.word as u64) {
            return Err(KernelError::invalid("expected buffers that begin at a multiple of 16 bytes"));
        }

        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &MOVE, self.table.blocks(), &arguments) }
    }
}

impl Blend {
    /// Plans EMA updates on `device`; the sides are as for [`Moves::new`].
    pub fn new(from: Side, to: Side, device: Device) -> Result<Self, KernelError> {
        let sides = sequences(1, from, to)?;
        Ok(Blend { table: Table::new(&sides, 1, [from.len, to.len], device)? })
    }

    /// Moves the f32 master copy `exact` towards `from` by `rate`, from 0 to 1, and writes the result to `rounded` too, a
    /// buffer of equal length. Small updates would be lost in lower precision.
    pub fn run(
        &self,
        machine: &impl Machine,
        from: Span<Real>,
        rate: f32,
        exact: Out<f32>,
        rounded: Option<Out<Real>>,
    ) -> Result<(), KernelError> {
        if let Some(rounded) = &rounded {
            rounded.expect_len(exact.len(), "rounded elements")?;
        }

        let arguments = BlendArguments {
            table: self.table.arguments([from.len(), exact.len()])?,
            from: from.floats(),
            exact: exact.start(),
            rounded: rounded.map_or(Floats::NULL, |rounded| rounded.floats()),
            rate,
        };
        // SAFETY: the struct mirrors the kernel's, and the sizes fit.
        unsafe { launch(machine, &BLEND, self.table.blocks(), &arguments) }
    }
}

/// Both sides at `size` units per element; an error unless one can be copied to the other.
fn sequences(size: usize, from: Side, to: Side) -> Result<[Sequence; 2], KernelError> {
    let sequence = |side: Side| Sequence::new(side.tiles, size, side.len * size);
    let sides = [sequence(from)?, sequence(to)?];
    super::check_copyable(&sides[0], &sides[1], size)?;
    Ok(sides)
}

impl Table {
    fn new(sides: &[Sequence; 2], word: usize, lens: [usize; 2], device: Device) -> Result<Self, KernelError> {
        let tiles = sides.iter().flat_map(|side| side.tiles.iter().zip(&side.starts));
        let entries = tiles.flat_map(|(t, start)| [t.at, t.pitch, t.columns, *start]);
        let entries: Vec<i64> = entries.map(|bytes| (bytes / word) as i64).collect();
        Ok(Table {
            entries: IndexTable::new(&entries, device)?,
            tiles: [sides[0].tiles.len(), sides[1].tiles.len()],
            words: sides[0].len() / word,
            lens,
        })
    }

    fn blocks(&self) -> [usize; 3] {
        [self.words.div_ceil(CHUNK), 1, 1]
    }

    /// The kernels' argument, for buffers of these lengths.
    fn arguments(&self, lens: [usize; 2]) -> Result<TableArguments, KernelError> {
        if lens != self.lens {
            return Err(KernelError::invalid(format!("expected buffers of {:?} elements, found {lens:?}", self.lens)));
        }
        let [from_tiles, to_tiles] = self.tiles;
        Ok(TableArguments {
            from: self.entries.start(0),
            from_tiles: from_tiles as i64,
            to: self.entries.start(4 * from_tiles),
            to_tiles: to_tiles as i64,
            words: self.words as i64,
        })
    }
}
