//! One rank's part of a resharding, in waves of bounded size.
//!
//! A resharding has up to two *rounds*: sources send to targets, then targets forward within their machines. To bound
//! the buffers, each round is divided into *waves*. A *bucket* is one message of a wave, and holds *pieces*: rectangles
//! of weight matrices.
//!
//! A round has as many waves as its busiest rank needs, and every transfer is spread evenly over them. So all links
//! work in every wave, and a wave's buffers grow neither with the model nor with the number of ranks.

use std::collections::BTreeMap;

use crate::reallocate::{Moves, Piece, Transfer};

/// Elements that a GPU sends in a wave, and that it receives. Smaller waves would be bound by the latency of their messages.
pub const GPU_WAVE: u64 = 1 << 27;
/// Elements that a CPU sends in a wave, and that it receives.
pub const CPU_WAVE: u64 = 1 << 22;

/// Minimum size of a bucket, as a divisor of a wave's. It keeps a small transfer from becoming a message in every wave.
const BUCKETS_PER_WAVE: u64 = 1024;
/// Elements at whose multiples a row is split, so that copies can move whole 16-byte words.
const ALIGNMENT: u64 = 8;

/// The pieces of one message, in their packed order.
pub type Bucket = Vec<Piece>;

/// A rank's part of a resharding.
#[derive(Clone, Debug, Default)]
pub struct RankMoves {
    /// Copies from the rank's source buffer to its target buffer.
    pub local: Vec<Bucket>,
    /// The waves of each of [`Moves::rounds`]. All ranks have equally many.
    pub rounds: Vec<Vec<Wave>>,
}

/// A rank's messages in one wave.
#[derive(Clone, Debug, Default)]
pub struct Wave {
    /// Buckets, each with the ranks that receive it. Only the sender's offsets are valid in them.
    pub sends: Vec<(Bucket, Vec<usize>)>,
    /// Buckets by sender, in the order in which they are sent.
    pub receives: BTreeMap<usize, Vec<Bucket>>,
}

impl RankMoves {
    /// Selects the transfers of `rank`, in waves of about `wave_size` elements: each bucket is rounded up to whole rows, and to its
    /// minimum size.
    pub fn new(moves: &Moves, rank: usize, wave_size: u64) -> RankMoves {
        let local = moves.rounds.iter().flatten().filter(|transfer| transfer.from == rank && transfer.to == rank);
        RankMoves {
            local: buckets(local.flat_map(|transfer| &transfer.pieces), wave_size),
            rounds: moves.rounds.iter().map(|round| waves(round, rank, wave_size)).collect(),
        }
    }
}

/// The number of elements in some pieces.
pub fn elements(pieces: &[Piece]) -> u64 {
    pieces.iter().map(Piece::size).sum()
}

/// The messages of `rank` in each wave of a round. A receiver repeats its sender's division into buckets, so that both
/// agree on the messages without communication.
fn waves(round: &[Transfer], rank: usize, wave_size: u64) -> Vec<Wave> {
    let remote: Vec<&Transfer> = round.iter().filter(|transfer| transfer.from != transfer.to).collect();
    let count = largest_load(&remote).div_ceil(wave_size);
    let mut waves = vec![Wave::default(); count as usize];

    for transfers in remote.chunk_by(|a, b| a.from == b.from) {
        let sender = transfers[0].from;
        if sender != rank && transfers.iter().all(|transfer| transfer.to != rank) {
            continue;
        }

        for (receivers, rectangles) in by_receivers(transfers) {
            let total: u64 = rectangles.iter().map(|pieces| pieces[0].size()).sum();
            let bucket_size = total.div_ceil(count).max(wave_size / BUCKETS_PER_WAVE);
            let buckets_of = |index: usize| buckets(rectangles.iter().map(|pieces| pieces[index]), bucket_size);

            // The pieces of all receivers are alike on the sender's side, so those of the first stand for all.
            if sender == rank {
                for (wave, bucket) in buckets_of(0).into_iter().enumerate() {
                    waves[wave].sends.push((bucket, receivers.clone()));
                }
            }
            for index in (0..receivers.len()).filter(|index| receivers[*index] == rank) {
                for (wave, bucket) in buckets_of(index).into_iter().enumerate() {
                    waves[wave].receives.entry(sender).or_default().push(bucket);
                }
            }
        }
    }
    waves
}

/// The most elements that any rank sends, or receives.
fn largest_load(transfers: &[&Transfer]) -> u64 {
    let mut sent: BTreeMap<usize, u64> = BTreeMap::new();
    let mut received: BTreeMap<usize, u64> = BTreeMap::new();
    for transfer in transfers {
        let size = elements(&transfer.pieces);
        *sent.entry(transfer.from).or_default() += size;
        *received.entry(transfer.to).or_default() += size;
    }
    sent.into_values().chain(received.into_values()).max().unwrap_or(0)
}

/// Groups the rectangles of one sender by the ranks that receive them, so that each is packed once. A rectangle has a piece for
/// each of its receivers.
fn by_receivers<'t>(transfers: &[&'t Transfer]) -> BTreeMap<Vec<usize>, Vec<Vec<&'t Piece>>> {
    let mut rectangles: BTreeMap<_, Vec<(usize, &Piece)>> = BTreeMap::new();
    for transfer in transfers {
        for piece in &transfer.pieces {
            let corners = (piece.from_at, piece.rows.end, piece.columns.end);
            rectangles.entry(corners).or_default().push((transfer.to, piece));
        }
    }

    let mut groups: BTreeMap<Vec<usize>, Vec<Vec<&Piece>>> = BTreeMap::new();
    for deliveries in rectangles.into_values() {
        let (receivers, pieces) = deliveries.into_iter().unzip();
        groups.entry(receivers).or_default().push(pieces);
    }
    groups
}

/// Divides pieces, in their order and between rows, into buckets. All but the last have at least `size` elements.
fn buckets<'p>(pieces: impl Iterator<Item = &'p Piece>, size: u64) -> Vec<Bucket> {
    let mut buckets = vec![];
    let mut bucket = vec![];
    let mut filled = 0;
    for piece in pieces.flat_map(|piece| strips(piece, size.next_multiple_of(ALIGNMENT))) {
        let width = piece.columns.end - piece.columns.start;
        let mut row = piece.rows.start;
        while row < piece.rows.end {
            let end = piece.rows.end.min(row + (size - filled).div_ceil(width));
            let skipped = row - piece.rows.start;
            bucket.push(Piece {
                rows: row..end,
                from_at: piece.from_at + skipped * piece.from_pitch,
                to_at: piece.to_at + skipped * piece.to_pitch,
                ..piece.clone()
            });
            filled += (end - row) * width;
            row = end;

            if filled >= size {
                buckets.push(std::mem::take(&mut bucket));
                filled = 0;
            }
        }
    }
    if !bucket.is_empty() {
        buckets.push(bucket);
    }
    buckets
}

/// Splits a piece into strips of at most `width` columns. A single row can exceed a bucket: all LoRA adapters of a
/// model are stored as one row.
fn strips(piece: &Piece, width: u64) -> impl Iterator<Item = Piece> {
    piece.columns.clone().step_by(width as usize).map(move |start| {
        let skipped = start - piece.columns.start;
        Piece {
            columns: start..piece.columns.end.min(start + width),
            from_at: piece.from_at + skipped,
            to_at: piece.to_at + skipped,
            ..piece.clone()
        }
    })
}
