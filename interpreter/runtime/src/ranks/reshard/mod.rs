//! Weight resharding between two layouts (`tp`, `pp`, `dp`, ZeRO): planned once, executed at every weight sync.
//!
//! In each [wave](rlhf_plan::waves) a rank exchanges buckets with its peers, and then waits for the sends of the wave before. So it holds
//! three waves at most. A receive waits only for sends that are posted after earlier waves, so no cycle of waits can form.
//!
//! A *bucket* is a list of pieces of matrices that are packed into one message. A *wave* is a set of buckets of bounded
//! size. Waves are grouped into *rounds*: the first round sends from the source buffer, and later rounds pass on what a
//! rank has received.

use std::collections::BTreeSet;

use rlhf_base::progress;
use rlhf_comm::Sending;
use rlhf_kernels::tiles::{self, Tile};
use rlhf_plan::layout::Mesh;
use rlhf_plan::reallocate::{self, Piece, RankShard};
use rlhf_plan::waves::{Bucket, CPU_WAVE, GPU_WAVE, RankMoves, Wave, elements};
use tch::{Device, Kind, Tensor};

use super::messages::{Messages, Topic};
use super::rendezvous::Machines;
use crate::counts::{self, Payload};
use crate::fault::{Fault, Result, unwind_if_lost};
use crate::model::{AdapterMap, Buffer, Config, ShardMap};
use crate::sizes::SIZES;

/// The settings that all resharding plans of one rank share.
#[derive(Debug)]
pub struct ReshardPlanner {
    rank: usize,
    device: Device,
    machines: Machines,
    /// Elements of a wave, equal on all ranks.
    wave_size: u64,
}

/// One rank's transfers in a resharding.
#[derive(Debug)]
pub struct ReshardPlan {
    moves: RankMoves,
    /// The device of the target buffer and of all messages. The source buffer may be on the host.
    device: Device,
    senders: BTreeSet<usize>,
    receivers: BTreeSet<usize>,
}

/// The sends of a wave, which hold its packed buffers.
struct PostedSends {
    receivers: BTreeSet<usize>,
    sending: Sending,
    bytes: u64,
}

impl ReshardPlanner {
    pub fn new(rank: usize, device: Device, machines: Machines) -> ReshardPlanner {
        let wave_size = if device == Device::Cpu { CPU_WAVE } else { GPU_WAVE };
        ReshardPlanner { rank, device, machines, wave_size: wave_size.min(SIZES.reshard_wave) }
    }

    /// Plans the resharding of a buffer on the mesh `from` into the weights on the mesh `to`.
    pub fn sharded(&self, config: &Config, (from, buffer): (&Mesh, Buffer), to: &Mesh) -> Result<ReshardPlan> {
        let matrices = ShardMap::new(config);
        self.between(&matrices.held(from, buffer), &matrices.held(to, Buffer::Weights))
    }

    /// Plans the resharding of a model's LoRA adapters.
    pub fn adapters(&self, map: &AdapterMap, from: &Mesh, to: &Mesh) -> Result<ReshardPlan> {
        self.between(&map.held(from), &map.held(to))
    }

    fn between(&self, sources: &[RankShard], targets: &[RankShard]) -> Result<ReshardPlan> {
        let moves = reallocate::moves(sources, targets, &|rank| self.machines.of(rank));
        // The shards of a mesh cover the whole model, so a gap is a bug.
        let moves = moves.map_err(|gap| Fault::internal(format!("resharding: {gap}")))?;

        let pairs = moves.rounds.iter().flatten().filter(|transfer| transfer.from != transfer.to);
        Ok(ReshardPlan {
            moves: RankMoves::new(&moves, self.rank, self.wave_size),
            device: self.device,
            senders: pairs.clone().filter(|pair| pair.to == self.rank).map(|pair| pair.from).collect(),
            receivers: pairs.filter(|pair| pair.from == self.rank).map(|pair| pair.to).collect(),
        })
    }
}

impl ReshardPlan {
    /// Sends one element from each rank to each that it will send weights to.
    pub fn warm_up(&self, topic: Topic, messages: &mut Messages) -> Result<()> {
        let element = Tensor::zeros([1], (Kind::Float, self.device));
        let sends = Vec::from_iter(self.receivers.iter().map(|receiver| (&element, *receiver)));
        let expected = Vec::from_iter(self.senders.iter().map(|sender| (1, *sender)));
        messages.exchange(topic, &sends, &expected, Kind::Float).map(drop)
    }

    /// Waits until the ranks that this one sends to have called this too.
    pub fn await_receivers(&self, messages: &mut Messages) -> Result<()> {
        signal_ready(self.senders.iter(), messages)?;
        await_parcels(Topic::Ready, &self.receivers, messages)
    }

