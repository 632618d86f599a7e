//! The way of weights from one layout to another: planned once, gone many times.

use rlhf_kernels::tiles::{self, Tile};
use rlhf_plan::layout::Mesh;
use rlhf_plan::reallocate::{self, Holding, Moves, Piece};
use tch::{Device, Kind, Tensor};

use super::messages::{Messages, Topic};
use crate::fault::{Fault, Result};
use crate::model::{Buffer, Config, ShardMap};
use crate::rendezvous::Machines;

/// Which rectangle goes from which rank to which.
#[derive(Debug)]
pub struct Route(Moves);

impl Route {
    /// From a buffer of every rank of a mesh to the weights of every rank of another, for a model of this shape.
    pub fn new(
        config: &Config,
        (from, buffer): (&Mesh, Buffer),
        to: &Mesh,
        machines: &Machines,
    ) -> Result<Route> {
        let matrices = ShardMap::new(config);
        let sources = matrices.held(from, buffer);
        let targets = matrices.held(to, Buffer::Weights);
        Route::between(&sources, &targets, machines)
    }

    /// For a buffer of `len` numbers that every rank of both meshes has whole.
    pub fn whole(len: u64, from: &Mesh, to: &Mesh, machines: &Machines) -> Result<Route> {
        let all = reallocate::Tile {
            matrix: 0,
            rows: 0..1,
            columns: 0..len,
            at: 0,
            pitch: len,
        };
        let [sources, targets] = [from, to].map(|mesh| {
            mesh.ranks()
                .map(|rank| Holding {
                    rank,
                    tiles: vec![all.clone()],
                })
                .collect::<Vec<_>>()
        });
        Route::between(&sources, &targets, machines)
    }

    fn between(sources: &[Holding], targets: &[Holding], machines: &Machines) -> Result<Route> {
        let moves = reallocate::moves(sources, targets, &|rank| machines.of(rank));
        // Every copy is whole over its mesh, so this is a fault of ours.
        Ok(Route(moves.map_err(|gap| Fault::new(gap.to_string()))?))
    }

    /// Moves the numbers. `sent` is this rank's buffer of the source, `taken` that of the target, which is `on` this
    /// kind of device on every rank. Returns the bytes that this rank gave to others.
    pub fn carry(
        &self,
        topic: Topic,
        (sent, mut taken): (Option<Tensor>, Option<Tensor>),
        on: Device,
        messages: &mut Messages,
    ) -> Result<u64> {
        let own = messages.place();
        let mut bytes = 0;
        for (i, round) in self.0.rounds.iter().enumerate() {
            // What came in an earlier round is passed on from where it lies now.
            let from = if i == 0 { &sent } else { &taken };
            for transfer in round.iter().filter(|t| t.from == own && t.to != own) {
                let source = from.as_ref().ok_or_else(missing)?;
                for load in loads(&transfer.pieces, on) {
                    let packed = packed(source, &load, on)?;
                    bytes += (packed.numel() * packed.kind().elt_size_in_bytes()) as u64;
                    messages.send(topic, &vec![packed], transfer.to)?;
                }
            }
            let mut arriving = vec![];
            for transfer in round.iter().filter(|t| t.to == own) {
                if transfer.from != own {
                    arriving.push((transfer.from, loads(&transfer.pieces, on)));
                    continue;
                }
                let target = taken.as_mut().ok_or_else(missing)?;
                let source = sent.as_ref().ok_or_else(missing)?;
                if source.device() != target.device() {
                    for load in loads(&transfer.pieces, on) {
                        let packed = packed(source, &load, on)?;
                        tiles::unpack(&packed, &targets(&load), target).map_err(Fault::new)?;
                    }
                    continue;
                }
                let pair = (sources(&transfer.pieces), targets(&transfer.pieces));
                tiles::move_tiles(source, &pair.0, target, &pair.1).map_err(Fault::new)?;
            }
            // The first load of every sender at once, then the second.
            let most = arriving.iter().map(|(_, loads)| loads.len()).max();
            for i in 0..most.unwrap_or(0) {
                let next = arriving
                    .iter()
                    .filter_map(|(from, loads)| Some((*from, loads.get(i)?)));
                let (from, loads): (Vec<usize>, Vec<&Vec<Piece>>) = next.unzip();
                let target = taken.as_mut().ok_or_else(missing)?;
                for (load, parcel) in loads.into_iter().zip(messages.receive_all(topic, &from)?) {
                    let packed = parcel.first().ok_or_else(missing)?;
                    tiles::unpack(packed, &targets(load), target).map_err(Fault::new)?;
                }
            }
        }
        Ok(bytes)
    }
}

