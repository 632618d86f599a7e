//! Which rectangle of which matrix goes from which rank to which, when a model changes its layout.
//!
//! A rank takes what it has from itself, then from a rank of its machine. What no rank of a machine has
//! enters it once, at a rank that needs it, and is passed on from there. So the numbers on the wire are as few as they can
//! be: every rank gets each number that it lacks once, and every machine each number that it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

/// A rectangle of a matrix in a rank's buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tile {
    /// Which matrix of the model.
    pub matrix: u32,
    /// Its rows.
    pub rows: Range<u64>,
    /// Its columns.
    pub columns: Range<u64>,
    /// The element of the buffer that holds its first number.
    pub at: u64,
    /// Elements from a row to the next one there.
    pub pitch: u64,
}

/// What a rank holds of a model, or is to hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The rank.
    pub rank: usize,
    /// Its tiles, none of which overlaps another.
    pub tiles: Vec<Tile>,
}

/// A rectangle that moves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Which matrix of the model.
    pub matrix: u32,
    /// Its rows.
    pub rows: Range<u64>,
    /// Its columns.
    pub columns: Range<u64>,
    /// Its first number in the sender's buffer.
    pub from_at: u64,
    /// Elements from a row to the next one there.
    pub from_pitch: u64,
    /// Its first number in the receiver's new buffer.
    pub to_at: u64,
    /// Elements from a row to the next one there.
    pub to_pitch: u64,
}

/// Everything that goes from one rank to another in a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Who has it.
    pub from: usize,
    /// Who needs it: the same rank for a copy within its memory.
    pub to: usize,
    /// What moves, by matrix, row and column.
    pub pieces: Vec<Piece>,
}

/// A reallocation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// Transfers that can run at once, sorted by sender and receiver. The first round reads the buffers of
    /// the sources; the second, which may be missing, passes on from the targets' buffers what the first one
    /// brought there.
    pub rounds: Vec<Vec<Transfer>>,
}

/// Numbers on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// From a rank to another.
    pub ranks: u64,
    /// Those of them that go from a machine to another.
    pub machines: u64,
}

/// A number that is needed and that no source has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// Who needs it.
    pub rank: usize,
    /// Which matrix of the model.
    pub matrix: u32,
    /// Its rows.
    pub rows: Range<u64>,
    /// Its columns.
    pub columns: Range<u64>,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let Gap {
            rank,
            matrix,
            rows,
            columns,
        } = self;
        write!(
            f,
            "rank {rank} needs rows {rows:?} and columns {columns:?} of matrix {matrix}, which no rank has"
        )
    }
}

impl std::error::Error for Gap {}

impl Piece {
    fn size(&self) -> u64 {
        area(&self.rows, &self.columns)
    }
}

impl Moves {
    /// Numbers that leave a rank, and those that leave a machine.
    pub fn traffic(&self, machine_of: &dyn Fn(usize) -> usize) -> Traffic {
        let mut traffic = Traffic::default();
        let sent = self.rounds.iter().flatten().filter(|t| t.from != t.to);
        for transfer in sent {
            let elements: u64 = transfer.pieces.iter().map(Piece::size).sum();
            traffic.ranks += elements;
            if machine_of(transfer.from) != machine_of(transfer.to) {
                traffic.machines += elements;
            }
        }
        traffic
    }
}

/// How the targets get what they need from the sources, whose tiles may overlap as those of replicas do.
/// The same holdings give the same moves on every rank.
pub fn moves(
    sources: &[Holding],
    targets: &[Holding],
    machine_of: &dyn Fn(usize) -> usize,
) -> Result<Moves, Gap> {
    let mut choice = SenderChoice {
        machine_of,
        sent: BTreeMap::new(),
        fetched: BTreeMap::new(),
        rounds: [BTreeMap::new(), BTreeMap::new()],
    };
    for cell in cells(sources, targets) {
        choice.cell(&cell)?;
    }
    let rounds = choice.rounds.into_iter().map(|transfers| {
        let transfers = transfers.into_iter().map(|((from, to), pieces)| Transfer {
            from,
            to,
            pieces: joined(pieces),
        });
        transfers.collect::<Vec<_>>()
    });
    let mut rounds: Vec<Vec<Transfer>> = rounds.collect();
    while rounds.last().is_some_and(Vec::is_empty) {
        rounds.pop();
    }
    Ok(Moves { rounds })
}

