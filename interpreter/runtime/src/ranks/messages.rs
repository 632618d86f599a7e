//! Point-to-point messages between ranks: results of calls, weights, and the traffic of saves.
//!
//! A rank receives as late as it can, so it may want parcels in another order than they arrive. Each has a topic, and one that
//! arrives early is buffered. The two ends of a parcel thus have no common place in NCCL's order of launches, so its tensors travel
//! through host memory. Only [`Messages::exchange`], which its ranks call together, goes from GPU to GPU.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use rlhf_comm::{Group, Sending};
use rlhf_graph::NodeId;
use rlhf_plan::program::CopyId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tch::{Device, Kind, Tensor};

use crate::counts::{self, Payload};
use crate::fault::{Fault, Result, guarded, unwind_if_lost};
use crate::frame::Contents;
use crate::value::{pack_json, unpack_json};

/// Maximum number of tensors in a parcel: a rollout's contents and infos, its weight sync and its seconds.
const MAX_TENSORS: usize = Contents::ALL.len() + 3;

/// The tag of a parcel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    /// The results of a node.
    Results(NodeId),
    /// Weights on their way to a copy.
    Weights(CopyId),
    /// A receiver's signal that it is ready for weights: it has reached a resharding, or has received a wave.
    Ready,
    /// A rank's announcement that it has finished an iteration.
    End,
    /// The metrics and samples of an iteration, for rank 0.
    Summary,
    /// The last parcel of a rank that leaves its loop early.
    Leaving,
    /// Any parcel of a save, which has a group of its own, or of an export for an engine.
    Checkpoint,
    /// The spans of an iteration, for rank 0.
    Timeline,
    /// A request for the time, or its answer.
    Clock,
}

const LEAVING: i64 = i64::MIN + 1;
const CHECKPOINT: i64 = i64::MIN + 2;
const SUMMARY: i64 = i64::MIN + 3;
const READY: i64 = i64::MIN + 4;
const TIMELINE: i64 = i64::MIN + 5;
const CLOCK: i64 = i64::MIN + 6;

impl Topic {
    /// Encodes the topic for a header. Nodes count up from 0, copies count down from -1, and the other topics have
    /// constants near `i64::MIN`.
    fn number(self) -> i64 {
        match self {
            Topic::Results(node) => i64::from(node.0),
            Topic::Weights(copy) => -1 - i64::from(copy.0),
            Topic::Ready => READY,
            Topic::End => i64::MIN,
            Topic::Summary => SUMMARY,
            Topic::Leaving => LEAVING,
            Topic::Checkpoint => CHECKPOINT,
            Topic::Timeline => TIMELINE,
            Topic::Clock => CLOCK,
        }
    }

    fn from_number(number: i64) -> Topic {
        match number {
            0.. => Topic::Results(NodeId(number as u32)),
            i64::MIN => Topic::End,
            READY => Topic::Ready,
            SUMMARY => Topic::Summary,
            LEAVING => Topic::Leaving,
            CHECKPOINT => Topic::Checkpoint,
            TIMELINE => Topic::Timeline,
            CLOCK => Topic::Clock,
            _ => Topic::Weights(CopyId((-1 - number) as u32)),
        }
    }
}

/// The payload of a message: flat tensors.
pub type Parcel = Vec<Tensor>;

/// Parcels between the ranks of a run.
#[derive(Debug)]
pub struct Messages {
    ranks: Arc<dyn Group>,
    /// The device on which tensors from other GPUs arrive.
    device: Device,
    /// Parcels that have arrived before they were asked for, by sender and topic.
    early: HashMap<(usize, Topic), VecDeque<Parcel>>,
    /// The ranks that send nothing more.
    departed: HashSet<usize>,
}

impl Messages {
    /// `ranks` is a group of all ranks, which nothing else uses.
    pub fn new(ranks: Arc<dyn Group>, device: Device) -> Messages {
        Messages { ranks, device, early: HashMap::new(), departed: HashSet::new() }
    }

