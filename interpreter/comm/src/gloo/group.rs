//! Collectives of a gloo process group, and the placeholder group of a non-member.
//!
//! gloo's own collectives take several rounds, or copy, or send more than they need, and cannot be aborted. All are built from
//! point-to-point messages: every member sends each other one exactly what it needs. Reductions run in member order, so all
//! members compute the same bits, whatever an element's offset.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tch::{Kind, Tensor};

use super::MAX_TIMEOUT;
use super::detached::DetachedSends;
use super::native::{Message, ProcessGroup, Store};
use super::sequence::Sequence;
use crate::alone::copy;
use crate::recorded::Collective;
use crate::waits::Wait;
use crate::{Combine, CommError, Group, Pending, Result, Sending, check, lock};

/// Tags separate callers' messages from those of collectives.
const MESSAGE_TAG: i32 = 0;
const ANNOUNCEMENT_TAG: i32 = 1;
const BROADCAST_TAG: i32 = 2;
const FIRST_PART_TAG: i32 = 3;
/// No message has this tag or a larger one.
pub(super) const UNUSED_TAGS: i32 = FIRST_PART_TAG + (1 << 30);

/// The tag of a collective's shard, which is derived from its size in bytes. gloo aborts the process if a message is
/// larger than its receive buffer; with this tag, such a send and receive do not match in the first place.
fn part_tag(part: &Tensor) -> i32 {
    FIRST_PART_TAG + (part.numel() * part.kind().elt_size_in_bytes() % (1 << 30)) as i32
}

/// Maximum elements that a member sends in a direct [`Group::all_reduce`], in which everyone sends everything to everyone. Among
/// three or more members that is more traffic than needed, but one round is faster than two.
const MAX_DIRECT_ELEMENTS: usize = 1 << 15;

/// Elements of a shard that are exchanged at once; bounds the receive buffers.
const CHUNK: usize = 1 << 20;

/// Elements that are reduced at once: intermediates stay in the cache, and libtorch wakes no other threads for so few.
const CACHE_BLOCK: usize = 1 << 15;

/// A gloo process group that this rank is a member of.
#[derive(Debug)]
pub(crate) struct GlooGroup {
    pub(super) group_rank: usize,
    pub(super) members: Vec<usize>,
    pub(super) waits: Waits,
    pub(super) process_group: Arc<Mutex<ProcessGroup>>,
    pub(super) detached: Arc<DetachedSends>,
    pub(crate) sequence: Arc<Sequence>,
    /// The endpoint of the run's store.
    pub(super) store_address: String,
    /// The prefix of this group's keys in the store.
    pub(crate) prefix: String,
}

/// A group's timeout, and the number of waits in progress.
#[derive(Clone, Debug)]
pub(super) struct Waits {
    pub(super) limit: Duration,
    pub(super) waiting: Arc<AtomicUsize>,
}

impl Waits {
    /// Waits for a message to or from a global rank, and names that rank on failure.
    fn wait_for(&self, message: &Message, rank: usize) -> Result<()> {
        let _wait = Wait::begin();
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let waited = message.wait(self.limit);
        self.waiting.fetch_sub(1, Ordering::Relaxed);
        waited.map_err(|error| error.waiting_for(rank))
    }
}

/// A send that continues in the background when it is dropped.
struct SendGuard {
    message: Option<Message>,
    detached: Arc<DetachedSends>,
}

impl SendGuard {
    fn wait(mut self, waits: &Waits, rank: usize) -> Result<()> {
        match self.message.take() {
            Some(message) => waits.wait_for(&message, rank),
            None => Ok(()),
        }
    }
}

impl Drop for SendGuard {
    fn drop(&mut self) {
        if let Some(message) = self.message.take() {
            self.detached.keep(message);
        }
    }
}

impl GlooGroup {
    /// A new connection to the run's store, whose waits block no other.
    pub(crate) fn connect_to_store(&self, timeout: Duration) -> Result<Store> {
        super::another_connection(&self.store_address, timeout)
    }

