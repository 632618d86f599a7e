//! Weight resharding: which block of which matrix goes from which rank to which when a model changes its layout.
//!
//! A rank copies from itself first, then from a rank of its machine. A block that a machine lacks enters it once, at a rank
//! that needs it, and is forwarded from there. So traffic is minimal: every rank, and every machine, receives each missing
//! element once. Of the replicas that hold a block, a rank keeps to few, since each pair of GPUs needs a communicator.
//!
//! A *tile* is a rectangle of a matrix that a rank holds or needs. Cutting a matrix along the edges of all tiles gives
//! *cells*, each of which a rank holds entirely or not at all. A sender is chosen for each cell, and adjacent cells
//! with the same route are merged into *pieces*.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

/// A rectangle of a matrix in a rank's buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tile {
    /// Index of the matrix in the model.
    pub matrix: u32,
    /// Row range in the matrix.
    pub rows: Range<u64>,
    /// Column range in the matrix.
    pub columns: Range<u64>,
    /// Offset of the first element in the buffer.
    pub at: u64,
    /// Row stride in that buffer, in elements.
    pub pitch: u64,
}

/// A rank's shard of a model, before or after resharding.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankShard {
    /// The rank.
    pub rank: usize,
    /// Disjoint tiles.
    pub tiles: Vec<Tile>,
}

/// A rectangle that is transferred.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Index of the matrix in the model.
    pub matrix: u32,
    /// Row range in the matrix.
    pub rows: Range<u64>,
    /// Column range in the matrix.
    pub columns: Range<u64>,
    /// Offset of the first element in the sender's buffer.
    pub from_at: u64,
    /// Row stride in that buffer, in elements.
    pub from_pitch: u64,
    /// Offset of the first element in the receiver's new buffer.
    pub to_at: u64,
    /// Row stride in that buffer, in elements.
    pub to_pitch: u64,
}

/// The pieces that one rank sends to another in a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// The sending rank.
    pub from: usize,
    /// The receiving rank; equal to `from` for a local copy.
    pub to: usize,
    /// Pieces, sorted by matrix, row and column.
    pub pieces: Vec<Piece>,
}

/// A resharding plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Moves {
    /// Rounds of concurrent transfers, sorted by sender and receiver. The first reads the sources' buffers; the optional second
    /// forwards from the targets' buffers what the first delivered.
    pub rounds: Vec<Vec<Transfer>>,
}

/// Elements transferred.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Elements sent between ranks.
    pub ranks: u64,
    /// Elements sent between machines; part of `ranks`.
    pub machines: u64,
}

/// A block that a target needs and no source has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The target rank.
    pub rank: usize,
    /// Index of the matrix in the model.
    pub matrix: u32,
    /// Row range in the matrix.
    pub rows: Range<u64>,
    /// Column range in the matrix.
    pub columns: Range<u64>,
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(
            f,
            "rank {} needs rows {:?} and columns {:?} of matrix {}, which no rank has",
            self.rank, self.rows, self.columns, self.matrix
        )
    }
}

impl std::error::Error for Gap {}

impl Piece {
    /// Number of elements.
    pub fn size(&self) -> u64 {
        area(&self.rows, &self.columns)
    }
}