impl Route {
    /// Sends a number from each rank to each that it will give weights to.
    pub fn warm_up(&self, topic: Topic, on: Device, messages: &mut Messages) -> Result<()> {
        let own = messages.place();
        let transfers = self.0.rounds.iter().flatten().filter(|t| t.from != t.to);
        for transfer in transfers.clone().filter(|t| t.from == own) {
            let one = Tensor::zeros([1], (Kind::Float, on));
            messages.send(topic, &vec![one], transfer.to)?;
        }
        for transfer in transfers.filter(|t| t.to == own) {
            messages.receive(topic, transfer.from)?;
        }
        Ok(())
    }
}

/// Pieces of a buffer one after another, on a device.
fn packed(source: &Tensor, pieces: &[Piece], on: Device) -> Result<Tensor> {
    let count = pieces.iter().map(numbers).sum::<i64>();
    let mut packed = Tensor::empty([count], (source.kind(), source.device()));
    tiles::pack(source, &sources(pieces), &mut packed).map_err(Fault::new)?;
    Ok(packed.to_device(on))
}

fn missing() -> Fault {
    Fault::new("a rank is asked for weights that it does not have")
}

fn numbers(piece: &Piece) -> i64 {
    ((piece.rows.end - piece.rows.start) * (piece.columns.end - piece.columns.start)) as i64
}

/// Numbers that travel together: while some are on their way, the next are packed and the last unpacked. Between GPUs they
/// take less time than it does to agree on them, unless there are many.
fn largest(on: Device) -> u64 {
    match on {
        Device::Cpu => 1 << 21,
        _ => 1 << 25,
    }
}

/// The pieces in their order, cut between rows into loads that are about as large as suits the device.
fn loads(pieces: &[Piece], on: Device) -> Vec<Vec<Piece>> {
    let (mut all, mut load, mut held, most) = (vec![], vec![], 0, largest(on));
    for piece in pieces {
        let columns = piece.columns.end - piece.columns.start;
        let mut row = piece.rows.start;
        while row < piece.rows.end {
            let room = (most.saturating_sub(held) / columns.max(1)).max(1);
            let end = piece.rows.end.min(row + room);
            let before = row - piece.rows.start;
            load.push(Piece {
                rows: row..end,
                from_at: piece.from_at + before * piece.from_pitch,
                to_at: piece.to_at + before * piece.to_pitch,
                ..piece.clone()
            });
            held += (end - row) * columns;
            row = end;
            if held >= most {
                all.push(std::mem::take(&mut load));
                held = 0;
            }
        }
    }
    all.extend((!load.is_empty()).then_some(load));
    all
}

fn sources(pieces: &[Piece]) -> Vec<Tile> {
    let tile = |p: &Piece| tile(p, p.from_at, p.from_pitch);
    pieces.iter().map(tile).collect()
}

fn targets(pieces: &[Piece]) -> Vec<Tile> {
    let tile = |p: &Piece| tile(p, p.to_at, p.to_pitch);
    pieces.iter().map(tile).collect()
}

fn tile(piece: &Piece, at: u64, pitch: u64) -> Tile {
    Tile {
        at: at as i64,
        pitch: pitch as i64,
        rows: (piece.rows.end - piece.rows.start) as i64,
        columns: (piece.columns.end - piece.columns.start) as i64,
    }
}

#[cfg(test)]
mod tests;