/// The least that any reallocation sends: each number that a rank lacks reaches it once, and each number that
/// no rank of a machine has enters that machine once.
pub fn lower_bound(
    sources: &[Holding],
    targets: &[Holding],
    machine_of: &dyn Fn(usize) -> usize,
) -> Traffic {
    let mut traffic = Traffic::default();
    for cell in cells(sources, targets) {
        let has: BTreeSet<usize> = cell.has.iter().map(|location| location.rank).collect();
        let near: BTreeSet<usize> = has.iter().map(|rank| machine_of(*rank)).collect();
        let needs = cell.needs.iter().map(|location| location.rank);
        let lacks: Vec<usize> = needs.filter(|rank| !has.contains(rank)).collect();
        let machines: BTreeSet<usize> = lacks.iter().map(|rank| machine_of(*rank)).collect();
        let size = area(&cell.rows, &cell.columns);
        traffic.ranks += size * lacks.len() as u64;
        traffic.machines += size * machines.difference(&near).count() as u64;
    }
    traffic
}

fn area(rows: &Range<u64>, columns: &Range<u64>) -> u64 {
    (rows.end - rows.start) * (columns.end - columns.start)
}

/// A rectangle that no tile cuts further.
struct Cell {
    matrix: u32,
    rows: Range<u64>,
    columns: Range<u64>,
    /// Where the sources have it, by rank.
    has: Vec<Location>,
    /// Where the targets want it, by rank.
    needs: Vec<Location>,
}

/// A rectangle's place in a rank's buffer.
#[derive(Clone, Copy)]
struct Location {
    rank: usize,
    at: u64,
    pitch: u64,
}

/// The cells that a target needs, by matrix, row and column.
fn cells<'h>(sources: &'h [Holding], targets: &'h [Holding]) -> impl Iterator<Item = Cell> + 'h {
    let mut matrices: BTreeMap<u32, [Vec<(usize, &Tile)>; 2]> = BTreeMap::new();
    for (side, holdings) in [sources, targets].into_iter().enumerate() {
        for holding in holdings {
            for tile in &holding.tiles {
                let tiles = matrices.entry(tile.matrix).or_default();
                tiles[side].push((holding.rank, tile));
            }
        }
    }
    matrices.into_iter().flat_map(|(matrix, sides)| {
        let tiles = || sides.iter().flatten().map(|(_, tile)| *tile);
        let rows = bounds(tiles().map(|tile| &tile.rows));
        let columns = bounds(tiles().map(|tile| &tile.columns));
        let across = columns.len().saturating_sub(1);
        let mut cells: Vec<Cell> = vec![];
        for row in rows.windows(2) {
            cells.extend(columns.windows(2).map(|column| Cell {
                matrix,
                rows: row[0]..row[1],
                columns: column[0]..column[1],
                has: vec![],
                needs: vec![],
            }));
        }
        for (side, tiles) in sides.iter().enumerate() {
            for (rank, tile) in tiles {
                for row in within(&rows, &tile.rows) {
                    for column in within(&columns, &tile.columns) {
                        let cell = &mut cells[row * across + column];
                        let down = (cell.rows.start - tile.rows.start) * tile.pitch;
                        let location = Location {
                            rank: *rank,
                            at: tile.at + down + cell.columns.start - tile.columns.start,
                            pitch: tile.pitch,
                        };
                        match side {
                            0 => cell.has.push(location),
                            _ => cell.needs.push(location),
                        }
                    }
                }
            }
        }
        cells.retain(|cell| !cell.needs.is_empty());
        for cell in &mut cells {
            cell.has.sort_by_key(|location| location.rank);
            cell.needs.sort_by_key(|location| location.rank);
        }
        cells
    })
}

/// Where ranges begin and end.
fn bounds<'t>(ranges: impl Iterator<Item = &'t Range<u64>>) -> Vec<u64> {
    let mut bounds: Vec<u64> = ranges.flat_map(|range| [range.start, range.end]).collect();
    bounds.sort_unstable();
    bounds.dedup();
    bounds
}

/// The intervals between cuts that lie in a range, which begins and ends at cuts.
fn within(bounds: &[u64], range: &Range<u64>) -> Range<usize> {
    bounds.partition_point(|bound| *bound < range.start)
        ..bounds.partition_point(|bound| *bound < range.end)
}

/// Pieces by sender and receiver.
type Transfers = BTreeMap<(usize, usize), Vec<Piece>>;

/// Who sends what, decided cell by cell so that the load is even.
struct SenderChoice<'m> {
    machine_of: &'m dyn Fn(usize) -> usize,
    /// Numbers that a rank sends, by rank.
    sent: BTreeMap<usize, u64>,
    /// Numbers that a rank gets from other machines, by rank.
    fetched: BTreeMap<usize, u64>,
    rounds: [Transfers; 2],
}

