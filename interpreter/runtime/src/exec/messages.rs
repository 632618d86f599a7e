//! Results of calls on their way to ranks that did not take part in them.
//!
//! A rank takes what it needs as late as it can, so parcels may be wanted in another order than they come:
//! each says what it is, and one that comes early is kept.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use rlhf_comm::Group;
use rlhf_lang::graph::NodeId;
use rlhf_plan::program::CopyId;
use tch::{Device, Kind, Tensor};

use super::lost_ranks::guarded;
use crate::fault::{Fault, Result};
use crate::model::unwind_if_lost;

/// Tensors of one parcel at most.
const MOST: usize = 5;

/// Bytes that go before every parcel.
#[cfg(test)]
pub const HEADER: i64 = 8 * (2 + 2 * MOST as i64);

/// Whose parcel it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    /// The results of a node.
    Results(NodeId),
    /// Weights on their way to a copy, or from one to an engine.
    Weights(CopyId),
    /// What a rank tells all others when it has done an iteration.
    End,
    /// The last parcel of a rank that leaves its loop early.
    Leaving,
    /// Any parcel of a save, which has a group of its own.
    Checkpoint,
}

const LEAVING: i64 = i64::MIN + 1;
const CHECKPOINT: i64 = i64::MIN + 2;

impl Topic {
    fn number(self) -> i64 {
        match self {
            Topic::Results(node) => i64::from(node.0),
            Topic::Weights(copy) => -1 - i64::from(copy.0),
            Topic::End => i64::MIN,
            Topic::Leaving => LEAVING,
            Topic::Checkpoint => CHECKPOINT,
        }
    }

    fn of(number: i64) -> Topic {
        match number {
            0.. => Topic::Results(NodeId(number as u32)),
            i64::MIN => Topic::End,
            LEAVING => Topic::Leaving,
            CHECKPOINT => Topic::Checkpoint,
            _ => Topic::Weights(CopyId((-1 - number) as u32)),
        }
    }
}

/// What a call gives, as flat tensors.
pub type Parcel = Vec<Tensor>;

/// Parcels between the ranks of a run.
#[derive(Debug)]
pub struct Messages {
    ranks: Arc<dyn Group>,
    /// Where tensors arrive that come from another rank's device.
    device: Device,
    /// Arrived and not yet taken, by sender and topic.
    early: HashMap<(usize, Topic), VecDeque<Parcel>>,
    /// The ranks that send nothing more.
    left: HashSet<usize>,
}

impl Messages {
    /// Between the members of a group of all ranks, which nothing else uses.
    pub fn new(ranks: Arc<dyn Group>, device: Device) -> Messages {
        Messages {
            ranks,
            device,
            early: HashMap::new(),
            left: HashSet::new(),
        }
    }

    /// This rank.
    pub fn place(&self) -> usize {
        self.ranks.place()
    }

    /// Sends a parcel without waiting.
    pub fn send(&self, topic: Topic, parcel: &Parcel, to: usize) -> Result<()> {
        let mut header = vec![0i64; 2 + 2 * MOST];
        header[0] = topic.number();
        header[1] = parcel.len() as i64;
        for (i, tensor) in parcel.iter().enumerate() {
            let kind = KINDS.iter().position(|k| *k == tensor.kind());
            let kind = kind.ok_or_else(|| Fault::new("a result of a type that is not sent"))?;
            let apart = tensor.device() != Device::Cpu;
            header[2 + 2 * i] = (2 * kind + usize::from(apart)) as i64;
            header[3 + 2 * i] = tensor.numel() as i64;
        }
        unwind_if_lost(self.ranks.send(&Tensor::from_slice(&header), to));
        for tensor in parcel.iter().filter(|t| t.numel() > 0) {
            unwind_if_lost(self.ranks.send(&tensor.contiguous(), to));
        }
        Ok(())
    }

    /// Tells all other ranks that this one sends nothing more, so that none waits for it.
    pub fn leave(&self) {
        for other in (0..self.ranks.members().len()).filter(|other| *other != self.place()) {
            // A rank that is gone waits for nothing.
            let _ = guarded(|| self.send(Topic::Leaving, &vec![], other));
        }
    }

    /// Waits for the next parcel of a topic from a rank. The wait is given up if that rank leaves without sending it.
    pub fn receive(&mut self, topic: Topic, from: usize) -> Result<Parcel> {
        let parcel = self.receive_all(topic, &[from])?.pop();
        Ok(parcel.unwrap_or_default())
    }

    /// The same from each of several ranks. What comes from GPUs comes together.
    pub fn receive_all(&mut self, topic: Topic, from: &[usize]) -> Result<Vec<Parcel>> {
        let (mut parcels, mut open) = (vec![], vec![]);
        for &from in from {
            parcels.push(loop {
                let early = self.early.get_mut(&(from, topic));
                if let Some(parcel) = early.and_then(VecDeque::pop_front) {
                    break parcel;
                }
                if self.left.contains(&from) {
                    self.fill(&open);
                    return Err(Fault::given_up());
                }
                let (other, parcel) = self.announced(from)?;
                if other == Topic::Leaving {
                    self.left.insert(from);
                    continue;
                }
                let tensors = parcel.iter().filter(|tensor| tensor.numel() > 0);
                let tensors = tensors.map(|tensor| (tensor.shallow_clone(), from));
                if other == topic {
                    open.extend(tensors);
                    break parcel;
                }
                self.fill(&tensors.collect::<Vec<_>>());
                let early = self.early.entry((from, other)).or_default();
                early.push_back(parcel);
            });
        }
        self.fill(&open);
        Ok(parcels)
    }

    /// What the next parcel of a rank is, with room for its tensors.
    fn announced(&self, from: usize) -> Result<(Topic, Parcel)> {
        let header = Tensor::zeros([2 + 2 * MOST as i64], (Kind::Int64, Device::Cpu));
        unwind_if_lost(self.ranks.receive(&header, from));
        let header = Vec::<i64>::try_from(&header)?;
        let tensor = |part: &[i64]| {
            let kind = KINDS.get(part[0] as usize / 2).copied();
            let device = match part[0] % 2 {
                0 => Device::Cpu,
                _ => self.device,
            };
            Tensor::empty([part[1]], (kind.unwrap_or(Kind::Double), device))
        };
        let parts = header[2..].chunks(2).take(header[1] as usize);
        Ok((Topic::of(header[0]), parts.map(tensor).collect()))
    }

    fn fill(&self, tensors: &[(Tensor, usize)]) {
        let tensors = tensors.iter().map(|(tensor, from)| (tensor, *from));
        unwind_if_lost(self.ranks.receive_all(&tensors.collect::<Vec<_>>()));
    }
}

/// Types of what is sent.
const KINDS: [Kind; 4] = [Kind::Int64, Kind::Float, Kind::Double, Kind::BFloat16];