    /// Locks the group. Never held during a wait: the awaited member may need what another thread sends.
    fn process_group(&self) -> MutexGuard<'_, ProcessGroup> {
        lock(&self.process_group)
    }

    /// Tells group rank `to` of this rank's next NCCL send. Only [`GlooGroup::await_announcement`] receives it.
    pub(crate) fn announce(&self, header: &Tensor, to: usize) -> Result<()> {
        let message = self.process_group().send(header, to, ANNOUNCEMENT_TAG)?;
        self.detached.keep(message);
        Ok(())
    }

    /// Waits for the next announcement, without a timeout.
    pub(crate) fn await_announcement(&self, header: &Tensor, from: usize) -> Result<()> {
        let message = self.process_group().receive(header, from, ANNOUNCEMENT_TAG)?;
        message.wait(MAX_TIMEOUT).map_err(|error| error.waiting_for(self.members[from]))
    }

    /// Starts an all-to-all: sends `outgoing(member)` to each other member, and receives from it into `incoming(member)`.
    ///
    /// In step `s` every rank sends to the member `s` positions after it, so that all links carry the same load.
    fn exchange(&self, outgoing: impl Fn(usize) -> Tensor, incoming: impl Fn(usize) -> Tensor) -> Result<Exchange> {
        let mut group = self.process_group();
        let size = self.members.len();
        let mut messages = vec![];

        for step in 1..size {
            let from = (self.group_rank + size - step) % size;
            let tensor = incoming(from);
            if tensor.numel() > 0 {
                let message = group.receive(&tensor, from, part_tag(&tensor))?;
                messages.push((self.members[from], message));
            }
        }

        for step in 1..size {
            let to = (self.group_rank + step) % size;
            let tensor = outgoing(to);
            if tensor.numel() > 0 {
                let message = group.send(&tensor, to, part_tag(&tensor))?;
                messages.push((self.members[to], message));
            }
        }

        Ok(Exchange { messages, waits: self.waits.clone() })
    }

    /// Reduce-scatter: sends `outgoing(member)` to each member, and reduces what this rank is sent into `result`. The first
    /// member's shard is the largest.
    ///
    /// Chunks are double-buffered: while one is reduced, the next is in flight.
    fn reduce(&self, outgoing: impl Fn(usize) -> Tensor, result: &Tensor, how: Combine) -> Result<()> {
        let chunks = outgoing(0).numel().div_ceil(CHUNK);
        let new_buffer = || block_of(result, 0, CHUNK).empty_like();
        let buffers: Vec<Vec<Tensor>> =
            (0..chunks.min(2)).map(|_| self.members.iter().map(|_| new_buffer()).collect()).collect();

        // The extra iteration only finishes the last chunk.
        let mut in_flight = None;
        for chunk in 0..=chunks {
            // Start the exchange of this chunk.
            let mut started = None;
            if chunk < chunks {
                let local = block_of(&outgoing(self.group_rank), chunk, CHUNK);
                let buffers = buffers[chunk % 2].iter();
                let mut operands: Vec<Tensor> = buffers.map(|buffer| block_of(buffer, 0, local.numel())).collect();
                operands[self.group_rank] = local;

                let chunk_for = |to| block_of(&outgoing(to), chunk, CHUNK);
                let exchange = self.exchange(chunk_for, |from| operands[from].shallow_clone())?;
                started = Some((block_of(result, chunk, CHUNK), operands, exchange));
            }

            // Reduce the previous chunk meanwhile.
            if let Some((result, operands, exchange)) = std::mem::replace(&mut in_flight, started) {
                exchange.finish()?;
                combine_into(&result, &operands, how);
            }
        }
        Ok(())
    }
}

/// Messages in flight, each with its peer's global rank.
struct Exchange {
    messages: Vec<(usize, Message)>,
    waits: Waits,
}

impl Exchange {
    fn finish(self) -> Result<()> {
        let _wait = Wait::begin();
        let mut messages = self.messages.iter();
        messages.try_for_each(|(rank, message)| self.waits.wait_for(message, *rank))
    }
}

/// Reduces the flat `operands` element-wise into `result`, one cache-sized block at a time.
fn combine_into(result: &Tensor, operands: &[Tensor], how: Combine) {
    for block in 0..result.numel().div_ceil(CACHE_BLOCK) {
        let parts = operands.iter().map(|tensor| block_of(tensor, block, CACHE_BLOCK));
        copy(&combine(parts, how), &block_of(result, block, CACHE_BLOCK));
    }
}

