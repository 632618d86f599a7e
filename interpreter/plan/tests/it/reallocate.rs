//! Resharding gives every rank its new buffer and sends no element twice.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

use proptest::prelude::*;
use rlhf_plan::estimate::reallocation_memory::Peers;
use rlhf_plan::layout::{Layout, Mesh, part};
use rlhf_plan::reallocate::{Gap, Moves, Piece, RankShard, Tile, Traffic, lower_bound, moves};
use rlhf_plan::waves::{self, GPU_WAVE, RankMoves};

/// A matrix: its layer, its rows and columns, and whether tensor parallelism shards its rows.
type Matrix = (usize, u64, u64, bool);

fn parts(count: u64, parts: usize, index: usize) -> Range<u64> {
    let part = part(count as usize, parts, index);
    part.start as u64..part.end as u64
}

/// The shards of a model on the ranks of a mesh, each in one contiguous buffer.
fn shards(mesh: &Mesh, layers: usize, matrices: &[Matrix]) -> Vec<RankShard> {
    let Layout { tp, pp, .. } = mesh.layout;
    let shard = |rank: usize| {
        let coords = mesh.coordinates(rank).expect("a rank of the mesh");
        let stage = part(layers, pp, coords.pp);
        let mut at = 0;
        let mut tiles = vec![];
        for (index, (layer, rows, columns, by_rows)) in matrices.iter().enumerate() {
            if !stage.contains(layer) {
                continue;
            }
            let (rows, columns) = match by_rows {
                true => (parts(*rows, tp, coords.tp), 0..*columns),
                false => (0..*rows, parts(*columns, tp, coords.tp)),
            };
            let pitch = columns.end - columns.start;
            let size = (rows.end - rows.start) * pitch;
            if size > 0 {
                tiles.push(Tile { matrix: index as u32, rows, columns, at, pitch });
            }
            at += size;
        }
        RankShard { rank, tiles }
    };
    mesh.ranks().map(shard).collect()
}

/// The offset of each element of a tile, with a number that encodes its matrix, row and column.
fn elements(tile: &Tile) -> impl Iterator<Item = (usize, u64)> {
    let at = |row: u64, column: u64| {
        let row_offset = (row - tile.rows.start) * tile.pitch;
        (tile.at + row_offset + column - tile.columns.start) as usize
    };
    let columns = || tile.columns.clone();
    let coordinates = tile.rows.clone().flat_map(move |row| columns().map(move |column| (row, column)));
    coordinates.map(move |(row, column)| {
        let number = (u64::from(tile.matrix) * 1000 + row) * 1000 + column + 1;
        (at(row, column), number)
    })
}

/// A shard's buffer, filled with the numbers of [`elements`] or with zeros.
fn buffer(shard: &RankShard, filled: bool) -> Vec<u64> {
    let entries: Vec<(usize, u64)> = shard.tiles.iter().flat_map(elements).collect();
    let length = entries.iter().map(|(at, _)| at + 1).max().unwrap_or(0);
    let mut buffer = vec![0; length];
    for (at, number) in entries.into_iter().filter(|_| filled) {
        buffer[at] = number;
    }
    buffer
}

/// The positions of a bucket's elements in a buffer, given each piece's offset and row stride there.
fn positions(bucket: &[Piece], side: fn(&Piece) -> (u64, u64)) -> Vec<usize> {
    let mut positions = vec![];
    for piece in bucket {
        let (at, pitch) = side(piece);
        let tile = Tile { matrix: piece.matrix, rows: piece.rows.clone(), columns: piece.columns.clone(), at, pitch };
        positions.extend(elements(&tile).map(|(position, _)| position));
    }
    positions
}

fn pack(buffer: &[u64], bucket: &[Piece]) -> Vec<u64> {
    positions(bucket, |piece| (piece.from_at, piece.from_pitch)).into_iter().map(|at| buffer[at]).collect()
}

fn unpack(packed: Vec<u64>, bucket: &[Piece], buffer: &mut [u64]) {
    assert_eq!(packed.len() as u64, waves::elements(bucket));
    for (at, number) in positions(bucket, |piece| (piece.to_at, piece.to_pitch)).into_iter().zip(packed) {
        buffer[at] = number;
    }
}

