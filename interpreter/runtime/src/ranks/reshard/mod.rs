//! Weight resharding between two layouts (`tp`, `pp`, `dp`, ZeRO): planned once, executed at every weight sync.

use rlhf_kernels::tiles::{self, Tile};
use rlhf_plan::layout::Mesh;
use rlhf_plan::reallocate::{self, Moves, Piece, RankShard};
use tch::{Device, Kind, Tensor};

use super::messages::{Messages, Topic};
use super::rendezvous::Machines;
use crate::counts::{self, Payload};
use crate::fault::{Fault, Result};
use crate::model::{Buffer, Config, ShardMap};

/// The transfers of one resharding: which rectangle of which matrix goes from which rank to which, in rounds.
#[derive(Debug)]
pub struct ReshardPlan(Moves);

impl ReshardPlan {
    /// Plans the resharding of a buffer on the mesh `from` into the weights on the mesh `to`.
    pub fn new(
        config: &Config,
        (from, buffer): (&Mesh, Buffer),
        to: &Mesh,
        machines: &Machines,
    ) -> Result<ReshardPlan> {
        let matrices = ShardMap::new(config);
        let sources = matrices.held(from, buffer);
        let targets = matrices.held(to, Buffer::Weights);
        ReshardPlan::between(&sources, &targets, machines)
    }

    /// Plans the transfer of a buffer of `len` elements that is replicated on both meshes, as LoRA adapters are.
    pub fn whole(len: u64, from: &Mesh, to: &Mesh, machines: &Machines) -> Result<ReshardPlan> {
        let all = reallocate::Tile { matrix: 0, rows: 0..1, columns: 0..len, at: 0, pitch: len };
        let [sources, targets] = [from, to]
            .map(|mesh| mesh.ranks().map(|rank| RankShard { rank, tiles: vec![all.clone()] }).collect::<Vec<_>>());
        ReshardPlan::between(&sources, &targets, machines)
    }

    fn between(sources: &[RankShard], targets: &[RankShard], machines: &Machines) -> Result<ReshardPlan> {
        let moves = reallocate::moves(sources, targets, &|rank| machines.of(rank));
        // The shards of a mesh cover the whole model, so a gap is a bug.
        Ok(ReshardPlan(moves.map_err(|gap| Fault::new(gap.to_string()))?))
    }

    /// Runs the transfers. `sent` is this rank's source buffer and `taken` its target buffer, which is `on` the same kind of device
    /// on every rank. Returns the bytes that this rank sent.
    pub fn execute(
        &self,
        topic: Topic,
        (sent, mut taken): (Option<Tensor>, Option<Tensor>),
        on: Device,
        messages: &mut Messages,
    ) -> Result<u64> {
        let own = messages.place();
        let _payload = counts::sending(Payload::Weights);
        let mut bytes = 0;
        for (i, round) in self.0.rounds.iter().enumerate() {
            // Later rounds forward what has arrived in the target buffer.
            let from = if i == 0 { &sent } else { &taken };
            for transfer in round.iter().filter(|t| t.from == own && t.to != own) {
                let source = from.as_ref().ok_or_else(missing)?;
                for bucket in buckets(&transfer.pieces, on) {
                    let packed = packed(source, &bucket, on)?;
                    bytes += (packed.numel() * packed.kind().elt_size_in_bytes()) as u64;
                    messages.send(topic, &vec![packed], transfer.to)?;
                }
            }
            let mut arriving = vec![];
            for transfer in round.iter().filter(|t| t.to == own) {
                if transfer.from != own {
                    arriving.push((transfer.from, buckets(&transfer.pieces, on)));
                    continue;
                }
                let target = taken.as_mut().ok_or_else(missing)?;
                let source = sent.as_ref().ok_or_else(missing)?;
                if source.device() != target.device() {
                    for bucket in buckets(&transfer.pieces, on) {
                        let packed = packed(source, &bucket, on)?;
                        tiles::unpack(&packed, &targets(&bucket), target).map_err(Fault::new)?;
                    }
                    continue;
                }
                let pair = (sources(&transfer.pieces), targets(&transfer.pieces));
                tiles::move_tiles(source, &pair.0, target, &pair.1).map_err(Fault::new)?;
            }
            // The first bucket of every sender at once, then the second.
            let most = arriving.iter().map(|(_, buckets)| buckets.len()).max();
            for i in 0..most.unwrap_or(0) {
                let next = arriving.iter().filter_map(|(from, buckets)| Some((*from, buckets.get(i)?)));
                let (from, buckets): (Vec<usize>, Vec<&Vec<Piece>>) = next.unzip();
                let target = taken.as_mut().ok_or_else(missing)?;
                let parcels = if messages.is_fake() {
                    let zeros = |len| vec![Tensor::zeros([len], (target.kind(), on))];
                    buckets.iter().map(|b| zeros(elements(b))).collect()
                } else {
                    messages.receive_all(topic, &from)?
                };
                for (bucket, parcel) in buckets.into_iter().zip(parcels) {
                    let packed = parcel.first().ok_or_else(missing)?;
                    tiles::unpack(packed, &targets(bucket), target).map_err(Fault::new)?;
                }
            }
        }
        Ok(bytes)
    }

    /// Sends one element from each rank to each that it will send weights to.
    pub fn warm_up(&self, topic: Topic, on: Device, messages: &mut Messages) -> Result<()> {
        if messages.is_fake() {
            return Ok(());
        }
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

/// Packs pieces of a buffer into a contiguous tensor on a device.
fn packed(source: &Tensor, pieces: &[Piece], on: Device) -> Result<Tensor> {
    let mut packed = Tensor::empty([elements(pieces)], (source.kind(), source.device()));
    tiles::pack(source, &sources(pieces), &mut packed).map_err(Fault::new)?;
    Ok(packed.to_device(on))
}

fn elements(pieces: &[Piece]) -> i64 {
    pieces.iter().map(Piece::size).sum::<u64>() as i64
}

fn missing() -> Fault {
    Fault::new("a rank is asked for weights that it does not have")
}

/// Elements of a bucket: while one is in flight, the next is packed and the last unpacked. GPUs need large ones, since the latency
/// of a message dominates otherwise.
fn bucket_size(on: Device) -> u64 {
    match on {
        Device::Cpu => 1 << 21,
        _ => 1 << 25,
    }
}

/// Divides pieces, in their order and between rows, into buckets of about [`bucket_size`] elements.
fn buckets(pieces: &[Piece], on: Device) -> Vec<Vec<Piece>> {
    let (mut all, mut bucket, mut filled, most) = (vec![], vec![], 0, bucket_size(on));
    for piece in pieces {
        let columns = piece.columns.end - piece.columns.start;
        let mut row = piece.rows.start;
        while row < piece.rows.end {
            let fitting = (most.saturating_sub(filled) / columns.max(1)).max(1);
            let end = piece.rows.end.min(row + fitting);
            let before = row - piece.rows.start;
            bucket.push(Piece {
                rows: row..end,
                from_at: piece.from_at + before * piece.from_pitch,
                to_at: piece.to_at + before * piece.to_pitch,
                ..piece.clone()
            });
            filled += (end - row) * columns;
            row = end;
            if filled >= most {
                all.push(std::mem::take(&mut bucket));
                filled = 0;
            }
        }
    }
    all.extend((!bucket.is_empty()).then_some(bucket));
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