    /// This rank.
    pub fn group_rank(&self) -> usize {
        self.ranks.group_rank()
    }

    /// Whether the other ranks are fake. No header arrives then, and a receiver synthesizes the message that it expects.
    pub fn is_fake(&self) -> bool {
        self.ranks.is_fake()
    }

    /// Sends a parcel without waiting.
    pub fn send(&self, topic: Topic, parcel: &Parcel, to: usize) -> Result<()> {
        self.send_header(topic, parcel, to)?;
        for tensor in parcel.iter().filter(|tensor| tensor.numel() > 0) {
            unwind_if_lost(self.ranks.send(&tensor.to_device(Device::Cpu).contiguous(), to));
        }
        Ok(())
    }

    /// Sends and receives vectors on this rank's device, together with its peers. `expected` has the length and the sender of each
    /// vector that arrives. Fails if a sender leaves first.
    pub(super) fn exchange(
        &mut self,
        topic: Topic,
        sends: &[(&Tensor, usize)],
        expected: &[(i64, usize)],
        kind: Kind,
    ) -> Result<(Vec<Tensor>, Sending)> {
        let options = (kind, self.device);
        let senders = Vec::from_iter(expected.iter().map(|(_, from)| *from));
        if self.device == Device::Cpu || self.is_fake() {
            let mut handles = vec![];
            for &(tensor, to) in sends {
                self.send_header(topic, std::slice::from_ref(tensor), to)?;
                handles.push(unwind_if_lost(self.ranks.send(tensor, to)));
            }
            let received = if self.is_fake() {
                expected.iter().map(|(len, _)| Tensor::zeros([*len], options)).collect()
            } else {
                self.receive_all(topic, &senders)?.into_iter().flatten().collect()
            };
            return Ok((received, Sending::all(handles)));
        }

        // An empty parcel says that its sender has come this far.
        for to in BTreeSet::from_iter(sends.iter().map(|(_, to)| *to)) {
            self.send(topic, &vec![], to)?;
        }
        for from in BTreeSet::from_iter(&senders) {
            self.receive(topic, *from)?;
        }

        let received = Vec::from_iter(expected.iter().map(|(len, _)| Tensor::empty([*len], options)));
        let sending = unwind_if_lost(self.ranks.exchange(sends, &Vec::from_iter(received.iter().zip(senders))));
        Ok((received, sending))
    }

    /// Tells all other ranks that this one sends nothing more, so that none waits for it.
    pub fn leave(&self) {
        for other in (0..self.ranks.members().len()).filter(|other| *other != self.group_rank()) {
            // A rank that is gone waits for nothing.
            let _ = guarded(|| self.send(Topic::Leaving, &vec![], other));
        }
    }

    /// Waits for the next parcel of a topic from a rank. Fails if that rank leaves without sending it.
    pub fn receive(&mut self, topic: Topic, from: usize) -> Result<Parcel> {
        if self.is_fake() {
            let message = "`--only-rank` cannot simulate a message that this rank waits for";
            return Err(Fault::new(message).help("try another rank, or run all of them"));
        }

        loop {
            if let Some(parcel) = self.early.get_mut(&(from, topic)).and_then(VecDeque::pop_front) {
                return Ok(parcel);
            }
            if self.departed.contains(&from) {
                return Err(Fault::cancelled());
            }

            let (arrived_topic, parcel) = self.receive_next(from)?;
            if arrived_topic == Topic::Leaving {
                self.departed.insert(from);
            } else {
                self.early.entry((from, arrived_topic)).or_default().push_back(parcel);
            }
        }
    }

    /// Waits for one parcel from each of several ranks.
    pub fn receive_all(&mut self, topic: Topic, from: &[usize]) -> Result<Vec<Parcel>> {
        from.iter().map(|from| self.receive(topic, *from)).collect()
    }