/// Executes the transfers wave by wave. Every message must be received in the wave in which it is sent.
fn execute(moves: &Moves, sources: &[RankShard], targets: &[RankShard], wave_size: u64) -> Vec<Vec<u64>> {
    let old: BTreeMap<_, _> = sources.iter().map(|shard| (shard.rank, buffer(shard, true))).collect();
    let mut new: BTreeMap<_, _> = targets.iter().map(|shard| (shard.rank, buffer(shard, false))).collect();
    let ranks: BTreeMap<_, _> =
        old.keys().chain(new.keys()).map(|rank| (*rank, RankMoves::new(moves, *rank, wave_size))).collect();

    for (rank, target) in &mut new {
        for bucket in &ranks[rank].local {
            unpack(pack(&old[rank], bucket), bucket, target);
        }
    }

    let rounds = ranks[&sources[0].rank].rounds.iter().enumerate();
    for (round, wave) in rounds.flat_map(|(round, waves)| (0..waves.len()).map(move |wave| (round, wave))) {
        let mut links: BTreeMap<(usize, usize), Vec<Vec<u64>>> = BTreeMap::new();
        for (rank, part) in &ranks {
            for (bucket, receivers) in &part.rounds[round][wave].sends {
                let packed = pack(if round == 0 { &old[rank] } else { &new[rank] }, bucket);
                receivers.iter().for_each(|to| links.entry((*rank, *to)).or_default().push(packed.clone()));
            }
        }

        for (rank, target) in &mut new {
            for (from, buckets) in &ranks[rank].rounds[round][wave].receives {
                let link = links.entry((*from, *rank)).or_default();
                buckets.iter().for_each(|bucket| unpack(link.remove(0), bucket, target));
            }
        }
        assert!(links.values().all(Vec::is_empty));
    }
    new.into_values().collect()
}

/// The lower bound, counted element by element.
fn counted(sources: &[RankShard], targets: &[RankShard], machine: usize) -> Traffic {
    let numbers = |shard: &RankShard| -> BTreeSet<u64> {
        shard.tiles.iter().flat_map(elements).map(|(_, number)| number).collect()
    };
    let held_by = |shards: &[RankShard], wanted: &dyn Fn(usize) -> bool| -> BTreeSet<u64> {
        shards.iter().filter(|shard| wanted(shard.rank)).flat_map(numbers).collect()
    };
    let lacking =
        |wanted: &dyn Fn(usize) -> bool| held_by(targets, wanted).difference(&held_by(sources, wanted)).count() as u64;

    let ranks: BTreeSet<usize> = targets.iter().map(|shard| shard.rank).collect();
    let machines: BTreeSet<usize> = ranks.iter().map(|rank| rank / machine).collect();
    Traffic {
        ranks: ranks.iter().map(|rank| lacking(&|r| r == *rank)).sum(),
        machines: machines.iter().map(|m| lacking(&|r| r / machine == *m)).sum(),
    }
}

fn mesh() -> impl Strategy<Value = Mesh> {
    (0usize..6, 1usize..4, 1usize..4, 1usize..4).prop_map(|(first, dp, tp, pp)| {
        let layout = Layout { dp, tp, pp, ..Layout::default() };
        Mesh { first, layout }
    })
}

proptest! {
    #[test]
    fn reallocation_moves_fill_every_buffer_with_minimal_traffic(
        from in mesh(),
        to in mesh(),
        layers in 1usize..5,
        shapes in prop::collection::vec((0usize..4, 1u64..9, 1u64..9, any::<bool>()), 1..6),
        machine in 1usize..9,
        wave_size in 4u64..100,
    ) {
        let matrices: Vec<Matrix> =
            shapes.iter().map(|(layer, r, c, by)| (layer % layers, *r, *c, *by)).collect();
        let sources = shards(&from, layers, &matrices);
        let targets = shards(&to, layers, &matrices);
        let machine_of = |rank: usize| rank / machine;

        let moves = moves(&sources, &targets, &machine_of).expect("the sources have everything");
        let wanted: Vec<Vec<u64>> = targets.iter().map(|h| buffer(h, true)).collect();
        prop_assert_eq!(execute(&moves, &sources, &targets, wave_size), wanted);

        let least = lower_bound(&sources, &targets, &machine_of);
        prop_assert_eq!(moves.traffic(&machine_of), least);
        prop_assert_eq!(least, counted(&sources, &targets, machine));
        prop_assert!(moves.rounds.len() <= 2);
    }
}