impl Moves {
    /// Counts the elements that leave a rank, and those that leave a machine.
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

/// Plans the transfers from `sources`, whose tiles may overlap as those of replicas do, to `targets`. Deterministic, so every
/// rank derives the same plan.
pub fn moves(sources: &[RankShard], targets: &[RankShard], machine_of: &dyn Fn(usize) -> usize) -> Result<Moves, Gap> {
    let mut choice = SenderChoice {
        machine_of,
        fan_in: fan_in(sources.len(), targets.len()),
        receivers: BTreeMap::new(),
        sent: BTreeMap::new(),
        fetched: BTreeMap::new(),
        rounds: [BTreeMap::new(), BTreeMap::new()],
    };
    for cell in cells(sources, targets) {
        choice.route(&cell)?;
    }

    let rounds = choice.rounds.into_iter().map(|transfers| {
        let transfers =
            transfers.into_iter().map(|((from, to), pieces)| Transfer { from, to, pieces: coalesce(pieces) });
        transfers.collect::<Vec<_>>()
    });
    let mut rounds: Vec<Vec<Transfer>> = rounds.collect();
    while rounds.last().is_some_and(Vec::is_empty) {
        rounds.pop();
    }
    Ok(Moves { rounds })
}

/// The minimum traffic of any resharding: each missing element reaches a rank once, and a machine once.
pub fn lower_bound(sources: &[RankShard], targets: &[RankShard], machine_of: &dyn Fn(usize) -> usize) -> Traffic {
    let mut traffic = Traffic::default();
    for cell in cells(sources, targets) {
        let has: BTreeSet<usize> = cell.has.iter().map(|location| location.rank).collect();
        let holding_machines: BTreeSet<usize> = has.iter().map(|rank| machine_of(*rank)).collect();
        let needs = cell.needs.iter().map(|location| location.rank);
        let lacking: Vec<usize> = needs.filter(|rank| !has.contains(rank)).collect();
        let machines: BTreeSet<usize> = lacking.iter().map(|rank| machine_of(*rank)).collect();

        let size = area(&cell.rows, &cell.columns);
        traffic.ranks += size * lacking.len() as u64;
        traffic.machines += size * machines.difference(&holding_machines).count() as u64;
    }
    traffic
}

/// The number of replicas from which a target rank takes one shard: enough to give work to all source ranks.
pub(crate) fn fan_in(sources: usize, targets: usize) -> usize {
    sources.div_ceil(targets.max(1))
}

fn area(rows: &Range<u64>, columns: &Range<u64>) -> u64 {
    (rows.end - rows.start) * (columns.end - columns.start)
}

/// A rectangle that no tile boundary crosses.
struct Cell {
    matrix: u32,
    rows: Range<u64>,
    columns: Range<u64>,
    /// Locations in the sources, sorted by rank.
    has: Vec<Location>,
    /// Locations in the targets, sorted by rank.
    needs: Vec<Location>,
}

/// A rectangle's offset and row stride in a rank's buffer.
#[derive(Clone, Copy)]
struct Location {
    rank: usize,
    at: u64,
    pitch: u64,
}

/// The cells that a target needs, by matrix, row and column.
fn cells<'h>(sources: &'h [RankShard], targets: &'h [RankShard]) -> impl Iterator<Item = Cell> + 'h {
    let mut matrices: BTreeMap<u32, [Vec<(usize, &Tile)>; 2]> = BTreeMap::new();
    for (side, shards) in [sources, targets].into_iter().enumerate() {
        for shard in shards {
            for tile in &shard.tiles {
                let tiles = matrices.entry(tile.matrix).or_default();
                tiles[side].push((shard.rank, tile));
            }
        }
    }

    matrices.into_iter().flat_map(|(matrix, sides)| {
        let tiles = || sides.iter().flatten().map(|(_, tile)| *tile);
        let rows = bounds(tiles().map(|tile| &tile.rows));
        let columns = bounds(tiles().map(|tile| &tile.columns));
        let cells_per_row = columns.len().saturating_sub(1);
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
                        let cell = &mut cells[row * cells_per_row + column];
                        let row_offset = (cell.rows.start - tile.rows.start) * tile.pitch;
                        let location = Location {
                            rank: *rank,
                            at: tile.at + row_offset + cell.columns.start - tile.columns.start,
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

/// The sorted, distinct ends of ranges.
fn bounds<'t>(ranges: impl Iterator<Item = &'t Range<u64>>) -> Vec<u64> {
    let mut bounds: Vec<u64> = ranges.flat_map(|range| [range.start, range.end]).collect();
    bounds.sort_unstable();
    bounds.dedup();
    bounds
}

/// Indices of the intervals between `bounds` that a range covers; its ends are among the bounds.
fn within(bounds: &[u64], range: &Range<u64>) -> Range<usize> {
    bounds.partition_point(|bound| *bound < range.start)..bounds.partition_point(|bound| *bound < range.end)
}

/// The round in which sources send to targets.
const DIRECT_ROUND: usize = 0;
/// The round in which targets forward to other targets on their machine.
const FORWARDING_ROUND: usize = 1;

/// Pieces by sender and receiver.
type Transfers = BTreeMap<(usize, usize), Vec<Piece>>;

/// Chooses senders cell by cell, balancing the load.
struct SenderChoice<'m> {
    machine_of: &'m dyn Fn(usize) -> usize,
    /// See [`fan_in`].
    fan_in: usize,
    /// Number of other ranks that a source sends to, by rank.
    receivers: BTreeMap<usize, u64>,
    /// Elements sent, by rank.
    sent: BTreeMap<usize, u64>,
    /// Elements received from other machines, by rank.
    fetched: BTreeMap<usize, u64>,
    rounds: [Transfers; 2],
}

impl SenderChoice<'_> {
    /// Records a transfer for every target that needs the cell: from itself, from its machine, or else from another
    /// machine.
    fn route(&mut self, cell: &Cell) -> Result<(), Gap> {
        let mut lacking: BTreeMap<usize, Vec<&Location>> = BTreeMap::new();
        for location in &cell.needs {
            match cell.has.iter().find(|source| source.rank == location.rank) {
                Some(source) => self.send(DIRECT_ROUND, cell, source, location),
                None => {
                    let machine = (self.machine_of)(location.rank);
                    lacking.entry(machine).or_default().push(location);
                }
            }
        }

        for (machine, locations) in lacking {
            let is_local = |location: &&Location| (self.machine_of)(location.rank) == machine;
            let local_sources: Vec<&Location> = cell.has.iter().filter(is_local).collect();
            if !local_sources.is_empty() {
                for location in locations {
                    if let Some(from) = self.sender(local_sources.iter().copied(), location.rank) {
                        self.send(DIRECT_ROUND, cell, from, location);
                    }
                }
                continue;
            }

            // The cell enters the machine at one rank, which forwards it in the second round.
            let entry = least_loaded(&self.fetched, locations.iter().copied());
            let from = entry.and_then(|entry| self.sender(cell.has.iter(), entry.rank));
            // `locations` is never empty, so only a source can be missing.
            let (Some(entry), Some(from)) = (entry, from) else {
                return Err(Gap {
                    rank: locations.first().map_or(0, |location| location.rank),
                    matrix: cell.matrix,
                    rows: cell.rows.clone(),
                    columns: cell.columns.clone(),
                });
            };

            *self.fetched.entry(entry.rank).or_default() += area(&cell.rows, &cell.columns);
            self.send(DIRECT_ROUND, cell, from, entry);
            for location in locations.iter().filter(|location| location.rank != entry.rank) {
                self.send(FORWARDING_ROUND, cell, entry, location);
            }
        }
        Ok(())
    }

    /// Chooses which of the `holders` of a cell sends it to `receiver`. Once `fan_in` of them send to that receiver,
    /// the least loaded of those is reused, so that no further communicator is needed.
    fn sender<'c>(&mut self, holders: impl Iterator<Item = &'c Location>, receiver: usize) -> Option<&'c Location> {
        let (connected, others): (Vec<_>, Vec<_>) =
            holders.partition(|holder| self.rounds[DIRECT_ROUND].contains_key(&(holder.rank, receiver)));
        if connected.len() >= self.fan_in || others.is_empty() {
            return least_loaded(&self.sent, connected.into_iter());
        }

        let sender = least_loaded(&self.receivers, others.into_iter())?;
        *self.receivers.entry(sender.rank).or_default() += 1;
        Some(sender)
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

/// The location whose rank has the least load so far, the lowest rank among equals.
fn least_loaded<'s>(
    load: &BTreeMap<usize, u64>,
    locations: impl Iterator<Item = &'s Location>,
) -> Option<&'s Location> {
    locations.min_by_key(|location| (load.get(&location.rank).copied().unwrap_or(0), location.rank))
}