    /// Runs the transfers, with this rank's source and target buffers. Returns the bytes that it sent.
    pub fn execute(
        &self,
        topic: Topic,
        (source, mut target): (Option<Tensor>, Option<Tensor>),
        messages: &mut Messages,
    ) -> Result<u64> {
        let _payload = counts::sending(Payload::Weights);
        for bucket in &self.moves.local {
            self.copy(
                source.as_ref().ok_or_else(missing_weights)?,
                bucket,
                target.as_mut().ok_or_else(missing_weights)?,
            )?;
        }

        let mut bytes = 0;
        let mut previous: Option<PostedSends> = None;
        for (round, waves) in self.moves.rounds.iter().enumerate() {
            for wave in waves {
                // Later rounds forward what has arrived in the target buffer.
                let buffer = if round == 0 { &source } else { &target };
                let pack = |(bucket, _): &(Bucket, _)| self.pack(buffer.as_ref().ok_or_else(missing_weights)?, bucket);
                let packed = wave.sends.iter().map(pack).collect::<Result<Vec<_>>>()?;
                let posted = exchange_wave(topic, wave, &packed, target.as_mut(), messages)?;
                bytes += posted.bytes;

                if let Some(previous) = previous.replace(posted) {
                    previous.wait(messages)?;
                }
                progress::advance();
            }
        }
        if let Some(last) = previous {
            last.wait(messages)?;
        }
        Ok(bytes)
    }

    fn copy(&self, source: &Tensor, bucket: &Bucket, target: &mut Tensor) -> Result<()> {
        if source.device() == target.device() {
            return tiles::move_tiles(source, &sources(bucket), target, &targets(bucket)).map_err(Fault::from);
        }
        tiles::unpack(&self.pack(source, bucket)?, &targets(bucket), target).map_err(Fault::from)
    }

    /// Packs pieces of a buffer into a contiguous tensor on the device.
    fn pack(&self, buffer: &Tensor, bucket: &Bucket) -> Result<Tensor> {
        let mut packed = Tensor::empty([elements(bucket) as i64], (buffer.kind(), buffer.device()));
        tiles::pack(buffer, &sources(bucket), &mut packed)?;
        Ok(packed.to_device(self.device))
    }
}

impl PostedSends {
    /// Waits until the wave was received and its buffers are free.
    fn wait(self, messages: &mut Messages) -> Result<()> {
        // The signals come first: a wait for them ends if a receiver leaves the run, and one for a handle does not.
        await_parcels(Topic::Ready, &self.receivers, messages)?;
        unwind_if_lost(self.sending.wait());
        Ok(())
    }
}

/// Sends the `packed` buckets of a wave, and unpacks those that arrive into `target`.
fn exchange_wave(
    topic: Topic,
    wave: &Wave,
    packed: &[Tensor],
    mut target: Option<&mut Tensor>,
    messages: &mut Messages,
) -> Result<PostedSends> {
    let mut sends = vec![];
    for (tensor, (_, receivers)) in packed.iter().zip(&wave.sends) {
        sends.extend(receivers.iter().map(|receiver| (tensor, *receiver)));
    }
    let mut expected = vec![];
    for (sender, buckets) in &wave.receives {
        expected.extend(buckets.iter().map(|bucket| (elements(bucket) as i64, *sender)));
    }

    // A rank without a target receives nothing.
    let kind = target.as_ref().map_or(Kind::Float, |target| target.kind());
    let (received, sending) = messages.exchange(topic, &sends, &expected, kind)?;
    for (bucket, tensor) in wave.receives.values().flatten().zip(received) {
        tiles::unpack(&tensor, &targets(bucket), target.as_deref_mut().ok_or_else(missing_weights)?)?;
    }
    signal_ready(wave.receives.keys(), messages)?;

    Ok(PostedSends {
        receivers: sends.iter().map(|(_, receiver)| *receiver).collect(),
        sending,
        bytes: sends.iter().map(|(tensor, _)| (tensor.numel() * tensor.kind().elt_size_in_bytes()) as u64).sum(),
    })
}

fn signal_ready<'r>(mut senders: impl Iterator<Item = &'r usize>, messages: &Messages) -> Result<()> {
    senders.try_for_each(|sender| messages.send(Topic::Ready, &vec![], *sender))
}

/// Receives and discards one parcel from each of these ranks, unless they are fake.
fn await_parcels(topic: Topic, ranks: &BTreeSet<usize>, messages: &mut Messages) -> Result<()> {
    if messages.is_fake() {
        return Ok(());
    }
    ranks.iter().try_for_each(|rank| messages.receive(topic, *rank).map(drop))
}

fn missing_weights() -> Fault {
    Fault::internal("resharding: this rank does not hold the requested weights")
}

fn sources(pieces: &[Piece]) -> Vec<Tile> {
    let tile = |piece: &Piece| tile(piece, piece.from_at, piece.from_pitch);
    pieces.iter().map(tile).collect()
}

fn targets(pieces: &[Piece]) -> Vec<Tile> {
    let tile = |piece: &Piece| tile(piece, piece.to_at, piece.to_pitch);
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