fn replicas(dp: usize, tp: usize, first: usize) -> Mesh {
    let layout = Layout { dp, tp, ..Layout::default() };
    Mesh { first, layout }
}

#[test]
fn reallocation_moves_coalesce_adjacent_pieces() {
    let matrices = [(0, 8, 6, true), (0, 8, 6, false)];
    let sources = shards(&replicas(1, 4, 0), 1, &matrices);
    let whole = shards(&replicas(1, 1, 0), 1, &matrices);
    let alike = moves(&whole, &whole, &|_| 0).expect("a copy");
    assert_eq!(alike.rounds.len(), 1);
    assert_eq!(alike.rounds[0][0].pieces.len(), 2, "a piece a matrix");
    let back = moves(&whole, &sources, &|_| 0).expect("the whole has every part");
    let pieces = back.rounds[0].iter().map(|t| t.pieces.len());
    assert!(pieces.eq([2, 2, 2, 2]), "{back:#?}");
}

#[test]
fn reallocation_moves_name_a_block_that_no_rank_has() {
    let matrices = [(0, 4, 4, true)];
    let half = shards(&replicas(1, 2, 0), 1, &matrices);
    let whole = shards(&replicas(1, 1, 5), 1, &matrices);
    let gap = moves(&half[..1], &whole, &|_| 0).expect_err("half is missing");
    let missing = Gap { rank: 5, matrix: 0, rows: 2..4, columns: 0..4 };
    assert_eq!(gap, missing);
    assert!(gap.to_string().contains("rank 5 needs rows 2..4"), "{gap}");
}

#[test]
fn reallocation_moves_balance_senders_and_receivers() {
    let matrices: Vec<Matrix> = (0..64).map(|_| (0, 8, 8, true)).collect();
    let sources = shards(&replicas(8, 1, 0), 1, &matrices);
    let targets = shards(&replicas(8, 1, 8), 1, &matrices);
    let moves = moves(&sources, &targets, &|rank| rank / 8).expect("replicas");

    let first = &moves.rounds[0];
    let elements_sent = |is_selected: &dyn Fn(usize, usize) -> bool| -> u64 {
        let transfers = first.iter().filter(|t| is_selected(t.from, t.to));
        transfers.flat_map(|t| &t.pieces).map(|p| (p.rows.end - p.rows.start) * 8).sum()
    };
    for rank in 0..8 {
        assert_eq!(elements_sent(&|from, _| from == rank), 512);
        assert_eq!(elements_sent(&|_, to| to == rank + 8), 512);
    }
}

/// The seven matrices of some layers of Llama-3-70B.
fn llama_70b(layers: usize) -> Vec<Matrix> {
    let mut matrices: Vec<Matrix> = vec![];
    for layer in 0..layers {
        let attention = [(8192, true), (1024, true), (1024, true), (8192, false)];
        matrices.extend(attention.map(|(rows, by)| (layer, rows, 8192, by)));
        matrices.extend([(28672, true), (28672, true)].map(|(rows, by)| (layer, rows, 8192, by)));
        matrices.push((layer, 8192, 28672, false));
    }
    matrices
}