/// Block `number` of a flat tensor in blocks of `len`; the last may be shorter, and those after it are empty.
fn block_of(flat: &Tensor, number: usize, len: usize) -> Tensor {
    let start = (number * len).min(flat.numel());
    let end = ((number + 1) * len).min(flat.numel());
    flat.narrow(0, start as i64, (end - start) as i64)
}

/// Reduces tensors in order. Half precision accumulates in f32 and is rounded once, at the end.
fn combine(mut tensors: impl Iterator<Item = Tensor>, how: Combine) -> Tensor {
    let first = tensors.next().expect("there are no tensors to reduce");
    let accumulator_kind = match first.kind() {
        Kind::Half | Kind::BFloat16 => Kind::Float,
        kind => kind,
    };
    tensors.fold(first.to_kind(accumulator_kind), |sum, next| match how {
        Combine::Sum => sum + next,
        Combine::Max => sum.maximum(&next.to_kind(accumulator_kind)),
    })
}

impl Group for GlooGroup {
    fn group_rank(&self) -> usize {
        self.group_rank
    }

    fn members(&self) -> &[usize] {
        &self.members
    }

    fn all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<()> {
        check::contiguous(tensor)?;
        self.sequence.issue(Collective::AllReduce, tensor);

        let flat = tensor.detach().view(-1);
        let size = self.members.len();
        // A small tensor takes one round: every member sends all of it to every other.
        if flat.numel() * (size - 1) <= MAX_DIRECT_ELEMENTS {
            return self.reduce(|_| flat.shallow_clone(), &flat, how);
        }

        // Reduce-scatter, then all-gather.
        let shard_of = |group_rank: usize| block_of(&flat, group_rank, flat.numel().div_ceil(size));
        self.reduce(shard_of, &shard_of(self.group_rank), how)?;
        self.exchange(|_| shard_of(self.group_rank), shard_of)?.finish()
    }

    fn broadcast(&self, tensor: &Tensor, from: usize) -> Result<()> {
        check::contiguous(tensor)?;
        check::member(from, &self.members)?;
        self.sequence.issue(Collective::Broadcast, tensor);
        if tensor.numel() == 0 {
            return Ok(());
        }

        // A binomial tree: in each round, the first `holders` members, counted from the source, send to as many others.
        let size = self.members.len();
        let position = (self.group_rank + size - from) % size;
        let _wait = Wait::begin();
        let mut sends = vec![];
        for holders in (0..).map(|round| 1 << round).take_while(|holders| *holders < size) {
            if (holders..2 * holders).contains(&position) {
                let parent = (self.group_rank + size - holders) % size;
                let message = self.process_group().receive(tensor, parent, BROADCAST_TAG)?;
                self.waits.wait_for(&message, self.members[parent])?;
            } else if position < holders && position + holders < size {
                let child = (self.group_rank + holders) % size;
                sends.push((self.members[child], self.process_group().send(tensor, child, BROADCAST_TAG)?));
            }
        }
        Exchange { messages: sends, waits: self.waits.clone() }.finish()
    }

    fn all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<()> {
        self.begin_all_gather(part, whole)?.wait()
    }

    fn begin_all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<Pending> {
        check::parts(part, whole, self.members.len())?;
        self.sequence.issue(Collective::AllGather, whole);

        let part = part.detach().view(-1);
        let whole = whole.detach().view(-1);
        let shard_of = |group_rank: usize| block_of(&whole, group_rank, part.numel());
        copy(&part, &shard_of(self.group_rank));
        let exchange = self.exchange(|_| part.shallow_clone(), shard_of)?;
        Ok(Pending(Box::new(|| exchange.finish())))
    }

    fn begin_reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<Pending> {
        check::parts(part, whole, self.members.len())?;
        self.sequence.issue(Collective::ReduceScatter, whole);

        let whole = whole.detach().view(-1);
        let part = part.detach().view(-1);
        let shard_of = |group_rank: usize| block_of(&whole, group_rank, part.numel());
        let mut operands: Vec<Tensor> = self.members.iter().map(|_| part.empty_like()).collect();
        operands[self.group_rank] = shard_of(self.group_rank);

        let exchange = self.exchange(shard_of, |from| operands[from].shallow_clone())?;
        Ok(Pending(Box::new(move || exchange.finish().map(|()| combine_into(&part, &operands, Combine::Sum)))))
    }