impl SenderChoice<'_> {
    fn cell(&mut self, cell: &Cell) -> Result<(), Gap> {
        let mut lacking: BTreeMap<usize, Vec<&Location>> = BTreeMap::new();
        for location in &cell.needs {
            match cell.has.iter().find(|own| own.rank == location.rank) {
                Some(own) => self.send(0, cell, own, location),
                None => {
                    let machine = (self.machine_of)(location.rank);
                    lacking.entry(machine).or_default().push(location);
                }
            }
        }
        for (machine, locations) in lacking {
            let is_near = |location: &&Location| (self.machine_of)(location.rank) == machine;
            let near: Vec<&Location> = cell.has.iter().filter(is_near).collect();
            if !near.is_empty() {
                for location in locations {
                    if let Some(from) = least(&self.sent, near.iter().copied()) {
                        self.send(0, cell, from, location);
                    }
                }
                continue;
            }
            let first = least(&self.fetched, locations.iter().copied());
            let from = least(&self.sent, cell.has.iter());
            // Spots are never none: their machine is listed because of them.
            let (Some(first), Some(from)) = (first, from) else {
                return Err(Gap {
                    rank: locations.first().map_or(0, |location| location.rank),
                    matrix: cell.matrix,
                    rows: cell.rows.clone(),
                    columns: cell.columns.clone(),
                });
            };
            *self.fetched.entry(first.rank).or_default() += area(&cell.rows, &cell.columns);
            self.send(0, cell, from, first);
            for location in locations
                .iter()
                .filter(|location| location.rank != first.rank)
            {
                self.send(1, cell, first, location);
            }
        }
        Ok(())
    }

    fn send(&mut self, round: usize, cell: &Cell, from: &Location, to: &Location) {
        if from.rank != to.rank {
            *self.sent.entry(from.rank).or_default() += area(&cell.rows, &cell.columns);
        }
        let pieces = self.rounds[round].entry((from.rank, to.rank)).or_default();
        pieces.push(Piece {
            matrix: cell.matrix,
            rows: cell.rows.clone(),
            columns: cell.columns.clone(),
            from_at: from.at,
            from_pitch: from.pitch,
            to_at: to.at,
            to_pitch: to.pitch,
        });
    }
}

/// The spot whose rank has the least to do so far, the lowest rank among equals.
fn least<'s>(
    load: &BTreeMap<usize, u64>,
    locations: impl Iterator<Item = &'s Location>,
) -> Option<&'s Location> {
    locations.min_by_key(|location| {
        (
            load.get(&location.rank).copied().unwrap_or(0),
            location.rank,
        )
    })
}

/// Pieces that lie side by side in both buffers become one.
fn joined(mut pieces: Vec<Piece>) -> Vec<Piece> {
    pieces.sort_by_key(|p| (p.matrix, p.rows.start, p.columns.start));
    let mut pieces = merged(pieces, |a, b| {
        let width = a.columns.end - a.columns.start;
        let beside = a.rows == b.rows && a.columns.end == b.columns.start;
        (beside && (a.from_at + width, a.to_at + width) == (b.from_at, b.to_at)).then(|| {
            a.columns.end = b.columns.end;
        })
    });
    pieces.sort_by_key(|p| (p.matrix, p.columns.start, p.rows.start));
    let mut pieces = merged(pieces, |a, b| {
        let height = a.rows.end - a.rows.start;
        let below = a.columns == b.columns && a.rows.end == b.rows.start;
        let next = (
            a.from_at + height * a.from_pitch,
            a.to_at + height * a.to_pitch,
        );
        (below && next == (b.from_at, b.to_at)).then(|| a.rows.end = b.rows.end)
    });
    pieces.sort_by_key(|p| (p.matrix, p.rows.start, p.columns.start));
    pieces
}

/// Lets a piece take in the next one where `join` does so.
fn merged(pieces: Vec<Piece>, join: impl Fn(&mut Piece, &Piece) -> Option<()>) -> Vec<Piece> {
    let mut merged: Vec<Piece> = Vec::with_capacity(pieces.len());
    for piece in pieces {
        let last = merged.last_mut().filter(|last| {
            (last.matrix, last.from_pitch, last.to_pitch)
                == (piece.matrix, piece.from_pitch, piece.to_pitch)
        });
        if last.and_then(|last| join(last, &piece)).is_none() {
            merged.push(piece);
        }
    }
    merged
}