/// Coalesces pieces that are adjacent in both buffers.
fn coalesce(mut pieces: Vec<Piece>) -> Vec<Piece> {
    pieces.sort_by_key(|p| (p.matrix, p.rows.start, p.columns.start));
    let has_same_strides =
        |a: &Piece, b: &Piece| (a.matrix, a.from_pitch, a.to_pitch) == (b.matrix, b.from_pitch, b.to_pitch);
    // `dedup_by` passes a piece and then its predecessor, which stays.
    pieces.dedup_by(|b, a| {
        let width = a.columns.end - a.columns.start;
        let is_adjacent = has_same_strides(a, b) && a.rows == b.rows && a.columns.end == b.columns.start;
        let joins = is_adjacent && (a.from_at + width, a.to_at + width) == (b.from_at, b.to_at);
        if joins {
            a.columns.end = b.columns.end;
        }
        joins
    });

    pieces.sort_by_key(|p| (p.matrix, p.columns.start, p.rows.start));
    pieces.dedup_by(|b, a| {
        let height = a.rows.end - a.rows.start;
        let joins = has_same_strides(a, b)
            && a.columns == b.columns
            && a.rows.end == b.rows.start
            && a.from_at + height * a.from_pitch == b.from_at
            && a.to_at + height * a.to_pitch == b.to_at;
        if joins {
            a.rows.end = b.rows.end;
        }
        joins
    });

    pieces.sort_by_key(|p| (p.matrix, p.rows.start, p.columns.start));
    pieces
}