#[test]
fn reallocation_moves_of_70b_on_64_ranks_have_few_pieces() {
    // 80 layers of seven matrices, from training to generating.
    let matrices = llama_70b(80);
    let layout = |dp, tp, pp| Layout { dp, tp, pp, ..Layout::default() };
    let mesh = |layout| Mesh { first: 0, layout };
    let sources = shards(&mesh(layout(2, 8, 4)), 80, &matrices);
    let targets = shards(&mesh(layout(16, 4, 1)), 80, &matrices);

    let start = Instant::now();
    let moves = moves(&sources, &targets, &|rank| rank / 8).expect("all is there");
    println!("planned in {:?}", start.elapsed());

    let pieces: usize = moves.rounds.iter().flatten().map(|t| t.pieces.len()).sum();
    assert!(pieces <= 64 * 560 * 2, "{pieces}");
    assert_eq!(moves.traffic(&|rank| rank / 8), lower_bound(&sources, &targets, &|rank| rank / 8));
}

/// Adds a replicated vector beside each matrix.
fn with_norms(mut shards: Vec<RankShard>) -> Vec<RankShard> {
    for shard in &mut shards {
        let norm = |tile: &Tile| Tile {
            matrix: 2 * tile.matrix + 1,
            rows: 0..1,
            columns: 0..1,
            at: tile.at + (1 << 40),
            pitch: 1,
        };
        shard.tiles = shard
            .tiles
            .iter()
            .flat_map(|tile| [Tile { matrix: 2 * tile.matrix, ..tile.clone() }, norm(tile)])
            .collect();
    }
    shards
}

/// Reshardings of 16 layers of Llama-3-70B on machines of eight GPUs.
fn large_reshardings() -> impl Iterator<Item = (Mesh, Mesh, Moves)> {
    let routes = [
        ("t4", "d4", 0),
        ("t2", "d8", 0),
        ("d4t2", "d8", 0),
        ("d7", "d1", 7),
        ("t8", "d2t4", 0),
        ("d2t8p4", "d16t4", 0),
        ("d4t8", "d8t4", 32),
        ("d4t8", "d8", 32),
        ("t4p2", "d24", 8),
    ];
    routes.into_iter().map(|(from, to, first)| {
        let from = Mesh { first: 0, layout: from.parse().expect("a layout") };
        let to = Mesh { first, layout: to.parse().expect("a layout") };
        let [sources, targets] = [from, to].map(|mesh| with_norms(shards(&mesh, 16, &llama_70b(16))));
        (from, to, moves(&sources, &targets, &|rank| rank / 8).expect("all is there"))
    })
}

#[test]
fn waves_are_bounded_and_pack_each_element_once() {
    let parameters: u64 = llama_70b(16).iter().map(|(_, rows, columns, _)| rows * columns).sum();
    for (from, to, moves) in large_reshardings() {
        for rank in [0, to.ranks().end - 1] {
            let rounds = RankMoves::new(&moves, rank, GPU_WAVE).rounds;
            let packed = |wave: &waves::Wave| wave.sends.iter().map(|(bucket, _)| waves::elements(bucket)).sum::<u64>();
            for wave in rounds.iter().flatten() {
                let received = wave.receives.values().flatten().map(|bucket| waves::elements(bucket)).sum();
                assert!(packed(wave).max(received) <= GPU_WAVE + GPU_WAVE / 50, "{from:?} to {to:?}");
            }

            let shard = parameters / (from.layout.tp * from.layout.pp) as u64;
            assert!(rounds[0].iter().map(packed).sum::<u64>() <= shard + 7 * 16, "{from:?} to {to:?}");
        }
    }
}

#[test]
fn peer_count_estimate_tracks_the_planned_transfers_of_the_busiest_rank() {
    for (from, to, moves) in large_reshardings() {
        let remote = moves.rounds.iter().flatten().filter(|transfer| transfer.from != transfer.to);
        let pairs: BTreeSet<_> = remote.map(|transfer| (transfer.from, transfer.to)).collect();
        let planned = |rank| pairs.iter().filter(|(from, to)| *from == rank || *to == rank).count();
        let forecast = |rank| {
            let peers = Peers::of(&from, &to, rank, 8);
            peers.outgoing + peers.incoming
        };

        for mesh in [from, to] {
            let planned = mesh.ranks().map(planned).max().unwrap_or(0);
            let forecast = mesh.ranks().map(forecast).max().unwrap_or(0);
            assert!((planned..=2 * planned).contains(&forecast), "{from:?} to {to:?}: {forecast} for {planned}");
        }
    }
}
