//! Point-to-point sends and receives between GPUs.
//!
//! A *link* is one direction between two members, with an NCCL communicator of its own. The caller's thread launches every
//! message, so its place among the rank's collectives never depends on timing. Messages run on side streams: computation does
//! not wait for a send.
//!
//! The sender first *announces* a message through gloo, with its size, which NCCL does not compare. A link's first announcement
//! also carries the id of its communicator.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use cudarc::driver::{CudaEvent, CudaStream};
use tch::{Device, Kind, Tensor};

use super::communicator::Communicator;
use super::gpu::is_capturing;
use super::native::{Id, Operation};
use super::watchdog::Watchdog;
use crate::gloo::GlooGroup;
use crate::waits::Wait;
use crate::{CommError, Group, Result, Sending};

/// Most thread blocks (CTAs) per message: enough to saturate the links between two GPUs, and few beside concurrent computation.
const BLOCKS: usize = 4;

/// Streams for each direction. They bound the running messages, so that later ones cannot fill the GPU and keep an earlier one out.
const STREAMS: usize = 8;

/// Ranks within a link's communicator.
const SENDER: usize = 0;
const RECEIVER: usize = 1;

/// This rank's ends of the links of one group.
#[derive(Debug)]
pub(super) struct Links {
    gloo: Arc<GlooGroup>,
    watchdog: Arc<Watchdog>,
    communicators: HashMap<Link, Communicator>,
    /// By this rank's role, and the peer's group rank modulo [`STREAMS`].
    streams: HashMap<(usize, usize), Arc<CudaStream>>,
}

/// The group ranks of a sender and its receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Link {
    from: usize,
    to: usize,
}

/// A send or a receive of one exchange.
struct Message<'t> {
    link: Link,
    tensor: &'t Tensor,
    /// The number of earlier messages of this exchange on the same link.
    turn: usize,
    /// The id of the link's communicator; valid in its first message, once that is announced.
    id: Id,
}

impl Links {
    pub(super) fn new(gloo: Arc<GlooGroup>, watchdog: Arc<Watchdog>) -> Links {
        Links { gloo, watchdog, communicators: HashMap::new(), streams: HashMap::new() }
    }

    /// [`Group::exchange`] of non-empty tensors on this rank's GPU.
    pub(super) fn exchange(
        &mut self,
        sends: &[(&Tensor, usize)],
        receives: &[(&Tensor, usize)],
    ) -> Result<Vec<Sending>> {
        let current_stream = self.watchdog.gpu().stream()?;
        if is_capturing(&current_stream)? {
            return Err(CommError::invalid("a send or receive was issued during CUDA graph capture"));
        }
        self.watchdog.release_sent();

        let own = self.gloo.group_rank();
        let sends = sends.iter().map(|&(tensor, to)| (Link { from: own, to }, tensor));
        let receives = receives.iter().map(|&(tensor, from)| (Link { from, to: own }, tensor));
        let mut messages = in_launch_order(sends.chain(receives));

        // All announcements leave before this rank waits for any.
        for message in messages.iter_mut().filter(|message| message.link.from == own) {
            self.announce(message)?;
        }

        // The messages follow the current stream's work so far, but not each other.
        let ready = current_stream.record_event(None)?;
        let mut handles = vec![];
        for mut message in messages {
            if message.link.from == own {
                handles.push(self.send(&message, &ready)?);
            } else {
                self.await_announcement(&mut message)?;
                self.receive(&message, &ready, &current_stream)?;
            }
        }
        Ok(handles)
    }

    fn announce(&self, message: &mut Message) -> Result<()> {
        if message.turn == 0 && !self.communicators.contains_key(&message.link) {
            message.id = Id::generate()?;
        }

        let mut words = vec![bytes(message.tensor)];
        words.extend(message.id.0);
        self.gloo.announce(&Tensor::from_slice(&words), message.link.to)
    }

    fn await_announcement(&self, message: &mut Message) -> Result<()> {
        let gloo = self.gloo.clone();
        let from = message.link.from;
        let rank = gloo.members()[from];
        // An abort of the GPU's traffic must end this wait, though it leaves a dedicated group's connections open.
        let [sent, id @ ..] = self.watchdog.run_blocking(&[rank], move || {
            let mut words = [0; 1 + Id::WORDS];
            let announcement = Tensor::zeros([words.len() as i64], (Kind::Int64, Device::Cpu));
            gloo.await_announcement(&announcement, from)?;
            announcement.copy_data(&mut words, 1 + Id::WORDS);
            Ok(words)
        })?;
        message.id = Id(id);

        let expected = bytes(message.tensor);
        if sent != expected {
            return Err(CommError::invalid(format!("rank {rank} sends {sent} bytes, but {expected} are expected")));
        }
        Ok(())
    }

    fn send(&mut self, message: &Message, ready: &CudaEvent) -> Result<Sending> {
        let stream = self.stream(SENDER, message.link.to)?;
        stream.wait(ready)?;
        let send = Operation::Send { tensor: message.tensor, to: RECEIVER };
        let queued = self.communicator(message, SENDER)?.queue(send, &stream);

        // A send that reports an abort may have been launched all the same.
        let finished = Arc::new(stream.record_event(None)?);
        self.watchdog.keep_until(finished.clone(), message.tensor.detach());
        queued?;

        let watchdog = self.watchdog.clone();
        let rank = self.gloo.members()[message.link.to];
        Ok(Sending(Box::new(move || {
            let _wait = Wait::begin();
            watchdog.await_event(&finished, &[rank])?;
            watchdog.release_sent();
            Ok(())
        })))
    }

    fn receive(&mut self, message: &Message, ready: &CudaEvent, current_stream: &CudaStream) -> Result<()> {
        let stream = self.stream(RECEIVER, message.link.from)?;
        stream.wait(ready)?;
        let receive = Operation::Receive { tensor: message.tensor, from: SENDER };
        let queued = self.communicator(message, RECEIVER)?.queue(receive, &stream);

        current_stream.wait(&stream.record_event(None)?)?;
        queued
    }

    fn stream(&mut self, role: usize, peer: usize) -> Result<Arc<CudaStream>> {
        Ok(match self.streams.entry((role, peer % STREAMS)) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(unknown) => unknown.insert(self.watchdog.gpu().side_stream()?).clone(),
        })
    }

    /// The communicator of a message's link. Both ends create it at their first message.
    fn communicator(&mut self, message: &Message, role: usize) -> Result<&Communicator> {
        Ok(match self.communicators.entry(message.link) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let ranks = [message.link.from, message.link.to].map(|member| self.gloo.members()[member]);
                unknown.insert(Communicator::join(&self.watchdog, message.id, (role, &ranks), Some(BLOCKS))?)
            }
        })
    }
}

/// Sorts messages by a key that both of their ends know, so that the orders of all members are parts of one order.
fn in_launch_order<'t>(tensors: impl Iterator<Item = (Link, &'t Tensor)>) -> Vec<Message<'t>> {
    let mut turns: HashMap<Link, usize> = HashMap::new();
    let mut messages = vec![];
    for (link, tensor) in tensors {
        let turn = turns.entry(link).or_default();
        messages.push(Message { link, tensor, turn: *turn, id: Id([0; Id::WORDS]) });
        *turn += 1;
    }

    // Pairs with the same XOR have no member in common, so they all work at once.
    messages.sort_by_key(|Message { link, turn, .. }| (*turn, link.from ^ link.to, link.from));
    messages
}

fn bytes(tensor: &Tensor) -> i64 {
    (tensor.numel() * tensor.kind().elt_size_in_bytes()) as i64
}
