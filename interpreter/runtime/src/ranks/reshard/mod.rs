//! Weight resharding between two layouts (`tp`, `pp`, `dp`, ZeRO): planned once, executed at every weight sync.
//!
//! In each [wave](rlhf_plan::waves) a rank posts its sends, receives, and then waits for the sends of the wave before. So it holds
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
#[derive(Default)]
struct PostedSends {
    receivers: BTreeSet<usize>,
    handles: Vec<Sending>,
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
        for receiver in &self.receivers {
            messages.send(topic, &vec![Tensor::zeros([1], (Kind::Float, self.device))], *receiver)?;
        }
        await_parcels(topic, &self.senders, messages)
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
        let mut previous = PostedSends::default();
        for (round, waves) in self.moves.rounds.iter().enumerate() {
            for wave in waves {
                // Later rounds forward what has arrived in the target buffer.
                let buffer = if round == 0 { &source } else { &target };
                let posted = self.send(topic, wave, buffer.as_ref(), messages)?;
                bytes += posted.bytes;

                if !wave.receives.is_empty() {
                    self.receive(topic, wave, target.as_mut().ok_or_else(missing_weights)?, messages)?;
                }
                std::mem::replace(&mut previous, posted).wait(messages)?;
                progress::advance();
            }
        }
        previous.wait(messages)?;
        Ok(bytes)
    }

    fn copy(&self, source: &Tensor, bucket: &Bucket, target: &mut Tensor) -> Result<()> {
        if source.device() == target.device() {
            return tiles::move_tiles(source, &sources(bucket), target, &targets(bucket)).map_err(Fault::from);
        }
        tiles::unpack(&self.pack(source, bucket)?, &targets(bucket), target).map_err(Fault::from)
    }

    fn send(&self, topic: Topic, wave: &Wave, buffer: Option<&Tensor>, messages: &Messages) -> Result<PostedSends> {
        let mut posted = PostedSends::default();
        for (bucket, receivers) in &wave.sends {
            let buffer = buffer.ok_or_else(missing_weights)?;
            let parcel = vec![self.pack(buffer, bucket)?];
            for receiver in receivers {
                posted.handles.extend(messages.begin_send(topic, &parcel, *receiver)?);
            }
            posted.receivers.extend(receivers);
            posted.bytes += elements(bucket) * (receivers.len() * buffer.kind().elt_size_in_bytes()) as u64;
        }
        Ok(posted)
    }

    fn receive(&self, topic: Topic, wave: &Wave, target: &mut Tensor, messages: &mut Messages) -> Result<()> {
        // The first bucket of every sender arrives at once, then the second.
        for index in 0..wave.receives.values().map(Vec::len).max().unwrap_or(0) {
            let next = wave.receives.iter().filter_map(|(sender, buckets)| Some((*sender, buckets.get(index)?)));
            let (senders, buckets): (Vec<usize>, Vec<&Bucket>) = next.unzip();
            let parcels = if messages.is_fake() {
                let zeros = |len| vec![Tensor::zeros([len as i64], (target.kind(), self.device))];
                buckets.iter().map(|bucket| zeros(elements(bucket))).collect()
            } else {
                messages.receive_all(topic, &senders)?
            };

            for (bucket, parcel) in buckets.into_iter().zip(parcels) {
                tiles::unpack(parcel.first().ok_or_else(missing_weights)?, &targets(bucket), target)?;
            }
        }
        signal_ready(wave.receives.keys(), messages)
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
        self.handles.into_iter().for_each(|handle| unwind_if_lost(handle.wait()));
        Ok(())
    }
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