    fn reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<()> {
        check::parts(part, whole, self.members.len())?;
        self.sequence.issue(Collective::ReduceScatter, whole);

        let whole = whole.detach().view(-1);
        let part = part.detach().view(-1);
        let shard_of = |group_rank: usize| block_of(&whole, group_rank, part.numel());
        self.reduce(shard_of, &part, Combine::Sum)
    }

    fn all_to_all(&self, send: &Tensor, send_rows: &[i64], receive: &Tensor, receive_rows: &[i64]) -> Result<()> {
        let sides = [(send, send_rows), (receive, receive_rows)];
        let [outgoing, incoming] = check::splits(sides, self.group_rank, self.members.len())?;
        self.sequence.issue(Collective::AllToAll, send);

        let exchange = self.exchange(|to| outgoing[to].view(-1), |from| incoming[from].view(-1))?;
        copy(&outgoing[self.group_rank], &incoming[self.group_rank]);
        exchange.finish()
    }

    fn agrees_on_collectives(&self) -> Result<bool> {
        // Dropping one bit makes the hash a non-negative i64, which can be negated.
        let hash = (self.sequence.end_call() >> 1) as i64;
        // One reduction gives the largest hash and the negated smallest.
        let extremes = Tensor::from_slice(&[hash, -hash]);
        self.reduce(|_| extremes.shallow_clone(), &extremes, Combine::Max)?;
        Ok(extremes.int64_value(&[0]) == hash && extremes.int64_value(&[1]) == -hash)
    }

    fn send(&self, tensor: &Tensor, to: usize) -> Result<Sending> {
        check::contiguous(tensor)?;
        check::peer(to, self.group_rank, &self.members)?;
        if tensor.numel() == 0 {
            return Ok(Sending(Box::new(|| Ok(()))));
        }

        let guard = SendGuard {
            message: Some(self.process_group().send(tensor, to, MESSAGE_TAG)?),
            detached: self.detached.clone(),
        };
        let waits = self.waits.clone();
        let rank = self.members[to];
        Ok(Sending(Box::new(move || guard.wait(&waits, rank))))
    }

    fn receive(&self, tensor: &Tensor, from: usize) -> Result<()> {
        check::contiguous(tensor)?;
        check::peer(from, self.group_rank, &self.members)?;
        if tensor.numel() == 0 {
            return Ok(());
        }

        let message = self.process_group().receive(tensor, from, MESSAGE_TAG)?;
        self.waits.wait_for(&message, self.members[from])
    }
}

/// A group that this rank is not in: every use is an error.
#[derive(Debug)]
pub(super) struct NonMember {
    pub(super) rank: usize,
    pub(super) members: Vec<usize>,
}

impl NonMember {
    fn refuse<T>(&self) -> Result<T> {
        let rank = self.rank;
        let members = &self.members;
        Err(CommError::invalid(format!("rank {rank} is not in the group of ranks {members:?}")))
    }
}

impl Group for NonMember {
    /// One past the last group rank: this rank has none.
    fn group_rank(&self) -> usize {
        self.members.len()
    }

    fn members(&self) -> &[usize] {
        &self.members
    }

    fn all_reduce(&self, _: &Tensor, _: Combine) -> Result<()> {
        self.refuse()
    }

    fn broadcast(&self, _: &Tensor, _: usize) -> Result<()> {
        self.refuse()
    }

    fn all_gather(&self, _: &Tensor, _: &Tensor) -> Result<()> {
        self.refuse()
    }

    fn reduce_scatter(&self, _: &Tensor, _: &Tensor) -> Result<()> {
        self.refuse()
    }

    fn all_to_all(&self, _: &Tensor, _: &[i64], _: &Tensor, _: &[i64]) -> Result<()> {
        self.refuse()
    }

    fn send(&self, _: &Tensor, _: usize) -> Result<Sending> {
        self.refuse()
    }

    fn receive(&self, _: &Tensor, _: usize) -> Result<()> {
        self.refuse()
    }
}