    fn send_header(&self, topic: Topic, parcel: &[Tensor], to: usize) -> Result<()> {
        // The header has the topic and the number of tensors, then for each tensor its dtype and device, and its length.
        let mut header = vec![0i64; 2 + 2 * MAX_TENSORS];
        header[0] = topic.number();
        header[1] = parcel.len() as i64;
        for (i, tensor) in parcel.iter().enumerate() {
            let kind = KINDS.iter().position(|supported| *supported == tensor.kind());
            let kind = kind.ok_or_else(|| Fault::internal("a message has a tensor of an unsupported dtype"))?;
            let on_gpu = tensor.device() != Device::Cpu;
            // The lowest bit says whether the tensor is on a GPU. The other bits are its index in `KINDS`.
            header[2 + 2 * i] = (2 * kind + usize::from(on_gpu)) as i64;
            header[3 + 2 * i] = tensor.numel() as i64;
        }

        let _payload = counts::sending(Payload::Values);
        unwind_if_lost(self.ranks.send(&Tensor::from_slice(&header), to));
        Ok(())
    }

    /// Receives a rank's next parcel, whatever its topic.
    fn receive_next(&self, from: usize) -> Result<(Topic, Parcel)> {
        let header = Tensor::zeros([2 + 2 * MAX_TENSORS as i64], (Kind::Int64, Device::Cpu));
        unwind_if_lost(self.ranks.receive(&header, from));
        let header = Vec::<i64>::try_from(&header)?;

        let mut arrived = vec![];
        for part in header[2..].chunks(2).take(header[1] as usize) {
            let kind_and_device = part[0];
            let length = part[1];
            let kind = KINDS.get(kind_and_device as usize / 2).copied();
            let tensor = Tensor::empty([length], (kind.unwrap_or(Kind::Double), Device::Cpu));
            if length > 0 {
                unwind_if_lost(self.ranks.receive(&tensor, from));
            }
            arrived.push((tensor, if kind_and_device % 2 == 0 { Device::Cpu } else { self.device }));
        }

        // The whole parcel is read first, so that a full GPU leaves the connection in step.
        let parcel = arrived.into_iter().map(|(tensor, device)| tensor.to_device(device));
        Ok((Topic::from_number(header[0]), parcel.collect()))
    }
}

/// The dtypes that can be sent.
const KINDS: [Kind; 5] = [Kind::Int64, Kind::Float, Kind::Double, Kind::BFloat16, Kind::Int];

/// Broadcasts values from the first member of a group.
pub fn broadcast_json<T: Serialize + DeserializeOwned>(group: &dyn Group, values: Vec<T>) -> Result<Vec<T>> {
    broadcast_json_from(group, values, 0)
}

/// [`broadcast_json`] by messages, so that the first member does not wait for the others.
pub fn post_json<T: Serialize + DeserializeOwned>(group: &dyn Group, values: Vec<T>) -> Result<Vec<T>> {
    if group.members().len() == 1 {
        return Ok(values);
    }

    if group.group_rank() == 0 {
        let words = pack_json(&values)?;
        let length = Tensor::from_slice(&[words.numel() as i64]);
        for member in 1..group.members().len() {
            group.send(&length, member)?;
            group.send(&words, member)?;
        }
        return Ok(values);
    }

    let length = Tensor::from_slice(&[0i64]);
    group.receive(&length, 0)?;
    let words = Tensor::empty([length.int64_value(&[0])], (Kind::Int64, Device::Cpu));
    group.receive(&words, 0)?;
    unpack_json(&words)
}

/// Broadcasts values from one member of a group.
pub fn broadcast_json_from<T: Serialize + DeserializeOwned>(
    group: &dyn Group,
    values: Vec<T>,
    from: usize,
) -> Result<Vec<T>> {
    if group.members().len() == 1 {
        return Ok(values);
    }

    let mut words = pack_json(&values)?;
    let length = Tensor::from_slice(&[words.numel() as i64]);
    group.broadcast(&length, from)?;

    if group.group_rank() != from {
        words = Tensor::empty([length.int64_value(&[0])], (Kind::Int64, Device::Cpu));
    }
    if words.numel() > 0 {
        group.broadcast(&words, from)?;
    }
    unpack_json(&words)
}
